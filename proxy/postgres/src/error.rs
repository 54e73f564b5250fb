//! The SQLSTATE of each [`ClientError`], its ErrorResponse, and the errors that only PostgreSQL sessions raise.

use crate::{
    net::admission::Full,
    txn::{ClientError, ErrorKind},
    wire::postgres::build,
};
use atone_undo_log::Unsupported;

/// The SQLSTATE for each kind of error. The codes are released and must not change.
fn sqlstate(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::Unsupported => "0A000",
        ErrorKind::TransactionTooLarge | ErrorKind::ResultTooLarge => "54000",
        ErrorKind::AccessDenied => "42501",
        ErrorKind::Authentication => "28000",
        ErrorKind::InvalidState => "55000",
        ErrorKind::InvalidValue => "22023",
        ErrorKind::LockTimeout => "55P03",
        ErrorKind::Cancelled | ErrorKind::StatementTimeout(_) => "57014",
        ErrorKind::Deadlock => "40P01",
        ErrorKind::Retry | ErrorKind::TableChanged => "40001",
        // read_only_sql_transaction: a finished global transaction accepts no more writes.
        ErrorKind::Finished => "25006",
        ErrorKind::Unavailable => "08006",
        ErrorKind::InDoubt => "08007",
        ErrorKind::NotPrimary | ErrorKind::Shutdown => "57P01",
        ErrorKind::Protocol => "08P01",
        ErrorKind::Server(_) | ErrorKind::Internal => "XX000",
    }
}

/// The ErrorResponse for a full listener.
pub fn too_many_connections(full: Full) -> Vec<u8> {
    let mut out = Vec::new();
    build::error(&mut out, "FATAL", "53300", &format!("atone: {full}"));
    out
}

impl ClientError {
    /// The ErrorResponse with severity ERROR.
    pub fn response(&self) -> Vec<u8> {
        self.with_severity("ERROR")
    }

    /// The ErrorResponse with severity FATAL, which ends the session.
    pub fn fatal_response(&self) -> Vec<u8> {
        self.with_severity("FATAL")
    }

    fn with_severity(&self, severity: &str) -> Vec<u8> {
        let mut out = Vec::new();
        build::error(&mut out, severity, sqlstate(self.kind()), &self.to_string());
        out
    }

    /// A statement's snapshot has a change that was undone while it waited.
    pub fn undone_after_snapshot() -> Self {
        let message = "could not serialize access: a global transaction that had changed matching rows was rolled back; retry the transaction";
        Self::new(ErrorKind::Retry, message)
    }

    pub fn stopping() -> Self {
        Self::new(ErrorKind::Shutdown, "the proxy is shutting down; reconnect")
    }

    /// A construct that a global transaction cannot protect.
    pub fn unprotected(construct: impl Into<String>) -> Self {
        Self::unsupported(&Unsupported::new(construct.into()))
    }

    /// A read that `read_committed` cannot check.
    pub fn unchecked_read(construct: &str) -> Self {
        Self::uncheckable("atone.isolation", construct)
    }

    /// A local write that cannot be checked for global locks.
    pub fn unchecked_write(construct: &Unsupported) -> Self {
        let message = format!(
            "{construct} cannot be checked for global locks; it was not executed. Send the SET as a separate query"
        );
        Self::new(ErrorKind::Unsupported, message)
    }

    /// A function called by a read changed rows.
    pub fn written_by_read(table: &str) -> Self {
        let message = format!(
            "rows of {table} were changed by a function that a read called; such changes are not captured and cannot be \
             undone. The local transaction was rolled back"
        );
        Self::new(ErrorKind::Unsupported, message)
    }

    pub fn undo_table() -> Self {
        Self::new(
            ErrorKind::AccessDenied,
            "permission denied: the table atone.undo_log is reserved for the proxy; restore a dump on a direct connection",
        )
    }

    pub fn unreachable(cause: &str) -> Self {
        Self::new(ErrorKind::Unavailable, format!("the database cannot be reached: {cause}"))
    }

    pub fn cleartext_password() -> Self {
        let message = "the database requests a cleartext password, and only one of the client and database connections uses \
             TLS. Use TLS on both, or scram-sha-256 for the account";
        Self::new(ErrorKind::Authentication, message)
    }

    pub fn protocol(violation: &str) -> Self {
        Self::new(ErrorKind::Protocol, violation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::postgres::{Fault, message::HEADER};

    #[test]
    fn a_response_carries_the_sqlstate_and_the_prefixed_message() {
        let response = ClientError::new(ErrorKind::LockTimeout, "x").response();
        let fault = Fault::read(&response[HEADER..]);
        assert_eq!((response[0], fault.state.as_str(), fault.message.as_str()), (b'E', "55P03", "atone: x"));
    }
}
