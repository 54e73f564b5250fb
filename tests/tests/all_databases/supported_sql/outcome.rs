//! The outcome of a statement.

/// The outcome of one statement, or of several that a row treats as one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    /// It changed rows. A rollback restored every byte, and a commit kept the changes.
    Captured,
    /// It succeeded and changed nothing that a dump shows.
    Relayed,
    /// Atone refused it with this message, and nothing changed. The server itself accepts it.
    Refused(String),
    /// The server itself rejects it.
    Absent(String),
    /// It succeeded, and a rollback did not undo it. This is a known, documented limit.
    Uncaptured,
    /// None of these: a bug in Atone or in the row.
    Wrong(String),
}

/// An error from a server or the proxy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ServerError {
    /// Its number or SQLSTATE.
    pub code: String,
    /// Its message, without the schema name.
    pub text: String,
}

impl ServerError {
    /// The message without its `atone: ` prefix, if it is Atone's.
    pub(crate) fn ours(&self) -> Option<&str> {
        self.text.strip_prefix("atone: ")
    }
}
