//! The client's BEGIN, COMMIT, ROLLBACK and savepoints, and what they mean for the write set.
//!
//! A *block* is a transaction between BEGIN and COMMIT. The proxy opens an *internal* one where the client has none. The *write
//! set* is the record of what the local transaction has written.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). Their first reading in a
//! transaction is the *baseline*, and a later reading shows what has been written since.
//!
//! Messages for the server are queued in `link.pipeline`, and `send` runs the queue. `send_last` may add the client's Sync, to
//! save a round trip. `send_statements` runs it only if it executes a statement. After an error the client's messages are skipped
//! until its Sync. `link.skips()` is then true, and `link.proceed()?` stops.
//!
//! An *open branch* is a local transaction that has written under an xid or is about to, so that a global commit waits for it.
//! `complete` ends that wait, and `roll_back` reports that its writes are lost.
//!
//! `frame` is always the Execute message of the client's statement, and `chain` says that it has `AND CHAIN`.

use crate::{
    commit::{Committed, FailedCommit, commit_action, commit_writes, fire_deferred, queue_proof},
    error,
    link::{End, Expected, Link, ReplyAction, Stop},
    round_trip::{
        check_before, check_counters, count_what_is_deferred, expects_counts, query_after_queue,
        queue_counts, send, send_last, send_statements,
    },
    transaction::{Branch, Transaction},
};

/// Queues the client's BEGIN, whose Execute message is `frame`.
pub(crate) fn begin_block(link: &mut Link, frame: &[u8]) -> Result<(), Stop> {
    // A BEGIN that is the first statement of an implicit transaction replaces that transaction by the block.
    if link.batch.is_first() {
        link.batch.implicit_ended();
    }
    // In an internal block the server would warn that a transaction is in progress.
    let action = if link.block.is_internal() { ReplyAction::PassWithoutNotices } else { ReplyAction::Pass };
    link.pipeline.pass_with(frame, Expected::Execute, action);
    link.block.begun_by_client();
    Ok(())
}

/// Runs a COMMIT, whose Execute message is `frame`.
pub(crate) async fn run_commit(
    link: &mut Link,
    txn: &mut Transaction,
    frame: &[u8],
    chain: bool,
) -> Result<(), Stop> {
    // The COMMIT of a transaction that the proxy has aborted gets the reason as its error.
    if let Some(why) = link.block.abort_acknowledged() {
        send(link, txn).await?;
        if !link.skips() {
            link.fail(&error::response(&why));
        }
        return end_refused(link, txn).await;
    }

    complete_write_set(link, txn).await?;

    // Commit, through phase one or the lock check if the transaction has written.
    if !link.skips() {
        txn.add_large_objects_to_branch();

        // A message that the transaction has published counts as a change too.
        let has_changes = txn.binding.open_branch.has_published
            || txn.writes.branch.as_ref().is_some_and(Branch::has_writes);

        // The server turns the `COMMIT` of a failed block into a rollback, without an error. Record that these writes are lost.
        if has_changes && link.block.has_failed() {
            txn.binding.write_log.commit_became_rollback();
        }
        match txn.writes.branch.take().filter(|branch| !branch.is_empty() && !link.block.has_failed()) {
            Some(branch) => return commit_written(link, txn, branch, frame, chain).await,
            None => commit_unwritten(link, txn, frame, chain).await?,
        }
    }
    // After an earlier error the COMMIT was skipped. If that error was the proxy's refusal of this commit, as after the check of
    // the row counters, the transaction must still end.
    if link.recovery.commit_skipped() { end_refused(link, txn).await } else { Ok(()) }
}

/// Makes all writes known before a COMMIT: fires the deferred triggers, and compares the row counters with the captured rows.
async fn complete_write_set(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    // The baseline may have been dropped, as by a `ROLLBACK TO`. Take a new one if deferred triggers may still write.
    count_what_is_deferred(link, txn).await;

    // A transaction that should only have read gets the *proof* instead, a query that fails if it has written and that goes out
    // with the `COMMIT`.
    if queue_proof(link, txn) {
        return Ok(());
    }

    // The proxy's knowledge of whether the database has deferred triggers may be a second old. A transaction whose row counters
    // are compared does not rely on that, and always fires them.
    let even_if_catalog_shows_none = true;
    fire_deferred(link, txn, even_if_catalog_shows_none).await;

    // If there is nothing to compare, `check_before` leaves the Parse and Bind of the `COMMIT` queued, which saves a round trip.
    // They then go out with its Execute. An XA branch runs `PREPARE TRANSACTION` in place of that Execute. So for a transaction
    // that may become one, `check_counters` sends them now.
    let may_become_xa_branch = !txn.checks_local_writes(link) && link.resource.backend.mode().may_prepare();
    if may_become_xa_branch { check_counters(link, txn).await } else { check_before(link, txn).await }
}

/// Relays the COMMIT of a transaction that has written nothing, or has failed. The server's COMMIT or ROLLBACK tag is passed on.
async fn commit_unwritten(
    link: &mut Link,
    txn: &mut Transaction,
    frame: &[u8],
    chain: bool,
) -> Result<(), Stop> {
    link.pipeline.pass_with(frame, Expected::Execute, commit_action(link));
    send(link, txn).await?;
    txn.writes.counters.forget();

    // `named` has the keys of the local writes that may not use RETURNING, as under column grants. They are kept for the lock
    // check of a commit, and there is none here.
    txn.writes.named = Default::default();
    if !link.skips() {
        if link.block.has_failed() {
            txn.binding.open_branch.roll_back(&mut link.client);
        } else {
            // `None` says that the transaction has committed without a branch.
            txn.binding.write_log.note_commit(None);
            txn.binding.open_branch.complete();
        }
        link.block.ended(chain);
        link.portals.transaction_ended();
    }
    Ok(())
}

/// Commits a transaction with these writes. `chain` says that the COMMIT has AND CHAIN.
async fn commit_written(
    link: &mut Link,
    txn: &mut Transaction,
    branch: Branch,
    frame: &[u8],
    chain: bool,
) -> Result<(), Stop> {
    txn.writes.commit_chains = chain;
    match commit_writes(link, txn, branch, Some(frame)).await? {
        Committed::Yes { reply, prepared_at } => {
            link.reply.bytes.extend(reply);

            // `prepared_at` is an isolation level, and is set if the branch was prepared for XA. `PREPARE TRANSACTION` has no
            // `AND CHAIN`, so the proxy begins the next transaction.
            if let Some(level) = prepared_at.filter(|_| chain) {
                link.query_with_sync(&format!("BEGIN ISOLATION LEVEL {level}")).await?;
            }
            link.block.ended(chain);
            // This commit stands even if later statements of the same batch fail. So if any follow, the client gets its reply at
            // once.
            if link.batch.sync_follows() { Ok(()) } else { Ok(link.flush_reply().await?) }
        }
        Committed::No(FailedCommit { response, lost, .. }) => {
            link.fail(&response);

            // If the database connection is `lost`, the session ends.
            if lost { Err(End::Done.into()) } else { end_refused(link, txn).await }
        }
    }
}

/// A refused COMMIT ends the local transaction, as a failed one does.
async fn end_refused(link: &mut Link, txn: &mut Transaction) -> Result<(), Stop> {
    // `None` says that the client's Sync must still be sent to the server.
    link.batch.sync_answered(None);
    link.roll_back_failed().await?;
    link.block.ended(false);
    link.portals.transaction_ended();
    txn.writes.discard();
    Err(Stop::Skipped)
}

/// Runs a `ROLLBACK`, and drops the write set.
pub(crate) async fn run_rollback(
    link: &mut Link,
    txn: &mut Transaction,
    frame: &[u8],
    chain: bool,
) -> Result<(), Stop> {
    send_statements(link, txn).await?;
    if has_only_read(link, txn).await? {
        txn.binding.open_branch.complete();
    }
    link.proceed()?;
    txn.discard(link);

    // Forget the meanings of table names that held only under this transaction's settings.
    txn.targets.reverted();
    link.pipeline.pass(frame, Expected::Execute);

    // If the proxy had aborted the block, the client need not get the reason, because it rolls back anyway.
    link.block.abort_acknowledged();
    link.block.ended(chain);
    Ok(send_last(link, txn).await?)
}

/// Whether an open branch has written nothing after all. Its rollback must then not fail a global commit that waits for it.
///
/// A branch is also opened by a statement that only might write, such as a function call. The server gives a transaction an id at
/// its first write, so one without an id has only read.
async fn has_only_read(link: &mut Link, txn: &mut Transaction) -> Result<bool, End> {
    const UNWRITTEN: &str = "SELECT 1 WHERE pg_catalog.txid_current_if_assigned() IS NULL";
    let open = &txn.binding.open_branch;
    let has_rows = txn.writes.branch.as_ref().is_some_and(Branch::has_writes);

    // The server is asked only if the branch counts as written, has no captured write, and can still run a query. The query's
    // rows are for the proxy alone, and arrive in `held`.
    if !open.has_written || has_rows || !link.can_run() {
        return Ok(false);
    }
    let held = query_after_queue(link, txn, UNWRITTEN, ReplyAction::KeepWithHeld).await?;
    Ok(held.query_results.first().is_some_and(|rows| !rows.is_empty()))
}

/// Runs `SAVEPOINT` or `RELEASE`, and then calls `follows`, which does the same in the branch. The row counters must be read now,
/// to separate earlier changes from later ones.
pub(crate) async fn run_savepoint(
    link: &mut Link,
    txn: &mut Transaction,
    frame: &[u8],
    follows: impl FnOnce(&mut Branch),
) -> Result<(), Stop> {
    if txn.checks_local_writes(link) && expects_counts(link, txn) {
        // The comparison does not refuse local writes. So the statement need not wait for it, and both take one round trip.
        queue_counts(link, txn);
        link.pipeline.pass(frame, Expected::Execute);
        send_last(link, txn).await?;
    } else {
        // In a global transaction the comparison may fail, and the savepoint must then not be set.
        check_before(link, txn).await?;
        link.proceed()?;
        link.pipeline.pass(frame, Expected::Execute);
    }
    link.proceed()?;
    if let Some(branch) = &mut txn.writes.branch {
        follows(branch);
    }
    Ok(())
}

/// Runs a `SAVEPOINT` whose name the proxy cannot parse. The proxy then cannot tell which of the rows so far a later
/// `ROLLBACK TO` undoes. So their tables count as `uncaptured`, and are checked whole.
pub(crate) async fn run_unnamed_savepoint(
    link: &mut Link,
    txn: &mut Transaction,
    frame: &[u8],
) -> Result<(), Stop> {
    run_savepoint(link, txn, frame, |_| {}).await?;
    send(link, txn).await?;
    if let Some(branch) = &mut txn.writes.branch {
        branch.specific.uncaptured.extend(branch.tables.iter().map(|entry| entry.name.clone()));
    }
    Ok(())
}

/// Runs `ROLLBACK TO SAVEPOINT`, and drops the changes since that savepoint from the write set.
pub(crate) async fn roll_back_to(
    link: &mut Link,
    txn: &mut Transaction,
    frame: &[u8],
    name: &str,
) -> Result<(), Stop> {
    link.pipeline.pass(frame, Expected::Execute);
    send_last(link, txn).await?;
    link.proceed()?;
    link.block.recovered();

    // The rollback also reverts settings and frees locks, so the cached meanings of table names and the baseline no longer hold.
    txn.targets.expire();
    txn.writes.row_locks_freed();
    txn.writes.counters.forget_within();
    if let Some(branch) = &mut txn.writes.branch {
        branch.rollback_to(name);
    }
    Ok(())
}
