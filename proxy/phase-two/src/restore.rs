//! The undo of one branch. One local transaction locks its rows, checks them for dirty writes, restores them,
//! verifies the result and marks the record undone.

use super::triggers::{self, Difference};
use super::{
    batched,
    copies::Copies,
    guard::{self, Probe},
    in_flight::InFlight,
    inspect::{Found, Selection},
    remedy,
    rows::{adapt_table, rows_of},
};
use crate::stop::Stop;
use atone_protocol::resolutions::{Operator, Remedy, Summary};
use atone_protocol::{Inspection, failpoint};
use atone_proxy_database::{Backend, BackendError, Entry, Tx};
use atone_proxy_database::{Signer, claimed_size};
use atone_proxy_io::{
    boxed::boxed,
    memory::{Charge, for_images, undo_charge, undo_turn},
};
use atone_sql::table::{Row, Table};
use atone_undo_log::{
    record::{Dropped, Environment, UndoRecord},
    reverse::{Verdict, dirty_rows, force, reverse},
};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

/// After a lock wait this long, the table definitions may have changed.
const RECHECK_AFTER: Duration = Duration::from_millis(50);

/// Half of the lock timeout of service connections.
const LOOK_AFTER: Duration = Duration::from_millis(1500);

/// Below the time after which PostgreSQL ends an idle transaction of the service account.
const MEMORY_WAIT: Duration = Duration::from_secs(10);

/// While other tasks are queued, an undo gives its place up after this time.
const GIVE_WAY_AFTER: Duration = Duration::from_millis(250);

/// The most branches that a transaction may have.
const MAX_BRANCHES: usize = 10_000;

const CHANGED_SINCE_PREVIEW: &str = "its rows have changed since the preview";

/// How a branch is to be finished.
#[derive(Debug, Clone)]
pub(crate) struct Order {
    pub remedy: Remedy,
    /// That of the rows which an operator has seen, if the order holds only for those.
    pub digest: Option<String>,
    pub operator: Operator,
}

impl From<Remedy> for Order {
    fn from(remedy: Remedy) -> Self {
        Self { remedy, digest: None, operator: Operator::default() }
    }
}

impl Order {
    fn check_digest(&self, found: impl FnOnce() -> String) -> Result<(), Stop> {
        match &self.digest {
            Some(previewed) if *previewed != found() => Err(Stop::Blocked(CHANGED_SINCE_PREVIEW.to_owned())),
            Some(_) | None => Ok(()),
        }
    }

    fn summary(&self, direct_writes: String) -> Summary {
        Summary { remedy: self.remedy, operator: self.operator.clone(), direct_writes }
    }
}

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Restored {
    /// The branch has no remaining effect, and never will.
    Done,
    /// The same after a normal undo that has kept these direct changes of other columns.
    DoneBesideWrites(String),
    /// An operator must resolve it. Nothing was changed.
    Blocked(String),
    /// It has waited, and must be tried again for this reason. Nothing was changed.
    Postponed(&'static str),
}

/// The running undo's view of its queue.
#[derive(Default)]
pub(crate) struct Turn {
    /// Set if the undo should give way while tasks wait in this queue.
    pub queue: Option<InFlight>,
    /// The sessions that the undo has waited for.
    pub blockers: Vec<u64>,
}

/// What a transaction has done, short of its commit.
enum Attempted {
    /// The summary is that of its entry in the lasting record, if it has one.
    Undone(Option<Summary>),
    /// Batches were tried, and it must start again without them.
    NeedsSteps,
    /// Other undos have the memory that it needs.
    NeedsMemory,
}

/// Undoes the branch, and returns the primary's identity. After an error, retry later.
pub(crate) async fn restore(
    backend: &Backend,
    signer: Signer<'_>,
    order: &Order,
    Turn { queue, blockers }: &mut Turn,
) -> Result<(Restored, Arc<str>), BackendError> {
    let mut may_batch = order.remedy == Remedy::Undo && order.digest.is_none();
    loop {
        let mut tx = backend.begin().await?;
        let (primary, session) = (tx.primary().clone(), tx.session());
        let look_for_blockers = async {
            tokio::time::sleep(LOOK_AFTER).await;
            let waits = Box::pin(backend.row_lock_waits()).await.unwrap_or_default();
            blockers
                .extend(waits.into_iter().filter(|(waiter, _)| *waiter == session).map(|(_, holder)| holder));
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
            attempted = boxed(|| attempt(backend, &mut tx, signer, order, std::mem::take(&mut may_batch))) => attempted,
            never = look_for_blockers => never,
            () = must_give_way => {
                // The server would go on waiting for its lock, even after the connection is closed.
                Box::pin(backend.abandon(session, &primary)).await?;
                return Ok((Restored::Postponed("the undo was slow, and has given way to others"), primary));
            }
        };
        match attempted {
            Ok(Attempted::NeedsSteps) => tx.rollback().await?,
            Ok(Attempted::NeedsMemory) => {
                tx.rollback().await?;
                return Ok((Restored::Postponed("other large undos use the memory budget"), primary));
            }
            Ok(Attempted::Undone(summary)) => return Ok((commit(tx, summary).await?, primary)),
            Err(stop) => return Ok((give_up(tx, stop).await?, primary)),
        }
    }
}

/// Does everything but commit.
async fn attempt(
    backend: &Backend,
    tx: &mut Tx,
    signer: Signer<'_>,
    order: &Order,
    may_batch: bool,
) -> Result<Attempted, Stop> {
    let Signer { xid, branch, .. } = signer;
    match guard::place(backend, tx, xid, branch).await? {
        Probe::Committed => {}
        // The report of an earlier attempt may have been lost.
        Probe::Undone if backend.records_resolutions() => {
            let (records, _) = Box::pin(backend.resolutions(Some(xid), MAX_BRANCHES)).await?;
            let own = records.into_iter().find(|record| record.branch == branch);
            return Ok(Attempted::Undone(own.map(|record| record.summary)));
        }
        Probe::Undone | Probe::Guarded => return Ok(Attempted::Undone(None)),
    }

    let resolution = if order.remedy == Remedy::KeepCurrent {
        Some((order.summary(String::new()), Box::pin(kept_rows(backend, signer, order)).await?))
    } else {
        // The size of a record in several parts is known only once it is read, so its undo runs alone.
        let size = tx.record_size().unwrap_or(usize::MAX);
        let Ok(_turn) = tokio::time::timeout(MEMORY_WAIT, undo_turn(size)).await else {
            return Ok(Attempted::NeedsMemory);
        };
        let parts = tx.parts(xid, branch).await?;
        let _images =
            undo_charge(parts.first().and_then(|(_, first)| claimed_size(first)).unwrap_or(0)).await;
        let (record, environment) = signer.decode_with_environment(parts).map_err(Stop::Blocked)?;
        let _keys = Charge::forced(for_images(record.rows.len(), 0));
        if !environment.is_empty() {
            tx.adopt(&environment).await?;
        } else if may_batch && let Some(entries) = batched::entries(backend, &record).await {
            let is_undone = batched::undo(tx, signer, record, (&entries, backend.counters())).await?;
            return Ok(if is_undone { Attempted::Undone(None) } else { Attempted::NeedsSteps });
        }
        Box::pin(Undo { tx, unchecked: BTreeSet::new() }.run(record, &environment, backend, order)).await?
    };
    tx.mark_undone(xid, branch).await?;
    if let Some((summary, rows)) = resolution.as_ref().filter(|_| backend.records_resolutions()) {
        Box::pin(backend.record_resolution(tx, (xid, branch), summary, rows)).await?;
    }
    Ok(Attempted::Undone(resolution.map(|(summary, _)| summary)))
}

/// The rows of a branch that is not undone. They are read without locks, and need not be readable at all, because an operator
/// chooses this when nothing else works.
async fn kept_rows(backend: &Backend, signer: Signer<'_>, order: &Order) -> Result<Inspection, Stop> {
    let mut tx = backend.begin_reading().await?;
    let read = async {
        let mut found = match Found::read(&mut tx, signer, Dropped::Refuse).await? {
            Ok(found) => found,
            Err(without_rows) => return Ok((String::new(), without_rows)),
        };
        let digest = found.digest(backend);
        found.rebase(backend);
        Ok((digest, found.shown(&mut tx, Some(&found.current), Selection::ALL).await?))
    };
    let read = read.await;
    tx.rollback().await?;
    let (digest, rows) = match read {
        Ok(read) => read,
        Err(error) => (String::new(), Inspection { trouble: lasting_cause(error)?, ..Inspection::default() }),
    };
    order.check_digest(|| digest).map(|()| rows)
}

async fn commit(tx: Tx, summary: Option<Summary>) -> Result<Restored, BackendError> {
    failpoint::reach("proxy.phase_two_before_commit").await;
    match tx.commit().await {
        Ok(()) => failpoint::reach("proxy.phase_two_after_commit").await,
        Err(error @ BackendError::OwnerCode(..)) => return lasting_cause(error).map(Restored::Blocked),
        Err(error) => return Err(error),
    }
    let automatic = summary.filter(|summary| summary.remedy == Remedy::Undo);
    Ok(automatic.map_or(Restored::Done, |summary| Restored::DoneBesideWrites(summary.direct_writes)))
}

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

/// The cause of an error that a retry cannot help. Any other is returned as it is.
fn lasting_cause(error: BackendError) -> Result<String, BackendError> {
    match error.refusal() {
        Some(why) => Ok(format!("the database refuses the undo: {why}")),
        None if matches!(error, BackendError::OwnerCode(..)) => Ok(error.to_string()),
        None => Err(error),
    }
}

/// An undo that runs step by step.
pub(crate) struct Undo<'a> {
    pub(crate) tx: &'a mut Tx,

    /// Indexes of the record's tables for which the server's foreign key checks were off.
    pub(crate) unchecked: BTreeSet<usize>,
}

impl Undo<'_> {
    /// Returns the branch's entry for the lasting record, unless it is a normal undo of rows that nobody else has changed.
    async fn run(
        &mut self,
        mut record: UndoRecord,
        environment: &Environment,
        backend: &Backend,
        order: &Order,
    ) -> Result<Option<(Summary, Inspection)>, Stop> {
        // Lock and read the rows.
        let (forced, dropped) = (order.remedy == Remedy::Restore, remedy::dropped(order.remedy));
        let entries = self.entries(&mut record, dropped).await?;
        let tables: Vec<Table> = entries.iter().filter_map(|e| e.table.as_ref().ok().cloned()).collect();
        if environment.is_empty() {
            self.assume_time_zone(&record, &entries, forced).await?;
        }
        let begun = Instant::now();
        let current = self.current(&record, &entries).await?;
        if begun.elapsed() > RECHECK_AFTER {
            // The row locks now prevent DDL, but the tables may have been altered during the wait.
            let now = self.entries(&mut record, dropped).await?;
            if let Some((entry, _)) = entries.iter().zip(&now).find(|(before, now)| !before.acts_like(now)) {
                return Err(Stop::Failed(BackendError::Timeout(entry.name.clone())));
            }
        }
        let known = || Vec::from_iter(entries.iter().cloned().map(Some));
        order.check_digest(|| remedy::digest(backend, &record, &known(), &current))?;
        record.rebase(&current, |at| backend.counters().for_undo(&entries[at])).map_err(Stop::Blocked)?;

        // Plan the steps. Only a branch with direct writes, or an operator's order, needs its images as they were.
        let direct_writes = dirty_rows(&record, &tables, &current);
        let found = (order.remedy != Remedy::Undo || !direct_writes.is_empty()).then(|| Found {
            record: record.clone(),
            current: current.clone(),
            entries: known(),
            trouble: String::new(),
        });
        if found.is_some() {
            remedy::adjust(backend, &mut record, &entries, &current, order.remedy);
        }
        let plan = if forced { force } else { reverse };
        let steps = match plan(&record, &tables, &current) {
            Verdict::Undo(steps) => steps,
            Verdict::Dirty(rows) => return Err(Stop::Blocked(remedy::in_words(&rows))),
            Verdict::Damaged(why) => return Err(Stop::Blocked(why)),
        };
        let mut resolution = None;
        if let Some(found) = found {
            let becomes = Vec::from_iter(record.first_images().into_iter().map(|row| row.cloned()));
            let rows = Box::pin(found.shown(self.tx, Some(&becomes), Selection::ALL)).await?;
            resolution = Some((order.summary(remedy::in_words(&direct_writes)), rows));
        }

        // Take the steps, and verify their result.
        triggers::check(&record, &entries, &steps, backend.rules())?;
        if entries.iter().any(|entry| !entry.triggers.is_empty()) {
            self.tx.announce_undo(record.time_zone.as_deref()).await?;
        }
        let mut expected = Vec::new();
        for (at, entry) in entries.iter().enumerate().filter(|(at, _)| tables[*at].is_keyless()) {
            let copies = Copies::count(self.tx, &record, (at, entry)).await?;
            expected.push((at, copies.map(|copies| copies.after(&record, at, &steps))));
        }
        self.tx.defer_constraints().await?;
        self.take(&record, &entries, &tables, &steps).await?;
        self.tx.check_constraints().await?;
        if !steps.is_empty() {
            self.check_restored(&record, &entries).await?;
            for (at, expected) in expected {
                if Copies::count(self.tx, &record, (at, &entries[at])).await? != expected {
                    let name = &entries[at].name;
                    return Err(Stop::Blocked(format!(
                        "rows of {name} do not match their before images after the undo"
                    )));
                }
            }
            if !forced {
                self.check_computed_values(&record, &entries, environment).await?;
            }
            self.check_references(&record, &entries).await?;
            self.check_deferrable_keys(&record, &entries).await?;
        }
        self.tx.delete_large_objects(&record.large_objects).await?;
        Ok(resolution)
    }

    /// The current entries of the record's tables, adapted to it. On PostgreSQL no trigger may fire.
    async fn entries(&mut self, record: &mut UndoRecord, dropped: Dropped) -> Result<Vec<Arc<Entry>>, Stop> {
        let mut entries = Vec::new();
        for at in 0..record.tables.len() {
            let entry = adapt_table(self.tx, record, at, dropped).await?.map_err(Stop::Blocked)?;
            let name = &entry.name;
            if entry.has_blocking_triggers() {
                return Err(Stop::Blocked(format!(
                    "table {name} has triggers now, which the undo would fire"
                )));
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Every row of the record, locked, in the record's order.
    async fn current(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
    ) -> Result<Vec<Option<Row>>, Stop> {
        let mut current = vec![None; record.rows.len()];
        for (at, entry) in entries.iter().enumerate() {
            rows_of(self.tx, record, (at, entry), &mut current).await?.map_err(Stop::Blocked)?;
        }
        Ok(current)
    }

    /// PostgreSQL checks a deferrable unique constraint by a trigger, so it has not checked those of the tables whose triggers
    /// were suppressed.
    async fn check_deferrable_keys(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
    ) -> Result<(), Stop> {
        for &at in &self.unchecked {
            let images = record.rows.iter().zip(record.first_images());
            let restored = Vec::from_iter(
                images.filter(|(row, _)| row.table as usize == at).filter_map(|(_, first)| first),
            );
            if let Some(constraint) = self.tx.violated_deferrable_key(&entries[at], &restored).await? {
                let table = &entries[at].name;
                return Err(Stop::Blocked(format!(
                    "a restored row of {table} would violate the unique constraint {constraint}"
                )));
            }
        }
        Ok(())
    }

    /// Verifies before the commit that the rows with keys were restored exactly. What a trigger has changed is corrected once.
    async fn check_restored(&mut self, record: &UndoRecord, entries: &[Arc<Entry>]) -> Result<(), Stop> {
        let differences = self.differences(record, entries).await?;
        if differences.is_empty() {
            return Ok(());
        }
        for difference in &differences {
            let correction = difference.correction().ok_or_else(|| Stop::Blocked(difference.reason()))?;
            self.tx.take(difference.entry, &correction, false).await?;
        }
        match self.differences(record, entries).await?.first() {
            Some(difference) => Err(Stop::Blocked(difference.reason())),
            None => Ok(()),
        }
    }

    /// Reads the rows with keys again, and compares them with their before images.
    async fn differences<'r>(
        &mut self,
        record: &'r UndoRecord,
        entries: &'r [Arc<Entry>],
    ) -> Result<Vec<Difference<'r>>, Stop> {
        let mut now = vec![None; record.rows.len()];
        for (at, entry) in entries.iter().enumerate().filter(|(at, _)| !record.tables[*at].key.is_empty()) {
            rows_of(self.tx, record, (at, entry), &mut now).await?.map_err(Stop::Blocked)?;
        }
        Ok(Difference::all(record, entries, &now))
    }
}
