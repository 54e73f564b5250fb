//! The end of a batch: a Sync, or the end of a simple Query. An implicit transaction commits here, and the client gets its buffered
//! replies only afterwards, so that a failed commit can still replace them.
//!
//! A *batch* is the messages up to a Sync. A *block* is a transaction between BEGIN and COMMIT. It is *explicit* if the client
//! has begun it, and *internal* if the proxy has. Outside a block, the statements of one batch form an *implicit* transaction. A
//! `status` is the transaction status of a ReadyForQuery, in which `IDLE` means that no transaction is open.
//!
//! After an error, `link.skips()` is true: the client has that error, and nothing commits. The transaction is *poisoned* if the
//! proxy has made it fail on the server, which then waits for a Sync. An error is *deferred* if the client gets it only with its
//! next message. That has nothing to do with PostgreSQL's *deferred triggers*, which fire at the commit.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). Later readings of them
//! are compared with a *baseline* from before the transaction's writes. A *prediction* is a guess at a write's table, which a
//! query under a savepoint confirms (`transaction::targets`).

use super::Session;
use crate::{
    capture::release_prediction,
    commit::{Committed, FailedCommit, commit_writes, fire_deferred, queue_proof},
    error,
    link::{End, IDLE, Link, ReplyAction, Stop},
    reserve::await_keys,
    results::record_results,
    round_trip::{
        Place, abandon, check_counters, count_what_is_deferred, expects_counts, lacks_baseline, queue_counts,
    },
    transaction::{Branch, Transaction},
};
use atone_proxy_config::Mode;
use atone_proxy_io::wire::postgres::{build, messages};

impl Session {
    /// Ends the batch. Outside a transaction block, it commits the implicit transaction.
    pub(super) async fn on_sync(&mut self) -> Result<(), End> {
        let Self { link, txn, .. } = self;

        // The Sync may have been sent already, together with an earlier round trip. If the proxy has poisoned the transaction
        // since, the status from that round trip is outdated, and the server waits for another Sync.
        if let Some(status) = link.batch.sync_received()
            && !link.recovery.is_poisoned()
        {
            return self.ready(Some(status)).await;
        }

        // The client has an open block, and the batch has not left it for an implicit transaction.
        if link.block.is_explicit() && !link.skips() && !link.batch.is_implicit() {
            // In a block the Sync commits nothing, so it goes with the queued messages. So does the release of the prediction's
            // savepoint.
            release_prediction(link, txn);
            return self.sync().await;
        }

        // The Sync would commit, so all writes must be known first. Each step here may fail the transaction, so `commits` is
        // tested again before the next.
        let commits = |link: &Link| !link.skips() && !link.block.is_explicit();

        // Without a baseline the counters cannot show those writes, and `check_counters` makes the transaction fail.
        if commits(link) && lacks_baseline(link, txn) {
            check_counters(link, txn).await?;
        }

        // Fire the deferred triggers, and read the counters after them.
        if commits(link) {
            count_what_is_deferred(link, txn).await;

            // A transaction that should only have read needs only a query that fails if it has written.
            if queue_proof(link, txn) {
                return self.sync().await;
            }
            // The triggers are fired by SET CONSTRAINTS, for which some server versions log a warning outside a block. So local
            // writes and XA branches send it only if the catalog shows deferred triggers. A captured branch whose counters are
            // read does not rely on the catalog, because a trigger that fired only at the commit would write rows without images.
            let fires_always = !txn.checks_local_writes(link) && link.resource.backend.mode() != Mode::Xa;
            fire_deferred(link, txn, fires_always).await;
            if expects_counts(link, txn) {
                queue_counts(link, txn);
            }
        }

        // Run the queue. If a write's table was mispredicted, it has been queued again, so start over.
        if self.confirm_prediction().await? {
            return Box::pin(self.on_sync()).await;
        }
        if commits(&self.link) {
            // In a global transaction, the changes to large objects belong to the branch too.
            self.txn.add_large_objects_to_branch();
        }
        match self.txn.writes.branch.take_if(|branch| commits(&self.link) && !branch.is_empty()) {
            Some(branch) => self.commit_at_sync(branch).await,
            None => self.sync().await,
        }
    }

    /// Commits an implicit transaction that has written.
    async fn commit_at_sync(&mut self, branch: Branch) -> Result<(), End> {
        let Self { link, txn, .. } = self;

        // Hold the results back during the commit. After a lock conflict the batch may run again. `complete` is the offset of the last
        // statement's CommandComplete in those results.
        let complete = link.reply.complete;
        let results = link.reply.take();

        // `None`: a Sync commits, so there is no COMMIT of the client's to send.
        let committed = commit_writes(link, txn, branch, None).await?;

        // A failed commit cannot be repeated if the database connection is `lost`, or if its error is deferred.
        let may_retry = matches!(committed, Committed::No(FailedCommit { lost: false, .. }))
            && !link.recovery.has_deferred();
        if may_retry && self.replay(Some(IDLE)).await? {
            return Ok(());
        }
        let link = &mut self.link;
        // Notifications and settings may have arrived meanwhile.
        let async_messages = std::mem::replace(&mut link.reply.bytes, results);
        match committed {
            Committed::Yes { reply, .. } => link.reply.bytes.extend([async_messages, reply].concat()),
            // The client gets the error with its next message.
            Committed::No(_) if link.recovery.has_deferred() => link.reply.bytes.extend(async_messages),
            Committed::No(FailedCommit { response, lost, by_database }) => {
                let error = [async_messages, response].concat();

                // The client must not rely on results that were rolled back, such as a generated id, so they are retracted. The
                // exception is the server's own error (`by_database`) outside a global transaction (`is_bound`). There the
                // application must get the very messages that it would get without the proxy.
                if by_database && !self.txn.binding.is_bound() {
                    // As on a direct connection, the error replaces a Query's last CommandComplete, and follows an Execute's.
                    if link.batch.is_query()
                        && let Some(complete) = complete
                    {
                        link.reply.bytes.truncate(complete);
                    }
                } else {
                    retract_results(link, &error);
                }
                link.reply.bytes.extend(error);
                if lost {
                    return Err(End::Done);
                }

                // Send the Close messages that `retract_results` has queued.
                link.run_internal().await?;
            }
        }
        self.ready(Some(IDLE)).await
    }

    /// Sends the Sync, with the COMMIT of an internal block before it.
    async fn sync(&mut self) -> Result<(), End> {
        let Self { link, txn, .. } = self;

        // Send the queue with the Sync, and record the results.
        if link.block.is_internal() && !link.skips() {
            link.pipeline.command("COMMIT", ReplyAction::Commits);
        }

        // Within a pipeline, PostgreSQL 18 commits at a Sync that follows an Execute, but not at one that follows a Query. The proxy
        // has turned the client's Query into an Execute, so an empty Query puts the server into the state that the client expects.
        if link.batch.ends_in_query() && !link.skips() {
            link.pipeline.query_nothing();
        }
        link.pipeline.sync();
        link.recovery.sync_sent();
        let mut ran = txn.run_pipeline(link).await?;
        let mut status = ran.ready;

        // After an error the rows are not recorded, and `observe` notes only the session's settings and prepared statements.
        if link.skips() {
            link.observe(&mut ran);
        } else {
            record_results(link, txn, ran).await?;
        }

        // A write whose table was mispredicted is queued again. Outside an explicit block, `on_sync` has done that before the Sync.
        let is_after_sync = true;
        if link.block.is_explicit() && self.retry_if_mispredicted(is_after_sync).await? {
            return Box::pin(self.on_sync()).await;
        }
        let link = &mut self.link;

        // Clean up after a failure. If `replay` queues the batch again, the client gets none of this attempt's replies.
        if link.recovery.is_poisoned() {
            link.pipeline.sync();
            status = link.run_internal().await?.ready;
        }
        if link.block.is_internal() && status.is_some_and(|status| status != IDLE) {
            // A failed multi-statement query leaves no transaction open.
            status = link.query_with_sync("ROLLBACK").await?.ready;
        }
        if link.skips() && status == Some(IDLE) && self.replay(status).await? {
            self.link.reply.take();
            return Ok(());
        }
        self.ready(status).await
    }

    /// Ends the batch, and sends the client its replies and ReadyForQuery.
    async fn ready(&mut self, status: Option<u8>) -> Result<(), End> {
        let Self { link, txn, .. } = self;
        if status == Some(IDLE) && !link.skips() {
            // `write_log` tells the coordinator which failed writes the application has repeated and committed. A write that
            // changes no row has no phase one, so its commit is recorded here, without a branch.
            txn.binding.write_log.note_commit(None);
        }
        txn.binding.write_log.statement_ended();
        if link.skips() {
            // The failure may have reverted a setting such as `search_path`, on which the session's table names depend.
            txn.targets.failed();
        }
        link.synchronized(status);
        txn.synchronized(link);
        // Once the client has this reply, another connection of its pool may use what its DDL has created.
        txn.targets.refresh_catalog(&link.resource).await;
        txn.targets.announce_ddl(&link.resource, link.server.id).await;
        build::ready(&mut link.reply.bytes, link.block.status());
        link.flush_reply().await
    }

    /// Queues a failed autocommit batch again. Returns false if it is not to be retried.
    ///
    /// A *late write* has got its xid from an inherited trace, and that global transaction has committed meanwhile. It runs again
    /// at once, as a local write. After a lock conflict, the batch runs again when the key is free.
    async fn replay(&mut self, status: Option<u8>) -> Result<bool, End> {
        let Self { link, txn, .. } = self;

        // Take the batch's saved messages. A conflict has the keys to wait for, and the time from which that wait counts.
        let messages;
        let mut conflict = None;
        if txn.binding.has_refused_late_write().await {
            messages = link.replay.batch_refused();
        } else {
            messages = link.replay.batch_failed();
            conflict = txn.binding.retry.due(link.lock_wait());
            if conflict.is_none() {
                return Ok(false);
            }
        }
        let Some(messages) = messages else { return Ok(false) };

        // Give up the failed attempt's places in the lock queues, and wait for the conflicting keys.
        txn.reservations.release();
        link.pipeline.synchronized();
        if let Some((locks, begun)) = conflict {
            let xid = txn.binding.xid();
            // The wait may take the session's whole lock timeout, counted from `begun`.
            let whole_timeout = |timeout| timeout;
            match Box::pin(await_keys(link, txn, xid, locks, begun, whole_timeout, Place::Idle)).await {
                Ok(_) => {}
                Err(Stop::Skipped | Stop::Refused(_) | Stop::Server(_)) => return Ok(false),
                Err(Stop::End(end)) => return Err(end),
            }
        }
        link.replay.repeat(messages);
        txn.binding.write_log.retrying();
        link.synchronized(status);
        txn.synchronized(link);
        Ok(true)
    }
}

/// Drops the results from the reply, because the commit has failed with `error` and the client must not rely on them. The
/// messages before the first result stay, because clients remember a ParseComplete.
fn retract_results(link: &mut Link, error: &[u8]) {
    // These tags are ParseComplete, BindComplete, CloseComplete, the three descriptions, and asynchronous messages.
    let before_first_result = messages(&link.reply.bytes)
        .take_while(|(tag, _)| !link.batch.is_query() && b"123tTnNSA".contains(tag));
    let kept_bytes = before_first_result.map(|(_, frame)| frame.len()).sum();
    let count_parse_completes = |bytes: &[u8]| messages(bytes).filter(|(tag, _)| *tag == b'1').count();
    let dropped_parses = count_parse_completes(&link.reply.bytes.split_off(kept_bytes));

    // The client does not learn that the statements of the dropped ParseCompletes were prepared, and will prepare them again. So
    // close them. `take_parsed_late` lists the statements that were parsed after an Execute, the latest first. The very latest
    // may have been sent with the commit. Their ParseCompletes are part of `error`, so those statements stay.
    let unconfirmed =
        link.statements.take_parsed_late().skip(count_parse_completes(error)).take(dropped_parses);
    for name in unconfirmed.filter(|name| !name.is_empty()) {
        // Several of the client's names may share one statement on the server. With the last of them, that statement is closed.
        let shared = link.statements.remove_handle(name.as_bytes());
        link.pipeline.close(b'S', shared.as_deref().unwrap_or(&name));
        link.statements.remove(name.as_bytes());
    }
}

/// Rolls the local transaction back, because its global transaction is rolling back. The session calls this while it waits for
/// the client's next message.
pub(crate) async fn abort_for_global_rollback(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    let Some(error) = txn.binding.acknowledge_rollback() else { return Ok(()) };
    // Outside a block, the open transaction is an implicit one. On PostgreSQL 18 that can outlast a Query. The client has then
    // had its ReadyForQuery, so an error cannot be sent now.
    let is_between_batches = link.batch.ends_in_query();
    abandon(link, txn).await?;
    if link.block.is_explicit() {
        // The client expects a failed block, as after any error, and will end it. So begin an empty block, and make it fail.
        link.query_with_sync("BEGIN").await?;
        link.pipeline.poison();
        link.pipeline.sync();
        let status = link.run_internal().await?.ready;
        link.block.aborted(status, error);
    } else if is_between_batches {
        // The client gets the error with its next message. That includes a Sync, which would otherwise look like a commit.
        let even_for_lone_sync = true;
        link.recovery.deferred(error::response(&error), even_for_lone_sync);
    } else {
        // The client's coming Sync must not look like a success.
        link.fail(&error::response(&error));
    }
    Ok(())
}
