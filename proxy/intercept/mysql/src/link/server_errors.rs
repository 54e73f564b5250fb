//! Passes the server's error for a write or locking read on to the client, as if the proxy had run no queries around it.

use super::{
    command::End,
    connection::Link,
    diagnostics::{Diagnostics, DiagnosticsReplies, NO_ROWS},
    server::ServerConnection,
};
use crate::error::{TOO_LARGE, UNDOES_ITSELF};
use atone_proxy_branch::ServerError;
use atone_sql::mysql::sql::hex;
use std::io;

/// The maximum length of a SIGNAL message, in characters.
const SIGNALLED: usize = 128;

/// Reports a failed statement, and rolls back the transaction that the proxy opened for it. `autocommit` says that there is such
/// a transaction. `reply` has the statement's *diagnostics*, which are what SHOW WARNINGS would return, if they were already
/// fetched.
pub(crate) async fn report_failure(
    link: &mut Link,
    error: ServerError,
    reply: Option<DiagnosticsReplies>,
    autocommit: bool,
) -> Result<(), End> {
    if error.code == TOO_LARGE {
        // The command has exceeded `max_allowed_packet`, so the server has closed the connection.
        link.send_reply(&error.payload).await?;
        return Err(End::Done);
    }
    if autocommit {
        // If there is a `reply`, queries were pipelined behind the write, and have cleared its error on the server. The proxy's
        // saved copy answers only the client's next statement. Without the proxy, MariaDB would still show the error to a later
        // SHOW WARNINGS, so it is raised again below.
        let forgotten = reply.is_some() && link.mysql.is_mariadb();

        // Save the diagnostics for the client before the rollback. ROW_COUNT() is `NO_ROWS` after an error, and `true` says that
        // there are messages to keep.
        let diagnostics = match reply {
            Some(reply) => reply.left(NO_ROWS, true),
            None => Diagnostics::keep(&mut link.server, NO_ROWS, true).await?,
        };

        link.roll_back().await?;
        if forgotten {
            raise_again(&mut link.server, &error).await?;
        }
        link.state.transaction_ended();
        link.autocommit_left(diagnostics);
    } else if !UNDOES_ITSELF.contains(&error.code) {
        // The error may have ended the client's transaction, so the proxy notes it for a later check. The errors in
        // `UNDOES_ITSELF` roll back only their statement.
        link.state.statement_failed(error.code);
    }
    link.send_reply(&error.payload).await
}

/// Raises `error` on the server again, so that SHOW WARNINGS returns it instead of later errors. It does nothing if the message
/// is too long for SIGNAL.
pub(crate) async fn raise_again(server: &mut ServerConnection, error: &ServerError) -> io::Result<()> {
    if error.message().chars().count() > SIGNALLED {
        return Ok(());
    }

    // The SQLSTATE follows the byte 0xff, the error number and a `#`.
    let state = error.payload.get(4..9).and_then(|state| std::str::from_utf8(state).ok());
    let state = state.unwrap_or("HY000");
    let text = hex(error.message().as_bytes());
    let code = error.code;
    let signal = "SIGNAL SQLSTATE";
    let sql = format!("{signal} '{state}' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = _utf8mb4 {text}");
    server.query_one(&sql).await.map(drop)
}
