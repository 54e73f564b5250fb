//! A client's command, as it arrived and as it is sent on.

use atone_proxy_branch::{ClientError, control_session::ControlError};
use atone_proxy_io::wire::mysql::{command, packet};
use bytes::Bytes;
use std::io;

/// The size limit for a statement in a global transaction, in bytes.
pub(crate) const STATEMENT_LIMIT: usize = 64 << 20;

/// The bits in the flags of COM_STMT_EXECUTE that ask for a cursor.
const CURSORS: u8 = 7;

/// Why a session ended.
#[derive(Debug)]
pub enum End {
    /// The client quit or disconnected, or the proxy is shutting down.
    Done,
    /// An I/O error.
    Broken(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// Why a step fails: the client gets an error, or the session ends.
pub(crate) type Stop = ControlError<End>;

impl From<End> for Stop {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

/// The outcome of a check that leaves the session open. The function that returns it says what to roll back after a failure.
#[must_use]
pub(crate) enum Check {
    Passed,
    /// The client gets this error.
    Failed(ClientError),
}

/// A complete command.
#[derive(Clone)]
pub(crate) struct Command {
    /// The command's frames as received.
    pub frames: Bytes,
    /// The command without its frame headers. Its first byte is the command's `code`.
    pub payload: Bytes,
    /// The command executes a statement that the proxy has prepared in place of the client's.
    pub(super) is_substitute: bool,
}

impl Command {
    pub(crate) fn new(payload: Vec<u8>) -> Self {
        Self { frames: packet::frames(&payload, 0).0.into(), payload: payload.into(), is_substitute: false }
    }

    pub(crate) fn code(&self) -> u8 {
        self.payload.first().copied().unwrap_or_default()
    }

    /// Whether the command is a COM_QUERY, which carries its SQL as text.
    pub(crate) fn is_query(&self) -> bool {
        self.code() == command::QUERY
    }

    /// Whether the command runs SQL, given as text or prepared.
    pub(crate) fn runs_sql(&self) -> bool {
        matches!(self.code(), command::QUERY | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE)
    }

    /// Whether the command is a COM_STMT_EXECUTE of the client's own statement, and not of one that the proxy has prepared.
    pub(super) fn is_clients_execution(&self) -> bool {
        self.code() == command::STMT_EXECUTE && !self.is_substitute
    }

    /// Whether the command opens a cursor, whose rows are fetched later. The flags follow the command byte and the 4-byte
    /// statement id.
    pub(crate) fn opens_cursor(&self) -> bool {
        self.code() == command::STMT_EXECUTE && self.payload.get(5).is_none_or(|flags| flags & CURSORS != 0)
    }

    /// The same query with `new` in place of its SQL `text`, which must be the end of the payload. The query attributes before it
    /// stay.
    pub(crate) fn with_text(&self, text: &[u8], new: &[u8]) -> Self {
        Self::new([&self.payload[..self.payload.len() - text.len()], new].concat())
    }
}
