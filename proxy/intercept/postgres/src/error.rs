//! The SQLSTATE of each [`ClientError`], its ErrorResponse, and the errors that only PostgreSQL sessions raise.

use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_io::{net::admission::Full, wire::postgres::build};
use atone_sql::Unsupported;

/// The SQLSTATE for each kind of error. The codes are released and must not change.
fn sqlstate(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::Unsupported => "0A000",
        ErrorKind::TransactionTooLarge | ErrorKind::ResultTooLarge => "54000",
        ErrorKind::OutOfMemory => "53200",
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

/// The ErrorResponse for a listener that has reached a limit on its connections.
pub(crate) fn too_many_connections(full: Full) -> Vec<u8> {
    let mut out = Vec::new();
    build::error(&mut out, "FATAL", "53300", &format!("atone: {full}"));
    out
}

/// The ErrorResponse with severity ERROR.
pub(crate) fn response(error: &ClientError) -> Vec<u8> {
    with_severity(error, "ERROR")
}

/// The ErrorResponse with severity FATAL, which ends the session.
pub(crate) fn fatal_response(error: &ClientError) -> Vec<u8> {
    with_severity(error, "FATAL")
}

fn with_severity(error: &ClientError, severity: &str) -> Vec<u8> {
    let mut out = Vec::new();

    // Laravel retries a deadlock only if the message has the server's own words.
    let server_words = if error.kind() == ErrorKind::Deadlock { " (deadlock detected)" } else { "" };
    build::error(&mut out, severity, sqlstate(error.kind()), &format!("{error}{server_words}"));
    out
}

/// The error for a statement whose snapshot has a change that was undone while the statement waited.
pub(crate) fn undone_after_snapshot() -> ClientError {
    let message = "could not serialize access: a global transaction that had changed matching rows was rolled back; retry the transaction";
    ClientError::new(ErrorKind::Retry, message)
}

pub(crate) fn stopping() -> ClientError {
    ClientError::new(ErrorKind::Shutdown, "the proxy is shutting down; reconnect")
}

/// A construct that a global transaction cannot protect.
pub(crate) fn unprotected(construct: impl Into<String>) -> ClientError {
    ClientError::unsupported(&Unsupported::new(construct.into()))
}

/// A read that `read_committed` cannot check.
pub(crate) fn unchecked_read(construct: &str) -> ClientError {
    ClientError::uncheckable("atone.isolation", construct)
}

/// The error for a Query that may write outside a global transaction, and that the proxy cannot split into its statements with
/// certainty. That is so if a SET in the same text changes how the rest is lexed.
pub(crate) fn unchecked_write(construct: &Unsupported) -> ClientError {
    let message = format!(
        "{construct} cannot be checked for global locks; it was not executed. Send the SET as a separate query"
    );
    ClientError::new(ErrorKind::Unsupported, message)
}

/// A function called by a read changed rows.
pub(crate) fn written_by_read(table: &str) -> ClientError {
    let message = format!(
        "rows of {table} were changed by a function that a read called; such changes are not captured and cannot be \
         undone. The local transaction was rolled back"
    );
    ClientError::new(ErrorKind::Unsupported, message)
}

/// A client's statement on the undo log.
pub(crate) fn undo_table() -> ClientError {
    ClientError::new(
        ErrorKind::AccessDenied,
        "permission denied: the table atone.undo_log is reserved for the proxy; restore a dump on a direct connection",
    )
}

pub(crate) fn unreachable(cause: &str) -> ClientError {
    ClientError::new(ErrorKind::Unavailable, format!("the database cannot be reached: {cause}"))
}

pub(crate) fn cleartext_password() -> ClientError {
    let message = "the database requests a cleartext password, and only one of the client and database connections uses \
         TLS. Use TLS on both, or scram-sha-256 for the account";
    ClientError::new(ErrorKind::Authentication, message)
}

pub(crate) fn protocol(violation: &str) -> ClientError {
    ClientError::new(ErrorKind::Protocol, violation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_proxy_io::wire::postgres::{Fault, message::HEADER};

    #[test]
    fn a_response_carries_the_sqlstate_and_the_prefixed_message() {
        let response = response(&ClientError::new(ErrorKind::LockTimeout, "x"));
        let fault = Fault::read(&response[HEADER..]);
        assert_eq!((response[0], fault.state.as_str(), fault.message.as_str()), (b'E', "55P03", "atone: x"));
    }
}
