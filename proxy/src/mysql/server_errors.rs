//! What the server's errors mean for a transaction, and how they are passed on to the client.

use super::{
    Connection, Diagnostics, End, ServerConnection,
    autocommit::outside,
    diagnostics::{DiagnosticsReplies, NO_ROWS},
};
use crate::txn::ServerError;
use atone_undo_log::mysql::sql::hex;
use std::io;

/// The packet exceeds `max_allowed_packet`.
pub const TOO_LARGE: u16 = 1153;

/// Errors of a locking read that the write would hit as well: lock waits, deadlocks, kills and time limits.
/// The last two, a row changed since the snapshot and a full lock table, roll back the whole transaction.
pub const LOCKED: [u16; 9] = [1205, 1213, 1317, 1969, 3024, 1792, 3572, 1020, 1206];

/// Errors that roll back only the statement: a column, key or trigger rejected a value.
pub const UNDOES_ITSELF: [u16; 18] = [
    1048, 1062, 1136, 1216, 1217, 1264, 1265, 1292, 1364, 1365, 1366, 1406, 1451, 1452, 1644, 1690, 3819,
    4025,
];
/// The maximum length of a SIGNAL message, in characters.
const SIGNALLED: usize = 128;

/// Reports a failed statement, and rolls back the transaction that the proxy opened for it.
pub async fn report_failure(conn: &mut Connection, error: ServerError, autocommit: bool) -> Result<(), End> {
    report_with_diagnostics(conn, error, None, autocommit).await
}

/// Like [`report_failure`], with the diagnostics if they were already fetched.
pub async fn report_with_diagnostics(
    conn: &mut Connection,
    error: ServerError,
    reply: Option<DiagnosticsReplies>,
    autocommit: bool,
) -> Result<(), End> {
    if error.code == TOO_LARGE {
        // The server has closed the connection.
        conn.send_reply(&error.payload).await?;
        return Err(End::Done);
    }
    if autocommit {
        // The trailing queries cleared the error, which MariaDB would keep for more than one statement.
        let forgotten = reply.is_some() && conn.frontend.mysql.is_mariadb();
        let diagnostics = match reply {
            Some(reply) => reply.left(NO_ROWS, true),
            None => Diagnostics::keep(&mut conn.server, NO_ROWS, true).await?,
        };
        let deprecate_eof = conn.server.deprecates_eof();
        conn.roll_back().await?;
        if forgotten {
            raise_again(&mut conn.server, &error).await?;
        }
        conn.state.status = outside(conn.state.status);
        conn.diagnostics.saved = Some(diagnostics.outside(deprecate_eof));
    } else if !UNDOES_ITSELF.contains(&error.code) {
        conn.note_error(error.code);
    }
    conn.send_reply(&error.payload).await
}

/// Raises `error` on the server again, so that SHOW WARNINGS returns it instead of later errors.
pub async fn raise_again(server: &mut ServerConnection, error: &ServerError) -> io::Result<()> {
    if error.message().chars().count() > SIGNALLED {
        return Ok(());
    }
    let state = error.payload.get(4..9).and_then(|state| std::str::from_utf8(state).ok());
    let (state, text) = (state.unwrap_or("HY000"), hex(error.message().as_bytes()));
    let (code, signal) = (error.code, "SIGNAL SQLSTATE");
    let sql = format!("{signal} '{state}' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = _utf8mb4 {text}");
    server.query_one(&sql).await.map(drop)
}
