//! The local transaction: runs the queued messages in it, and makes it fail or roll back.

use super::{
    Connection, End, IDLE,
    capture::{results::process_results, write_set::WriteSet},
    isolation::{skip_locked::SkipLocked, targets::Targets},
    reply_action::ReplyAction,
    route::RouteState,
    run_result::RunResult,
    settings::SessionSettings,
};
use crate::{
    isolation::reservations::Reservations,
    net::Packets,
    txn::{Binding, ClientError},
};

/// What the results of a pipeline are recorded in.
pub struct Transaction {
    pub binding: Binding,
    pub writes: WriteSet,
    pub reservations: Reservations,
    /// What the table names in writes resolve to.
    pub targets: Targets,
    pub skip_locked: SkipLocked,
}

impl Transaction {
    /// Whether the session is outside a global transaction and its writes are checked.
    pub fn checks_local_writes(&self, settings: &SessionSettings) -> bool {
        settings.checks_writes && !self.binding.is_bound()
    }

    /// Whether writes are captured, for a branch or for the lock check.
    pub fn captures(&self, settings: &SessionSettings) -> bool {
        settings.checks_writes || self.binding.is_bound()
    }

    pub fn route_state(&self, conn: &Connection) -> RouteState {
        RouteState {
            local: self.checks_local_writes(&conn.settings),
            open: self.writes.may_have_written() || conn.state.block,
            may_rewrite: true,
        }
    }

    /// Records a write or locking read for operators, if the session is in a global transaction.
    pub fn show_statement(&self, conn: &Connection, text: &str) {
        if let Some(xid) = self.binding.xid() {
            let tokens = atone_undo_log::postgres::stream(text.as_bytes(), conn.standard_strings());
            self.binding.activity().note_statement(xid, text.as_bytes(), tokens);
        }
    }

    /// Makes a global commit wait for the local transaction, if that `writes` next or has queued a write.
    pub fn announce_branch(&mut self, client: &mut Packets, writes: bool) {
        if let Some(xid) = self.binding.xid()
            && (writes || self.binding.open_branch.has_written || self.writes.may_have_changed_rows())
        {
            self.binding.open_branch.open(xid, client, ClientError::fatal_response);
        }
    }

    /// Sends the queued messages and reads their replies.
    pub async fn run_pipeline(&mut self, conn: &mut Connection) -> std::io::Result<RunResult> {
        if conn.state.block {
            self.announce_branch(&mut conn.client, false);
        }
        conn.pipeline.run(&mut conn.server.packets, &mut conn.client, &mut conn.reply.bytes).await
    }

    /// Runs the queue and processes the results. An error sets `skipping`.
    pub async fn send(&mut self, conn: &mut Connection) -> Result<(), End> {
        if conn.pipeline.is_empty() {
            return Ok(());
        }
        let ran = self.run_pipeline(conn).await?;
        process_results(conn, self, ran).await
    }

    /// Runs the queue, together with the client's Sync if that comes next.
    pub async fn send_last(&mut self, conn: &mut Connection) -> Result<(), End> {
        if !conn.state.last || conn.state.text_block || conn.state.pipelined() {
            return self.send(conn).await;
        }
        conn.pipeline.sync(ReplyAction::Drop);
        let ran = self.run_pipeline(conn).await?;
        let ready = ran.ready;
        process_results(conn, self, ran).await?;
        conn.state.synced = ready;
        Ok(())
    }

    /// Sends an error, and makes the local transaction fail as a server error would.
    pub async fn refuse(&mut self, conn: &mut Connection, failure: &ClientError) -> Result<(), End> {
        self.send(conn).await?;
        if conn.state.skipping {
            // An earlier error takes precedence.
            return Ok(());
        }
        let xid = self.binding.xid().map(tracing::field::display);
        tracing::debug!(xid, resource = %conn.resource.backend.name(), %failure, "refused");
        conn.reply.error(failure);
        self.fail_locally(conn).await
    }

    /// Makes the server's transaction fail, and skips the client's messages up to its Sync.
    pub async fn fail_locally(&mut self, conn: &mut Connection) -> Result<(), End> {
        conn.pipeline.poison();
        let ran = conn.run_internal().await?;
        (conn.state.skipping, conn.state.poisoned) = (true, true);
        self.writes.running.clear();
        debug_assert!(ran.error.is_some());
        Ok(())
    }

    /// Rolls the local transaction back. An implicit one must be made to fail, since a Sync would commit it.
    pub async fn abandon(&mut self, conn: &mut Connection) -> Result<(), End> {
        self.send(conn).await?;
        (self.writes.branch, conn.state.text_block, conn.state.executed, conn.state.queried) =
            (None, false, false, false);
        self.binding.open_branch.roll_back(&mut conn.client);
        self.reservations.release();
        self.writes.running.clear();
        self.writes.counters.forget();
        conn.pipeline.poison();
        conn.pipeline.sync(ReplyAction::Drop);
        conn.state.poisoned = false;
        let ran = conn.run_internal().await?;
        if ran.ready.is_some_and(|status| status != IDLE) {
            conn.query_with_sync("ROLLBACK").await?;
        }
        conn.statements.end_of_transaction();
        Ok(())
    }
}
