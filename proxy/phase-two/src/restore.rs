//! The undo of one branch. One local transaction locks its rows, checks them for dirty writes, restores them,
//! verifies the result and marks the record undone.

use super::triggers::{self, Difference};
use super::{
    batched,
    copies::Copies,
    guard::{self, Probe},
    rows::rows_of,
};
use crate::stop::Stop;
use atone_protocol::failpoint;
use atone_proxy_database::Signer;
use atone_proxy_database::{Backend, BackendError, Entry, Tx};
use atone_proxy_io::{
    boxed::boxed,
    memory::{Charge, for_images},
};
use atone_sql::table::{Row, Table};
use atone_undo_log::{
    record::{Dropped, Environment, UndoRecord},
    reverse::{Verdict, as_found, force, reverse},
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

/// How a branch is undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Only if each row matches its after image or its before image.
    Checked,
    /// Overwrites whatever the rows contain now.
    Forced,
    /// Leaves the rows alone and marks the record undone, so that it can never be applied later.
    Keep,
}

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Restored {
    /// The branch has no remaining effect, and never will.
    Done,
    /// An operator must resolve it. Nothing was changed.
    Blocked(String),
}

/// Undoes the branch, and returns the primary's identity. After an error, retry later. `blockers` gets the sessions that
/// it has waited for.
pub(crate) async fn restore(
    backend: &Backend,
    signer: Signer<'_>,
    mode: Mode,
    blockers: &mut Vec<u64>,
) -> Result<(Restored, Arc<str>), BackendError> {
    let mut may_batch = mode == Mode::Checked;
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
        let attempted = tokio::select! {
            attempted = boxed(|| attempt(backend, &mut tx, signer, mode, std::mem::take(&mut may_batch))) => attempted,
            never = look_for_blockers => never,
        };
        match attempted {
            Ok(false) => tx.rollback().await?,
            undone => return Ok((finish(tx, undone.map(drop)).await?, primary)),
        }
    }
}

/// Does everything but commit. False if batches were tried, and it must start again without them.
async fn attempt(
    backend: &Backend,
    tx: &mut Tx,
    signer: Signer<'_>,
    mode: Mode,
    may_batch: bool,
) -> Result<bool, Stop> {
    let Signer { xid, branch, .. } = signer;
    if guard::place(backend, tx, xid, branch).await? != Probe::Committed {
        return Ok(true);
    }
    if mode != Mode::Keep {
        let (record, environment) =
            signer.decode_with_environment(tx.parts(xid, branch).await?).map_err(Stop::Blocked)?;
        let images = record.changes.iter().filter_map(|change| change.before.as_ref());
        let mut memory = Charge::default();
        memory.force_to(for_images(record.rows.len(), images.map(Row::size).sum()));
        if !environment.is_empty() {
            tx.adopt(&environment).await?;
        } else if may_batch && let Some(entries) = batched::entries(backend, &record).await {
            return Ok(batched::undo(tx, signer, record, (&entries, backend.counters())).await?);
        }
        Box::pin(Undo { tx, unchecked: BTreeSet::new() }.run(
            record,
            &environment,
            backend,
            mode == Mode::Forced,
        ))
        .await?;
    }
    tx.mark_undone(xid, branch).await?;
    Ok(true)
}

async fn finish(tx: Tx, undone: Result<(), Stop>) -> Result<Restored, BackendError> {
    match undone {
        Ok(()) => {
            failpoint::reach("proxy.phase_two_before_commit").await;
            if let Err(error) = tx.commit().await {
                return if matches!(error, BackendError::OwnerCode(..)) {
                    blocked_by(error)
                } else {
                    Err(error)
                };
            }
            failpoint::reach("proxy.phase_two_after_commit").await;
            Ok(Restored::Done)
        }
        Err(Stop::Blocked(why)) => {
            tx.rollback().await?;
            Ok(Restored::Blocked(why))
        }
        Err(Stop::Failed(error)) => {
            // A broken connection is rolled back by the server.
            let _ = tx.rollback().await;
            blocked_by(error)
        }
    }
}

/// Blocks the branch if a retry cannot help.
fn blocked_by(error: BackendError) -> Result<Restored, BackendError> {
    match error.refusal() {
        Some(why) => Ok(Restored::Blocked(format!("the database refuses the undo: {why}"))),
        None if matches!(error, BackendError::OwnerCode(..)) => Ok(Restored::Blocked(error.to_string())),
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
    async fn run(
        &mut self,
        mut record: UndoRecord,
        environment: &Environment,
        backend: &Backend,
        forced: bool,
    ) -> Result<(), Stop> {
        let dropped = if forced { Dropped::Skip } else { Dropped::Refuse };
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
        record.rebase(&current, |at| backend.counters().for_undo(&entries[at])).map_err(Stop::Blocked)?;
        if forced {
            record = as_found(&record, &current);
        }
        let plan = if forced { force } else { reverse };
        let steps = match plan(&record, &tables, &current) {
            Verdict::Undo(steps) => steps,
            Verdict::Dirty(rows) => {
                let shown: Vec<String> = rows.iter().take(5).map(ToString::to_string).collect();
                let more =
                    if rows.len() > 5 { format!("; and {} more", rows.len() - 5) } else { String::new() };
                return Err(Stop::Blocked(format!("{}{more}", shown.join("; "))));
            }
            Verdict::Damaged(why) => return Err(Stop::Blocked(why)),
        };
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
        Ok(())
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

/// Adapts the record and the current entry of its table `at` to each other, or describes why the rows cannot be compared.
pub(crate) async fn adapt_table(
    tx: &mut Tx,
    record: &mut UndoRecord,
    at: usize,
    dropped: Dropped,
) -> Result<Result<Arc<Entry>, String>, BackendError> {
    let shape = &record.tables[at];
    let name = format!("{}.{}", shape.schema, shape.name);
    let Some(entry) = tx.entry(&shape.schema, &shape.name).await? else {
        return Ok(Err(format!("table {name} no longer exists")));
    };
    let adapted = entry
        .table
        .as_ref()
        .map_err(Clone::clone)
        .and_then(|table| Ok((table, record.adapt(at, table, dropped)?)));
    let altered = |why: String| Ok(Err(format!("table {name} was altered: {why}")));
    let (table, used) = match adapted {
        Ok((table, used)) if used.iter().copied().eq(0..table.columns.len()) => return Ok(Ok(entry)),
        Ok(adapted) => adapted,
        Err(why) => return altered(why),
    };
    // The undo could not find the rows that reference a new column.
    let mut referenced = table.referenced.iter().flat_map(|key| &key.parts);
    if let Some(part) = referenced.find(|part| !used.contains(&part.column)) {
        return altered(format!(
            "a foreign key references the new column {}",
            table.columns[part.column].name
        ));
    }
    Ok(Ok(Arc::new(entry.project(&used))))
}
