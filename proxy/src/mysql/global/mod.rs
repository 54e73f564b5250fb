//! Statements in a global transaction, and the branch that they build.

pub mod bulk;
mod claim;
pub mod commit;
mod prepared_rows;
pub mod read;
pub mod uncaptured;
pub mod write;

use super::{
    Command, Connection, End,
    relay::Relayed,
    server_errors::{TOO_LARGE, UNDOES_ITSELF, report_failure},
    xa::Beginning,
};
use crate::{
    txn::{Binding, Branch, ClientError, ServerError},
    wire::mysql::packet,
};
use atone_undo_log::mysql::sql::{SqlMode, stream};

/// A session's part in a global transaction.
pub struct GlobalState {
    pub binding: Binding,
    /// What the open local transaction has written.
    pub branch: Option<Branch>,
    /// What it has done before it became an XA transaction.
    pub beginning: Beginning,
}

impl GlobalState {
    /// Relays a command, and finds out at once whether its error has ended the branch.
    pub async fn relay(&mut self, conn: &mut Connection, command: Command) -> Result<Relayed, End> {
        let relayed = conn.relay(command).await?;
        if let Some(code) = relayed.outcome.error {
            self.check_after_error(conn, code).await?;
        }
        Ok(relayed)
    }

    /// Relays the client's ROLLBACK.
    pub async fn relay_rollback(&mut self, conn: &mut Connection, command: Command) -> Result<(), End> {
        self.binding.open_branch.roll_back(&mut conn.client);
        // A killed ROLLBACK may leave the transaction open.
        if self.relay(conn, command).await?.outcome.error.is_none() {
            self.branch = None;
        }
        Ok(())
    }

    /// Relays a statement about a savepoint, and applies it to the branch if it succeeds.
    pub async fn relay_savepoint(
        &mut self,
        conn: &mut Connection,
        command: Command,
        apply: impl FnOnce(&mut Branch),
    ) -> Result<(), End> {
        if self.relay(conn, command).await?.outcome.error.is_none()
            && let Some(branch) = &mut self.branch
        {
            apply(branch);
        }
        Ok(())
    }

    /// Finds out whether an error rolled back the whole local transaction.
    ///
    /// A deadlock, a full lock table, or a lock wait with `innodb_rollback_on_timeout` does. The next write
    /// would then autocommit unprotected. ERR packets carry no status flags, but a ping returns them and
    /// preserves the diagnostics.
    pub async fn check_after_error(&mut self, conn: &mut Connection, code: u16) -> Result<(), End> {
        if !self.binding.is_bound() {
            conn.note_error(code);
            return Ok(());
        }
        conn.state.unverified_error = None;
        let open = conn.state.in_transaction();
        // Without autocommit the first statement opens a transaction, which its error does not show.
        if let Some(failure) = conn.server.deadlock_error.take().filter(|_| open || !conn.state.autocommit())
        {
            // KILL QUERY undid only the statement. The server rolls back everything after its own deadlocks.
            self.roll_back(conn).await?;
            conn.state.aborted = Some(failure);
        } else if open && !conn.is_open_after(code).await? {
            self.branch = None;
            conn.state.aborted =
                Some(ClientError::rolled_back(&format!("by the database, after error {code}")));
        }
        Ok(())
    }

    /// Reports the server's error for one of the proxy's queries as that of the client's statement.
    pub async fn report_server_error(
        &mut self,
        conn: &mut Connection,
        error: ServerError,
        autocommit: bool,
    ) -> Result<(), End> {
        if autocommit || error.code == TOO_LARGE {
            return report_failure(conn, error, autocommit).await;
        }
        if !UNDOES_ITSELF.contains(&error.code) {
            self.check_after_error(conn, error.code).await?;
        }
        conn.send_reply(&error.payload).await
    }

    /// Rolls the local transaction back without a request from the client.
    pub async fn roll_back(&mut self, conn: &mut Connection) -> Result<(), End> {
        self.branch = None;
        self.binding.open_branch.roll_back(&mut conn.client);
        conn.roll_back().await
    }

    pub async fn abort(
        &mut self,
        conn: &mut Connection,
        failure: ClientError,
        autocommit: bool,
    ) -> Result<(), End> {
        self.roll_back(conn).await?;
        conn.state.aborted = (!autocommit).then(|| failure.clone());
        conn.fail(&failure).await
    }

    /// Precedes a write. In autocommit, its reply follows Register anyway.
    pub fn open_branch(&mut self, conn: &mut Connection) {
        if let Some(xid) = self.binding.xid().filter(|_| !conn.state.autocommits()) {
            let sequence = conn.state.reply_sequence;
            self.binding
                .open_branch
                .open(xid, &mut conn.client, move |error| packet::frames(&error.payload(), sequence).0);
        }
    }

    /// Records a write or locking read for operators.
    pub fn show_statement(&self, text: &[u8], mode: SqlMode) {
        if let Some(xid) = self.binding.xid() {
            self.binding.activity().note_statement(xid, text, stream(text, mode));
        }
    }
}
