//! The undo of one branch, as one local transaction of the service account.
//!
//! 1. Try to insert the *guard row*, which has the key of the branch's undo record. If that succeeds, the branch has not committed, and
//!    now it never can.
//! 2. Otherwise read the undo record, and verify its signature.
//! 3. Lock the rows, check them for dirty writes, restore them and verify the result. `batched` sends the statements of a small,
//!    simple branch together. `stepwise` does it for all others, and whenever the rows are not as the branch has left them.
//! 4. Mark the record as undone, and commit.
//!
//! The *lasting record* is the table `atone.resolutions`. It keeps an account of each branch whose rows others had changed.
//! `records_resolutions` says whether the database has that table.
//!
//! An `Order` says what to do: a plain undo, or a *remedy* that an operator has chosen for a blocked one. It may have a *digest*
//! of the rows that the operator has previewed. A `Signer` names the branch, and has the key of its record's signature.
//!
//! A *task* is a branch that the leader has given to this proxy to finish. Only a limited number of tasks run at a time, and each
//! of them has a *place*. The others wait in a queue. A slow undo *gives way* to them: it ends without a change, and is tried
//! again later.

use super::{
    batched,
    guard::{self, Probe},
    in_flight::InFlight,
    inspect::{Found, Selection},
    order::Order,
    stepwise::Undo,
};
use crate::stop::Stop;
use atone_protocol::resolutions::{Remedy, Summary};
use atone_protocol::{Inspection, failpoint};
use atone_proxy_database::{Backend, BackendError, Signer, Tx, claimed_size};
use atone_proxy_io::{
    boxed::boxed,
    memory::{Charge, for_images, undo_charge, undo_turn},
};
use atone_undo_log::record::Dropped;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// After this time, an undo looks up the sessions that it waits for. It is half of the lock timeout of service connections.
const LOOK_AFTER: Duration = Duration::from_millis(1500);

/// How long an undo waits for memory. It is below the time after which PostgreSQL ends an idle transaction of the service account.
const MEMORY_WAIT: Duration = Duration::from_secs(10);

/// While other tasks are queued, an undo gives its place up after this time.
const GIVE_WAY_AFTER: Duration = Duration::from_millis(250);

/// The most branches that a transaction may have. It bounds the lookup of its entries in the lasting record.
const MAX_BRANCHES: usize = 10_000;

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Restored {
    /// The branch has no remaining effect, and never will.
    Done,
    /// Like `Done`, but others had changed further columns of the rows, and the undo has kept those changes. The text describes
    /// them.
    DoneBesideWrites(String),
    /// An operator must resolve it. Nothing was changed.
    Blocked(String),
    /// It has waited, and must be tried again for this reason. Nothing was changed.
    Postponed(&'static str),
}

/// What the running undo knows of its queue, and what it reports of its waits.
#[derive(Default)]
pub(crate) struct Turn {
    /// Set if the undo should give way while tasks wait in this queue.
    pub queue: Option<InFlight>,
    /// The sessions that the undo has waited for.
    pub blockers: Vec<u64>,
}

/// How the rows of a branch are restored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    /// With the statements sent together if the branch allows that, and otherwise step by step.
    BatchedIfPossible,
    Stepwise,
}

/// What a transaction has done, short of its commit.
enum Attempted {
    /// Nothing remains to be done but the commit. The summary is that of the branch's entry in the lasting record, if it has one.
    Undone(Option<Summary>),
    /// Batches were tried, and it must start again without them.
    NeedsSteps,
    /// Other undos have the memory that it needs.
    NeedsMemory,
}

/// Undoes the branch. It also returns the identity of the server on which it has run, because the coordinator accepts a result
/// only from the current primary. After an error, the caller must retry later.
pub(crate) async fn restore(
    backend: &Backend,
    signer: Signer<'_>,
    order: &Order,
    Turn { queue, blockers }: &mut Turn,
) -> Result<(Restored, Arc<str>), BackendError> {
    // Only the stepwise undo can apply an operator's remedy, or compare the rows with the digest of a preview.
    let is_plain_undo = order.remedy == Remedy::Undo && order.digest.is_none();
    let mut method = if is_plain_undo { Method::BatchedIfPossible } else { Method::Stepwise };
    loop {
        let mut tx = backend.begin().await?;
        let primary = tx.primary().clone();
        let session = tx.session();

        // Two watchers run beside the undo, and matter only if it is slow. The first notes the sessions that block it. The second
        // ends it if other tasks wait for its place.
        let look_for_blockers = async {
            tokio::time::sleep(LOOK_AFTER).await;
            // The list only explains the delay to operators, so an error leaves it empty.
            let waits = Box::pin(backend.row_lock_waits()).await.unwrap_or_default();
            for (waiter, holder) in waits {
                if waiter == session {
                    blockers.push(holder);
                }
            }
            std::future::pending().await
        };
        let must_give_way = async {
            let Some(queue) = queue.as_ref() else { return std::future::pending().await };
            loop {
                tokio::time::sleep(GIVE_WAY_AFTER).await;
                if queue.has_waiting_tasks() {
                    return;
                }
            }
        };
        let attempted = tokio::select! {
            biased;
            attempted = boxed(|| undo_without_commit(backend, &mut tx, signer, order, method)) => attempted,
            never = look_for_blockers => never,
            () = must_give_way => {
                // The server would go on waiting for its lock, even after the connection is closed.
                Box::pin(backend.abandon(session, &primary)).await?;
                return Ok((Restored::Postponed("the undo was slow, and has given way to others"), primary));
            }
        };

        // End the transaction.
        match attempted {
            Ok(Attempted::NeedsSteps) => {
                tx.rollback().await?;
                method = Method::Stepwise;
            }
            Ok(Attempted::NeedsMemory) => {
                tx.rollback().await?;
                return Ok((Restored::Postponed("other large undos use the memory budget"), primary));
            }
            Ok(Attempted::Undone(summary)) => return Ok((commit(tx, summary).await?, primary)),
            Err(stop) => return Ok((give_up(tx, stop).await?, primary)),
        }
    }
}

/// Steps 1 to 4 of the undo, except for the commit.
async fn undo_without_commit(
    backend: &Backend,
    tx: &mut Tx,
    signer: Signer<'_>,
    order: &Order,
    method: Method,
) -> Result<Attempted, Stop> {
    // Step 1: find out whether the branch has committed.
    let Signer { xid, branch, .. } = signer;
    match guard::place(backend, tx, xid, branch).await? {
        Probe::Committed => {}
        // An earlier attempt has undone it, and its report may have been lost. The new report must have the same summary.
        Probe::Undone if backend.records_resolutions() => {
            let (records, _) = Box::pin(backend.resolutions(Some(xid), MAX_BRANCHES)).await?;
            let own = records.into_iter().find(|record| record.branch == branch);
            return Ok(Attempted::Undone(own.map(|record| record.summary)));
        }
        // `Guarded`: the guard row is in place, so the branch has never committed, and there is nothing to undo.
        Probe::Undone | Probe::Guarded => return Ok(Attempted::Undone(None)),
    }

    // With `KeepCurrent` the operator has chosen to undo nothing, so steps 2 and 3 are left out. `resolution` is the entry for
    // the lasting record, if one is needed.
    let resolution = if order.remedy == Remedy::KeepCurrent {
        Some((order.summary(String::new()), Box::pin(kept_rows(backend, signer, order)).await?))
    } else {
        // Step 2: read the record within the memory budget. Step 1 has found the size of a record that fits into one row. A
        // larger one is stored in several rows, its *parts*, which are still unread. Its size is then taken to be the largest
        // possible, so `undo_turn` lets this undo run alone.
        let size = tx.record_size().unwrap_or(usize::MAX);
        let Ok(_turn) = tokio::time::timeout(MEMORY_WAIT, undo_turn(size)).await else {
            return Ok(Attempted::NeedsMemory);
        };
        let parts = tx.parts(xid, branch).await?;

        // Count the images against the memory budget before they are decoded, by the size that the record's first part claims.
        // `_keys` counts what each row needs besides its images. `_turn`, `_images` and `_keys` each hold a share of that budget
        // until they are dropped.
        let _images =
            undo_charge(parts.first().and_then(|(_, first)| claimed_size(first)).unwrap_or(0)).await;
        let (record, environment) = signer.decode_with_environment(parts).map_err(Stop::Blocked)?;
        let _keys = Charge::forced(for_images(record.rows.len(), 0));

        // Step 3: restore the rows. The environment has the writer's settings that its tables' expressions depend on. A record
        // that has one needs the stepwise undo.
        if !environment.is_empty() {
            tx.adopt(&environment).await?;
        } else if method == Method::BatchedIfPossible
            && let Some(entries) = batched::entries(backend, &record).await
        {
            // The batched undo marks the record itself, so step 4 is left out.
            let is_undone = batched::undo(tx, signer, record, &entries, backend.counters()).await?;
            return Ok(if is_undone { Attempted::Undone(None) } else { Attempted::NeedsSteps });
        }
        Box::pin(Undo { tx, unchecked: BTreeSet::new() }.run(record, &environment, backend, order)).await?
    };

    // Step 4: mark the record, and keep a lasting account of any rows that others have changed.
    tx.mark_undone(xid, branch).await?;
    if let Some((summary, rows)) = &resolution
        && backend.records_resolutions()
    {
        Box::pin(backend.record_resolution(tx, (xid, branch), summary, rows)).await?;
    }
    Ok(Attempted::Undone(resolution.map(|(summary, _)| summary)))
}

/// For the remedy `KeepCurrent`: the branch's rows as the lasting record shows them. It fails if they no longer have the order's
/// digest. They are read without locks, and need not be readable at all, because an operator chooses this when nothing else
/// works.
async fn kept_rows(backend: &Backend, signer: Signer<'_>, order: &Order) -> Result<Inspection, Stop> {
    let mut tx = backend.begin_reading().await?;
    let read = async {
        // Read the record and the current rows. With `Dropped::Refuse`, a recorded column that the table has lost is not skipped.
        let mut found = match Found::read(&mut tx, signer, Dropped::Refuse).await? {
            Ok(found) => found,
            Err(without_rows) => return Ok((String::new(), without_rows)),
        };
        let digest = found.digest(backend);

        // What other transactions have added to a declared counter is no dirty write, so it is added to the images too. The
        // argument `Some(&found.current)` says that this remedy leaves the rows as they are.
        found.rebase(backend);
        Ok((digest, found.shown(&mut tx, Some(&found.current), Selection::ALL).await?))
    };
    let read = read.await;
    tx.rollback().await?;
    let (digest, rows) = match read {
        Ok(read) => read,
        Err(error) => (String::new(), Inspection { trouble: lasting_cause(error)?, ..Inspection::default() }),
    };
    order.check_digest(|| digest)?;
    Ok(rows)
}

/// Commits the undo. On PostgreSQL, code that a table's owner has deferred to the commit, such as a constraint trigger, can still
/// block it here. `OwnerCode` means that such code cannot be run safely, or has misbehaved. A plain undo has a `summary` only if
/// it has kept others' changes of further columns, and the result then reports those.
async fn commit(tx: Tx, summary: Option<Summary>) -> Result<Restored, BackendError> {
    failpoint::reach("proxy.phase_two_before_commit").await;
    match tx.commit().await {
        Ok(()) => failpoint::reach("proxy.phase_two_after_commit").await,
        Err(error @ BackendError::OwnerCode(..)) => return lasting_cause(error).map(Restored::Blocked),
        Err(error) => return Err(error),
    }
    match summary {
        Some(summary) if summary.remedy == Remedy::Undo => {
            Ok(Restored::DoneBesideWrites(summary.direct_writes))
        }
        Some(_) | None => Ok(Restored::Done),
    }
}

/// Rolls the undo back. It is blocked if a retry cannot help, and otherwise ends with the error.
async fn give_up(tx: Tx, stop: Stop) -> Result<Restored, BackendError> {
    match stop {
        Stop::Blocked(why) => {
            tx.rollback().await?;
            Ok(Restored::Blocked(why))
        }
        Stop::Failed(error) => {
            // A broken connection is rolled back by the server.
            let _ = tx.rollback().await;
            lasting_cause(error).map(Restored::Blocked)
        }
    }
}

/// Describes an error that a retry cannot help, so that it blocks the undo. Any other error is returned as it is.
fn lasting_cause(error: BackendError) -> Result<String, BackendError> {
    match error.refusal() {
        Some(why) => Ok(format!("the database refuses the undo: {why}")),
        None if matches!(error, BackendError::OwnerCode(..)) => Ok(error.to_string()),
        None => Err(error),
    }
}
