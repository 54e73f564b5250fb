//! Sync, which ends an implicit transaction, and rollbacks that the client did not request.

use super::Session;
use crate::{
    config::Mode,
    postgres::{
        Connection, End, FAILED, IDLE, Transaction,
        capture::{
            commit::{FailedCommit, commit_branch},
            counters::InternalQuery,
            counting::{
                check_counters, count_what_is_deferred, expects_counts, fire_deferred, queue_counters,
                unaccounted,
            },
            results::process_results,
            uncounted::defers_uncounted,
        },
        isolation::{
            ddl::note_ddl_end, local_writes::may_defer, name_cache::queue_release,
            unenlisted::UncheckedWrites,
        },
        multi_statement::queue_block_commit,
        replay::queue_replay,
        reply_action::ReplyAction,
        reserve::keep_locked,
        state::Due,
    },
    wire::postgres::{Bind, build, header, message::Message},
};

/// The offset of the first statement result in these messages.
fn before_results(messages: &[u8]) -> usize {
    let mut at = 0;
    while let Some(Ok((tag, length))) = header(&messages[at..]) {
        if !b"123tTnNSA".contains(&tag) {
            break;
        }
        at += length;
    }
    at
}

/// The number of ParseComplete messages.
fn parsed(mut messages: &[u8]) -> usize {
    let mut parsed = 0;
    while let Some(Ok((tag, length))) = header(messages) {
        parsed += usize::from(tag == b'1');
        messages = messages.get(length..).unwrap_or_default();
    }
    parsed
}

/// Whether this message must get the pending error.
pub fn is_due(conn: &mut Connection, message: &Message) -> bool {
    let Some(due) = &conn.state.due else { return false };
    match message.tag {
        b'P' | b'D' | b'E' | b'Q' | b'F' => true,
        b'S' => due.at_sync,
        b'B' if !due.at_sync => {
            // A Bind of an unknown statement gets the server's own error, which also ends the
            // transaction.
            let known = |bind: Bind| conn.statements.statement(&bind.statement).is_some();
            let met = conn.statements.incomplete || Bind::read(message.body()).is_some_and(known);
            conn.state.due = conn.state.due.take().filter(|_| met);
            met
        }
        b'B' => true,
        _ => false,
    }
}

impl Session {
    /// Sends the pending error.
    pub(super) async fn on_due(&mut self, tag: u8) -> Result<(), End> {
        self.txn.send(&mut self.conn).await?;
        if let Some(due) = self.conn.state.due.take().filter(|_| !self.conn.state.skipping) {
            self.conn.reply.bytes.extend(due.frame);
            self.conn.state.skipping = true;
        }
        match tag {
            b'Q' | b'F' | b'S' => self.on_sync().await,
            _ => Ok(()),
        }
    }

    /// Handles a Sync, or the end of a simple Query. An implicit transaction commits here.
    pub(super) async fn on_sync(&mut self) -> Result<(), End> {
        let Self { conn, txn, .. } = self;
        if let Some(ready) = conn.state.synced.take().filter(|_| !conn.state.poisoned) {
            // The Sync was already sent with the statement that ended the transaction.
            after_sync(conn, txn, &mut self.unchecked, Some(ready));
            build::ready(&mut conn.reply.bytes, conn.state.status);
            conn.state.querying = false;
            return conn.flush_reply().await;
        }
        if conn.state.block && !conn.state.text_block && !conn.state.skipping && !conn.state.pipelined() {
            // In a block it commits nothing, so it goes with the queued messages.
            queue_release(conn, &txn.targets);
            return self.sync().await;
        }
        if !conn.state.skipping && !conn.state.block && unaccounted(&conn.state, &txn.writes) {
            check_counters(conn, txn).await?;
        }
        if !conn.state.skipping && !conn.state.block {
            count_what_is_deferred(conn, txn).await;
        }
        if !conn.state.skipping && !conn.state.block && expects_counts(&conn.state, &txn.writes) {
            if !txn.writes.may_have_written() && !txn.checks_local_writes(&conn.settings) {
                // Prove that nothing was written, and commit, in one round trip.
                queue_counters(conn, &mut txn.writes, InternalQuery::Proof);
                return self.sync().await;
            }
            // Outside a block, some server versions log a warning for SET CONSTRAINTS.
            let captured =
                !txn.checks_local_writes(&conn.settings) && conn.resource.backend.mode() != Mode::Xa;
            if captured || may_defer(&conn.resource).await {
                fire_deferred(conn);
            }
            queue_counters(conn, &mut txn.writes, InternalQuery::Counts);
        } else if !conn.state.skipping && !conn.state.block && defers_uncounted(conn, txn).await {
            fire_deferred(conn);
        }
        if self.flush_speculation().await? {
            return Box::pin(self.on_sync()).await;
        }
        let written = self.txn.writes.has_changes();
        if !self.conn.state.skipping && !self.conn.state.block && written {
            return self.commit_at_sync().await;
        }
        self.sync().await
    }

    /// Commits an implicit transaction that has written.
    async fn commit_at_sync(&mut self) -> Result<(), End> {
        let Self { conn, txn, .. } = self;

        let Some(branch) = txn.writes.branch.take() else { return self.sync().await };
        // The client gets the last statement's result only after the commit.
        let mut held = std::mem::take(&mut conn.reply.bytes);
        let complete = conn.reply.complete.take();
        match commit_branch(conn, txn, branch, None).await? {
            Ok(messages) => {
                conn.reply.bytes = held;
                conn.reply.bytes.extend(&messages);
                after_sync(conn, txn, &mut self.unchecked, Some(IDLE));
            }
            Err(_) if conn.state.due.is_some() => {
                held.append(&mut conn.reply.bytes);
                conn.reply.bytes = held;
                after_sync(conn, txn, &mut self.unchecked, Some(IDLE));
            }
            Err(FailedCommit { response, lost, by_database }) => {
                if !lost && queue_replay(conn, txn).await? {
                    after_sync(conn, txn, &mut self.unchecked, Some(IDLE));
                    conn.state.querying = false;
                    return Ok(());
                }
                let mut internal = 0;
                if by_database && !txn.binding.is_bound() {
                    // The server's own error takes its usual place.
                    held.truncate(complete.filter(|_| conn.state.querying).unwrap_or(held.len()));
                } else {
                    // Keep the ParseComplete messages, which stay true and which clients remember. Drop the
                    // results.
                    let kept = if conn.state.querying { 0 } else { before_results(&held) };
                    internal = parsed(&held[kept..]);
                    held.truncate(kept);
                }
                let reported_last = parsed(&conn.reply.bytes) + parsed(&response);
                held.append(&mut conn.reply.bytes);
                conn.reply.bytes = held;
                conn.reply.bytes.extend(response);
                if lost {
                    return Err(End::Done);
                }
                let behind = std::mem::take(&mut conn.statements.behind);
                for name in
                    behind.iter().rev().skip(reported_last).take(internal).filter(|name| !name.is_empty())
                {
                    // The client does not learn that these were prepared, and will prepare them again.
                    conn.pipeline.close(b'S', name);
                    conn.statements.close(b'S', name.as_bytes());
                }
                conn.run_internal().await?;
                after_sync(conn, txn, &mut self.unchecked, Some(IDLE));
            }
        }
        build::ready(&mut conn.reply.bytes, conn.state.status);
        conn.state.querying = false;
        let reply = std::mem::take(&mut conn.reply.bytes);
        Ok(conn.client.write(&reply).await?)
    }

    /// Sends the Sync, and then ReadyForQuery to the client.
    async fn sync(&mut self) -> Result<(), End> {
        queue_block_commit(&mut self.conn);
        if self.conn.state.queried && !self.conn.state.skipping {
            self.conn.pipeline.query_nothing();
        }
        self.conn.pipeline.sync(ReplyAction::Drop);
        self.conn.state.poisoned = false;
        let mut ran = self.txn.run_pipeline(&mut self.conn).await?;
        let mut ready = ran.ready.take();
        match self.conn.state.skipping {
            true => self.conn.observe(&mut ran),
            false => process_results(&mut self.conn, &mut self.txn, ran).await?,
        }
        if self.conn.state.block && self.retry_if_mispredicted(true).await? {
            return Box::pin(self.on_sync()).await;
        }
        if std::mem::take(&mut self.conn.state.poisoned) {
            self.conn.pipeline.sync(ReplyAction::Drop);
            let ran = self.conn.run_internal().await?;
            ready = ran.ready;
        }
        if self.conn.state.text_block && ready.is_some_and(|status| status != IDLE) {
            // A failed multi-statement query leaves no transaction open.
            ready = self.conn.query_with_sync("ROLLBACK").await?.ready;
        }
        if self.conn.state.skipping
            && ready == Some(IDLE)
            && queue_replay(&mut self.conn, &mut self.txn).await?
        {
            self.conn.reply.bytes.clear();
            self.conn.reply.complete = None;
            after_sync(&mut self.conn, &mut self.txn, &mut self.unchecked, ready);
            self.conn.state.querying = false;
            return Ok(());
        }
        after_sync(&mut self.conn, &mut self.txn, &mut self.unchecked, ready);
        build::ready(&mut self.conn.reply.bytes, self.conn.state.status);
        self.conn.state.querying = false;
        self.conn.flush_reply().await
    }
}

fn after_sync(
    conn: &mut Connection,
    txn: &mut Transaction,
    unchecked: &mut UncheckedWrites,
    ready: Option<u8>,
) {
    conn.state.synchronized(ready);
    unchecked.clear();
    conn.pipeline.unsynced = false;
    if conn.replay.queued.is_empty() {
        keep_locked(conn, txn);
    }
    note_ddl_end(conn, &mut txn.targets);
    conn.statements.behind.clear();
    conn.statements.pending_names.clear();
    conn.statements.recoded = false;
    txn.skip_locked.bound_unseen = false;
    if txn.targets.speculative.take().is_some() {
        txn.targets.clear();
    }
    txn.writes.running.clear();
    txn.writes.to_check.clear();
    let writes = txn.writes.may_have_changed_rows();
    txn.binding.open_branch.after_statement(conn.state.block, writes, &mut conn.client);
    if !conn.state.block {
        txn.targets.ended();
        txn.writes.branch = None;
        txn.writes.marks = Default::default();
        txn.writes.counters.forget();
        conn.statements.end_of_transaction();
    }
}

/// Rolls the local transaction back, because its global transaction is rolling back.
pub async fn abort_for_global_rollback(conn: &mut Connection, txn: &mut Transaction) -> Result<(), End> {
    let Some(error) = txn.binding.acknowledge_rollback() else { return Ok(()) };
    // After a Query the client has had ReadyForQuery, and may send anything.
    let queried = conn.state.queried;
    txn.abandon(conn).await?;
    if !conn.state.block && queried {
        conn.state.due = Some(Due { frame: error.response(), at_sync: true });
    } else if !conn.state.block {
        // The client's coming Sync must not look like a success.
        conn.reply.error(&error);
        conn.state.skipping = true;
    } else {
        // Leave a failed block, as after any error. The client ends it.
        conn.query_with_sync("BEGIN").await?;
        conn.pipeline.poison();
        conn.pipeline.sync(ReplyAction::Drop);
        let ran = conn.run_internal().await?;
        conn.state.status = ran.ready.unwrap_or(FAILED);
        conn.state.ended = Some(error);
    }
    Ok(())
}
