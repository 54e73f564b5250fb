//! The two forms in which an application runs a global transaction.

/// Creates a transaction that may commit after a failed write, for a test of what such a write leaves behind.
pub const CREATE_NOT_STRICT: &str = "SELECT atone_create('', 600000, 'strict=false')";
/// The same, and binds the session.
pub const BEGIN_NOT_STRICT: &str = "SELECT atone_begin('', 600000, 'strict=false')";

/// How statements get their xid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    /// `atone_create` and tags. Any connection of a pool will do.
    Tags,
    /// `atone_begin` and `atone_join`, which bind the session.
    Binding,
}

impl Form {
    /// Tags for three numbers of four, because they are the recommended form.
    pub fn nth(number: u64) -> Self {
        if number % 4 == 3 { Self::Binding } else { Self::Tags }
    }

    /// The statement that begins a transaction and returns its xid.
    pub fn begin(self, name: &str, timeout_ms: u32) -> String {
        let function = if self == Self::Tags { "create" } else { "begin" };
        format!("SELECT atone_{function}('{name}', {timeout_ms})")
    }

    /// A statement as this form sends it. Like a driver, it does not tag transaction control.
    pub fn statement(self, sql: &str, xid: &str) -> String {
        let control = ["BEGIN", "START", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE"]
            .iter()
            .any(|word| sql.starts_with(word))
            && !sql.contains("; ");
        if self == Self::Tags && !control { tagged(sql, xid) } else { sql.to_owned() }
    }

    /// The statement that commits or rolls back.
    pub fn decide(self, commits: bool, xid: &str) -> String {
        let function = if commits { "commit" } else { "rollback" };
        match self {
            Self::Tags => format!("SELECT atone_{function}('{xid}')"),
            Self::Binding => format!("SELECT atone_{function}()"),
        }
    }
}

/// The statement with a trailing tag.
pub fn tagged(sql: &str, xid: &str) -> String {
    format!("{sql} /*atone_xid='{xid}'*/")
}
