//! Claims: statements that take jobs from a queue with SKIP LOCKED, in their own text or in a routine.
//!
//! Without Atone, a job that an open transaction has written is invisible or locked, so a claim skips it. An undecided branch has
//! committed locally, so its job looks free, although it may still be undone. The service account therefore locks the queue's
//! undecided rows while the claim runs, and the database skips them itself. Those locks of the service account are a *hold*.
//!
//! Another branch may commit locally after the hold's rows were chosen, so the rows that the claim has written are checked before
//! the client gets its reply. If one is undecided, the claim is rolled back, which frees its row locks, and runs again.
//!
//! For each run the session calls `begin_run`, runs the statement, and calls `end_hold` and `check`. An `Execution` is the
//! statement with its parameters. It `is_simple` if it came in a simple Query, and otherwise has a portal of the client.
//!
//! `send` runs the messages that are queued for the server. Once one has failed, `link.skips()` is true, and `link.proceed()`
//! returns an error.

use crate::{
    commit::{Evidence, commit_error_response, search_tables},
    link::{End, Link, Rewind, Stop},
    reserve::{renew_snapshot, table_named},
    round_trip::{check_counters, send},
    statement::{Execution, Statement},
    transaction::{Branch, Budget, RunVerdict, Transaction},
};
use atone_protocol::undecided::MAX_LISTED_KEYS;
use atone_protocol::{
    LockKey, Refusal, TxStatus, Xid,
    undecided::{Scope, UndecidedBranch},
};
use atone_proxy_branch::locks_of;
use atone_proxy_branch::locks_since;
use atone_proxy_branch::{AfterImages, CommitError, resource::Resource};
use atone_proxy_config::Mode;
use atone_proxy_database::{Entry, Hold, Tables};
use atone_proxy_isolation::{lock_check::LockRequest, locks::Locks};
use atone_sql::postgres::{Class, Counted};
use atone_sql::table::Datum;
use std::{sync::Arc, time::Duration};

const SAVEPOINT: &str = "atone claim";

/// The most rows of a table that are locked before a run.
const MAX_HELD_ROWS: usize = MAX_LISTED_KEYS;

/// Rows that are being undone are not locked, because the locks of many workers could starve the undo. Instead the claim waits
/// for the undo, by polling at most `UNDO_POLLS` times, `UNDO_POLL` apart. At REPEATABLE READ, it would get a serialization error
/// for a row that is undone after its snapshot.
const UNDO_POLLS: usize = 20;

const UNDO_POLL: Duration = Duration::from_millis(10);

/// The runs of one claim.
pub(crate) struct Claim {
    /// The tables that it reads with SKIP LOCKED.
    tables: Vec<Arc<Entry>>,
    /// How a run is taken back: by a savepoint, or by rolling back its implicit transaction. With `None`, `check` never repeats
    /// the claim. That is so for a `SELECT … FOR UPDATE`, which the check of its locked rows repeats.
    rewind: Option<Rewind>,
    /// The undecided rows that the service account has locked for the current run.
    pub hold: Option<Hold>,
    before: Checkpoint,
}

/// The session's state before the current run.
#[derive(Default)]
struct Checkpoint {
    /// The length of the reply.
    reply_length: usize,
    /// The offset of the last CommandComplete in it.
    reply_complete: Option<usize>,
    /// How often a reply has been sent before its end.
    reply_overflows: u64,
    /// The number of changes in the branch, if there is one.
    changes: Option<usize>,
}

/// The tables that a statement reads with SKIP LOCKED, in its own text or in the routines that it calls. The names are not
/// resolved.
pub(crate) fn claimed_tables(link: &Link, statement: &Statement) -> Vec<String> {
    let mut names = match statement.class() {
        // The hold takes shared row locks. A read FOR SHARE does not conflict with those, so it would skip nothing.
        Class::Locking(Some(locking)) if !locking.exclusive => return Vec::new(),
        // `Counted::Plain` includes writes within WITH, and reads that call a function which may write.
        Class::Write(_) | Class::Locking(_) | Class::Counted(Counted::Plain) => {
            statement.plan.skipped_tables().to_vec()
        }
        _ => return Vec::new(),
    };
    names.extend_from_slice(&link.effects_of(statement).reached.claimed_tables);
    names
}

impl Claim {
    /// Prepares the runs of a claim. `None` if the statement is no claim.
    pub(crate) async fn of(
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<Option<Self>, Stop> {
        let statement = &execution.statement;

        // Nothing is held for a statement that an earlier error keeps from running, or in a session whose writes are neither
        // captured nor checked. In the mode XA, prepared branches keep their own row locks. A replica has no global locks.
        if !link.can_run()
            || !txn.captures(link)
            || link.resource.backend.mode() == Mode::Xa
            || link.resource.backend.is_read_only()
        {
            return Ok(None);
        }
        // A second run needs the statement that the portal was bound to.
        let is_current = execution.is_simple() || link.statements.is_current(&execution.bind, statement);
        let repeats = is_current && !matches!(statement.class(), Class::Locking(_));
        let rewind = txn.rewind(link, statement, SAVEPOINT).ok().filter(|_| repeats);
        let mut tables = Vec::new();
        for name in claimed_tables(link, statement) {
            tables.extend(Box::pin(table_named(link, txn, &name)).await?);
        }
        Ok((!tables.is_empty()).then(|| Self { tables, rewind, hold: None, before: Checkpoint::default() }))
    }

    /// Locks the undecided rows of the claim's tables. `xid` is the session's global transaction, whose own rows are left out.
    async fn hold_undecided(&self, resource: &Resource, xid: Option<Xid>) -> Option<Hold> {
        let scope = || Scope::Tables(self.tables.iter().map(|entry| entry.name.clone()).collect());
        // The hold is only an optimization, so this function ignores all errors. Without a hold, the check after the run finds
        // the undecided rows.
        let mut branches = resource.undecided.list_to_skip(xid, scope(), MAX_HELD_ROWS as u32).await.ok()?;

        // Wait briefly for the branches that are being undone.
        let undoing: Vec<_> = branches
            .iter()
            .filter(|branch| branch.status == TxStatus::RollingBack)
            .map(|branch| branch.id)
            .collect();
        for _ in 0..UNDO_POLLS {
            if !branches.iter().any(|branch| undoing.contains(&branch.id)) {
                break;
            }
            tokio::time::sleep(UNDO_POLL).await;
            branches = resource.undecided.list_to_skip(xid, scope(), MAX_HELD_ROWS as u32).await.ok()?;
        }
        branches.retain(|branch| !branch.keys.is_empty() && !undoing.contains(&branch.id));

        // Take the rows' keys from the lock keys, or else from the undo records, and lock the rows.
        let mut hold = None;
        for entry in &self.tables {
            let mut keys = match locked_keys(entry, &branches) {
                Some(keys) => keys,
                None => {
                    let images = resource.undecided.images(&branches).await;
                    images.iter().filter_map(|images| images.present_keys(entry)).flatten().collect()
                }
            };
            keys.truncate(MAX_HELD_ROWS);
            if !keys.is_empty() {
                if hold.is_none() {
                    hold = Hold::begin(&resource.backend).await.ok();
                }

                // Shared locks let the holds of several workers have the same row. The result says whether all rows were locked,
                // which does not matter here.
                hold.as_mut()?.share(entry, &keys).await;
            }
        }
        hold
    }

    /// Prepares a run, for which the undecided rows stay locked.
    pub(crate) async fn begin_run(
        &mut self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<(), Stop> {
        // Queue the Bind and whatever else must precede the Execute, as far as the server has not got it yet.
        if !execution.is_simple() {
            link.open(execution);
        }
        self.hold = self.hold_undecided(&link.resource, txn.binding.xid()).await;

        // A hold has a time limit. `during` releases the rows if the checkpoint takes longer.
        self.before = Hold::during(&mut self.hold, Box::pin(checkpoint(link, txn, self.rewind))).await?;
        Ok(())
    }

    /// Releases the undecided rows.
    pub(crate) async fn end_hold(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.end().await;
        }
    }

    /// Checks a run that has completed. If it has taken an undecided row, it is rolled back, provided that the statement's
    /// `budget` of repetitions allows another run.
    pub(crate) async fn check(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
        budget: &mut Budget,
    ) -> Result<RunVerdict, Stop> {
        let Some(rewind) = self.rewind.filter(|_| !link.skips()) else { return Ok(RunVerdict::Passed) };
        let before = &self.before;

        // A reply of which the client has got a part cannot be taken back.
        let is_unsent = link.reply.overflows == before.reply_overflows;
        let conflict = self.conflict(link, txn, before.changes.unwrap_or(0)).await;
        // If the search has failed, the client gets that error in place of the run's reply.
        if conflict.is_err() && is_unsent {
            link.reply.bytes.truncate(before.reply_length);
        }

        // The claim passes if it has no conflict. It also passes if it cannot run again, and its commit then waits for the row.
        let repeats = conflict?.is_some_and(|key| is_unsent && budget.spend_on_held_rows([key]).is_ok());
        if !repeats {
            rewind.release(&mut link.pipeline);
            return Ok(RunVerdict::Passed);
        }

        self.take_run_back(link, txn, execution, rewind).await?;
        Ok(RunVerdict::RunAgain)
    }

    /// Forgets the run's reply and changes, and rolls it back.
    async fn take_run_back(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
        rewind: Rewind,
    ) -> Result<(), Stop> {
        let before = &self.before;
        link.reply.bytes.truncate(before.reply_length);
        link.reply.complete = before.reply_complete;
        txn.writes.row_locks_freed();
        match (&mut txn.writes.branch, before.changes) {
            (Some(branch), Some(changes)) => branch.truncate(changes),
            // There was no branch before the run.
            (branch, _) => *branch = None,
        }

        // The *row counters* are the server's counts of changed rows, and a *baseline* is an earlier reading of them. The
        // baseline that was read within this transaction is dropped with the run.
        txn.writes.counters.forget_within();
        txn.take_back(link, rewind).await?;
        rewind.release(&mut link.pipeline);
        send(link, txn).await?;
        link.proceed()?;

        // The portal has run, so it is bound again. `None` records that its run was taken back.
        if !execution.is_simple() {
            link.rebind(&execution.bind);
            link.portals.captured(&execution.bind.portal, None);
        }
        Ok(())
    }

    /// Finds a row of the claim's tables that this run has written, and on which another global transaction has a global lock.
    /// `first` is the index of the run's first change in the branch.
    async fn conflict(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        first: usize,
    ) -> Result<Option<LockKey>, Stop> {
        let is_claimed = |table: &str| self.tables.iter().any(|entry| entry.name == table);
        let Some(branch) = &txn.writes.branch else { return Ok(None) };
        let mut locks = locks_since(branch, first);

        // No statement has returned the rows that a routine has written. Their tables are `uncaptured`, or `unexplained` if a
        // cascade may account for the changes. A search collects those rows in a scratch branch, so that the real one stays as it
        // is for the commit.
        let mut scratch = Branch::new(branch.id);
        scratch.specific.written.clone_from(&branch.specific.written);
        let with_unknown_rows = branch.specific.uncaptured.iter().chain(branch.specific.unexplained.keys());
        scratch.specific.uncaptured.extend(with_unknown_rows.filter(|table| is_claimed(table)).cloned());
        if let Some(found) = search_if_held(link, txn, scratch).await? {
            locks.extend(&found);
        }

        let exclusive = locks.exclusive.into_iter().filter(|key| is_claimed(key.table())).collect();
        let wanted = LockRequest { locks: Locks { exclusive, ..Locks::default() }, ..LockRequest::default() };
        Ok(first_held(link, txn, wanted).await)
    }
}

/// The lock keys of the rows that the transaction has written in the uncaptured tables of `scratch`. `None` if those tables have
/// no global lock, or cannot be searched. Their rows are then left to the check at the commit.
async fn search_if_held(
    link: &mut Link,
    txn: &Transaction,
    mut scratch: Branch,
) -> Result<Option<Locks>, Stop> {
    // The search would change the client encoding to UTF-8 for the rest of the transaction.
    if !link.settings.reports_utf8() {
        return Ok(None);
    }
    let tables = LockRequest::tables(Tables::only(scratch.specific.uncaptured.clone()));
    if first_held(link, txn, tables).await.is_none() {
        return Ok(None);
    }
    let mut after = AfterImages::default();
    // The empty `Evidence` has no row counts that could confirm a guess at the rows, so the search scans the tables.
    match search_tables(link, &mut scratch, &mut after, Evidence::default(), txn.binding.is_bound()).await {
        Ok(()) => Ok(Some(locks_of(&scratch, Some(&after)))),
        Err(CommitError::Lost) => Err(End::Done.into()),
        // A query has failed on the server, and has aborted the client's transaction.
        Err(error @ (CommitError::Database(_) | CommitError::Unsupported(..))) => {
            Err(Stop::Server(commit_error_response(link, txn.binding.xid(), error).into()))
        }
        Err(_) => Ok(None),
    }
}

/// Sets the point to which a run can be taken back. The client's earlier messages are answered first, so that their replies outlast it.
async fn checkpoint(
    link: &mut Link,
    txn: &mut Transaction,
    rewind: Option<Rewind>,
) -> Result<Checkpoint, Stop> {
    // The snapshot must be younger than the hold, and a Parse may have taken it long before. Before the first statement of its
    // block, the transaction can begin anew unnoticed.
    if txn.is_at_start(link) {
        renew_snapshot(link, txn).await?;
        link.proceed()?;
    }

    // Run the queue, and compare the row counters with what earlier statements have returned. Then set the point.
    if let Some(rewind) = rewind {
        check_counters(link, txn).await?;
        link.proceed()?;
        rewind.mark(&mut link.pipeline);
    }
    Ok(Checkpoint {
        reply_length: link.reply.bytes.len(),
        reply_complete: link.reply.complete,
        reply_overflows: link.reply.overflows,
        changes: txn.writes.branch.as_ref().map(|branch| branch.changes.len()),
    })
}

/// The key values of the rows that these branches have locked in a table. `None` if the lock keys do not preserve them.
fn locked_keys(entry: &Entry, branches: &[UndecidedBranch]) -> Option<Vec<Vec<Datum>>> {
    let table = entry.table.as_ref().ok()?;
    let layout = entry.as_postgres().layout.as_ref()?;
    let keys = branches.iter().flat_map(|branch| &branch.keys);
    let rows = keys.filter(|key| key.table() == entry.name && key.index() == table.key.name);
    rows.map(|key| layout.key_values(table, key.value())).collect()
}

/// A key among those wanted that has a global lock. Other failures are left to the commit.
async fn first_held(link: &mut Link, txn: &Transaction, wanted: LockRequest) -> Option<LockKey> {
    let refusal = txn.lock_check(link).await_free(wanted, Duration::ZERO).await.err()?.into_refusal()?;
    if let Refusal::Conflict { key, .. } = *refusal { Some(key) } else { None }
}
