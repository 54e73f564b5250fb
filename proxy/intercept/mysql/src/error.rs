//! The MySQL error code of each [`ClientError`], its ERR packet, and the errors that only MySQL sessions raise.

use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_io::{net::admission::Full, wire::mysql::packet};
use std::{io, net::IpAddr};

/// ER_LOCK_DEADLOCK.
pub(crate) const DEADLOCK: u16 = 1213;
/// ER_DUP_ENTRY.
pub(crate) const DUPLICATE_KEY: u16 = 1062;
/// ER_QUERY_INTERRUPTED.
pub(crate) const INTERRUPTED: u16 = 1317;
/// The account lacks a privilege on a table, or on a column.
pub(crate) const ACCESS_DENIED: [u16; 2] = [1142, 1143];
/// With MariaDB's `innodb_snapshot_isolation`, a row has changed since the snapshot. The server has rolled the transaction back.
pub(crate) const CHANGED_SINCE_SNAPSHOT: u16 = 1020;
/// ER_PARSE_ERROR.
pub(crate) const SYNTAX: u16 = 1064;
/// Errors of a statement that was killed or timed out.
pub(crate) const STOPPED: [u16; 3] = [1317, 1969, 3024];
/// Errors that say nothing about the rows read: no memory, a lock wait timeout, and the proxy's own general error.
pub(crate) const SESSION_ERRORS: [u16; 3] = [1041, 1205, 1105];
/// The packet exceeds `max_allowed_packet`.
pub(crate) const TOO_LARGE: u16 = 1153;
/// MySQL's error for a row lock that NOWAIT has met.
pub(crate) const LOCK_NOWAIT: u16 = 3572;
/// Errors of the proxy's locking read before a write, which the write itself would hit as well. They are a lock wait timeout
/// (1205), a deadlock (1213), a kill (1317), time limits (1969, 3024), a read-only transaction (1792), NOWAIT, a row that has
/// changed since the snapshot, and a full lock table (1206). The last two roll back the whole transaction.
pub(crate) const LOCKED: [u16; 9] =
    [1205, 1213, 1317, 1969, 3024, 1792, LOCK_NOWAIT, CHANGED_SINCE_SNAPSHOT, 1206];
/// Errors that roll back only the statement: a column, key or trigger rejected a value.
pub(crate) const UNDOES_ITSELF: [u16; 18] = [
    1048, 1062, 1136, 1216, 1217, 1264, 1265, 1292, 1364, 1365, 1366, 1406, 1451, 1452, 1644, 1690, 3819,
    4025,
];

/// `max_statement_time` has passed.
pub(crate) const MARIADB_STATEMENT_TIMEOUT: u16 = 1969;
/// `max_execution_time` has passed.
pub(crate) const MYSQL_STATEMENT_TIMEOUT: u16 = 3024;

/// The error number and SQLSTATE. Applications depend on these, so they must not change. Each error that asks for a retry of the
/// whole transaction has those of a deadlock.
fn codes(kind: ErrorKind) -> (u16, &'static str) {
    match kind {
        ErrorKind::Unsupported | ErrorKind::TransactionTooLarge => (1235, "42000"),
        ErrorKind::AccessDenied => (1142, "42000"),
        ErrorKind::Authentication => (1045, "28000"),
        ErrorKind::InvalidState => (1568, "25001"),
        ErrorKind::InvalidValue => (1231, "42000"),
        ErrorKind::LockTimeout => (1205, "HY000"),
        ErrorKind::Deadlock | ErrorKind::Retry | ErrorKind::TableChanged | ErrorKind::NotPrimary => {
            (1213, "40001")
        }
        ErrorKind::OutOfMemory => (1041, "HY000"),
        ErrorKind::Cancelled => (1317, "70100"),
        ErrorKind::StatementTimeout(MARIADB_STATEMENT_TIMEOUT) => (MARIADB_STATEMENT_TIMEOUT, "70100"),
        ErrorKind::Finished => (1792, "25006"),
        ErrorKind::ResultTooLarge
        | ErrorKind::Unavailable
        | ErrorKind::InDoubt
        | ErrorKind::Shutdown
        | ErrorKind::Protocol
        | ErrorKind::Internal => (1105, "HY000"),
        ErrorKind::Server(code) | ErrorKind::StatementTimeout(code) => (code, "HY000"),
    }
}

/// An ERR payload that replaces the greeting. Before the greeting an error has no SQLSTATE.
fn before_greeting(code: u16, message: &str) -> Vec<u8> {
    [&[0xff][..], &code.to_le_bytes(), b"atone: ", message.as_bytes()].concat()
}

/// The database is down.
pub(crate) fn unreachable(database: &str, cause: &str) -> Vec<u8> {
    before_greeting(2003, &format!("database '{database}' cannot be reached: {cause}"))
}

pub(crate) fn too_many_connections(full: Full) -> Vec<u8> {
    before_greeting(1040, &full.to_string())
}

pub(crate) fn host_not_allowed(client: IpAddr) -> Vec<u8> {
    before_greeting(
        1130,
        &format!("host '{client}' is not allowed to connect: it is not in the proxy's allow_from"),
    )
}

/// The payload of the ERR packet.
pub(crate) fn payload(error: &ClientError) -> Vec<u8> {
    let (code, state) = codes(error.kind());
    let mut message = error.to_string();
    if let Some(words) = server_words(error.kind()) {
        // The server's words follow the message. If a client would cut them off there, they go right behind the prefix `atone:`.
        let words = format!(" ({words})");
        let place = if message.len() + words.len() <= MAX_MESSAGE { message.len() } else { "atone:".len() };
        message.insert_str(place, &words);
    }
    packet::error(code, state, &message)
}

/// The C clients keep this many bytes of a message.
const MAX_MESSAGE: usize = 511;

/// The server's own message for the same error. Laravel decides by these words whether to retry.
fn server_words(kind: ErrorKind) -> Option<&'static str> {
    if kind == ErrorKind::LockTimeout {
        Some("Lock wait timeout exceeded; try restarting transaction")
    } else if kind == ErrorKind::Deadlock {
        Some("Deadlock found when trying to get lock; try restarting transaction")
    } else {
        None
    }
}

/// The MySQL error number.
pub(crate) fn code(error: &ClientError) -> u16 {
    codes(error.kind()).0
}

pub(crate) fn no_table(table: &str) -> ClientError {
    let message = format!(
        "table {table} is not visible to the service account, or is a temporary table, which cannot be undone"
    );
    ClientError::new(ErrorKind::Unsupported, message)
}

pub(crate) fn reserved_schema() -> ClientError {
    ClientError::new(ErrorKind::AccessDenied, "access denied: the schema atone is reserved for the proxy")
}

pub(crate) fn cleartext_password_refused() -> ClientError {
    let message = "only one of the client and database connections uses TLS, and this authentication method would send the \
         password in clear text on the other. Use TLS on both or on neither, or use the account's default plugin";
    ClientError::new(ErrorKind::Authentication, message)
}

pub(crate) fn wrong_public_key() -> ClientError {
    let message = "the client encrypted the password with a public key that is not the proxy's. Let the client request \
         the key (get-server-public-key, allowPublicKeyRetrieval), or use TLS";
    ClientError::new(ErrorKind::Authentication, message)
}

/// The statement has written another number of rows than the proxy has captured before it.
pub(crate) fn rows_changed(table: &str, captured: u64, written: u64) -> ClientError {
    let message = format!(
        "{written} rows of {table} were written but {captured} were captured: another session changed which rows the \
         statement matches. The local transaction was rolled back; retry it"
    );
    ClientError::new(ErrorKind::Retry, message)
}

/// The server has compared a value in another way in the statement than in the query for its rows, so no retry could help.
pub(crate) fn converted_value(table: &str) -> ClientError {
    let message = format!(
        "cannot capture the rows of {table}: the condition matches other rows than in the proxy's own query, because the server \
         has converted one of its values (send each value with its column's type). The local transaction was rolled back"
    );
    ClientError::new(ErrorKind::Unsupported, message)
}

/// The statement wrote rows although its image query failed.
pub(crate) fn no_before_image(table: &str, cause: &str) -> ClientError {
    let message =
        format!("cannot read the before image of {table} ({cause}). The local transaction was rolled back");
    ClientError::new(ErrorKind::Unsupported, message)
}

/// Rows were not found under the keys that an UPDATE assigned.
pub(crate) fn moved_rows_not_found(table: &str, moved: usize, found: usize) -> ClientError {
    let message = format!(
        "{moved} rows of {table} were given new keys, but {found} were found by the assigned values. \
         Assign keys exactly as the column stores them. The local transaction was rolled back"
    );
    ClientError::new(ErrorKind::Unsupported, message)
}

pub(crate) fn ambiguous_generated_keys(table: &str) -> ClientError {
    let message = format!(
        "the INSERT into {table} mixes given and generated keys, and the generated keys cannot be distinguished from \
         those of concurrent inserts. The local transaction was rolled back; retry it, or give all keys or none"
    );
    ClientError::new(ErrorKind::Retry, message)
}

/// The local transaction was rolled back without a request from the client.
pub(crate) fn rolled_back(cause: &str) -> ClientError {
    ClientError::new(
        ErrorKind::Retry,
        format!("the local transaction was rolled back ({cause}); send ROLLBACK and retry it"),
    )
}

/// The peer has broken the protocol.
pub(crate) fn malformed(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_timeout_that_ends_the_transaction_is_reported_as_a_deadlock() {
        let timeout = ClientError::new(ErrorKind::LockTimeout, "x");
        assert_eq!(
            payload(&timeout),
            b"\xff\xb5\x04#HY000atone: x (Lock wait timeout exceeded; try restarting transaction)"
        );
        assert_eq!(payload(&timeout.for_whole_transaction()), b"\xff\xbd\x04#40001atone: x");
        assert_eq!(code(&reserved_schema().for_whole_transaction()), 1142);
    }

    #[test]
    fn the_servers_words_fit_into_what_a_client_keeps() {
        for kind in [ErrorKind::LockTimeout, ErrorKind::Deadlock] {
            for length in 0..300 {
                let own = "é".repeat(length);
                let payload = payload(&ClientError::new(kind, &own));
                let message = std::str::from_utf8(&payload[9..]).unwrap();
                let words = server_words(kind).unwrap();
                assert!(message.find(words).unwrap() + words.len() <= MAX_MESSAGE, "{message}");
                assert!(message.starts_with("atone: ") && message.contains(&own), "{message}");
            }
        }
    }
}
