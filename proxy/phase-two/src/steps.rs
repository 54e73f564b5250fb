//! Runs the steps of an undo in an order that unique and foreign keys allow.
//!
//! On MySQL and MariaDB, an undo turns foreign key checks off only when no order of its steps works, as with cycles and
//! cascaded key updates. It then checks the references itself, except those that phase one found already broken. On
//! MariaDB it ignores `CHECK` constraints, which a stored row may violate.
//!
//! A *step* reverses one change of a row: it goes `from` the row as it is `to` its before image, and either may be missing. For
//! example, the undo of two inserts must delete the child before its parent, so a step that fails waits for the next round. A
//! *quiet* step runs with the server's foreign key checks off, which on PostgreSQL also suppresses triggers. An *orphan* is a row
//! whose parent was missing already when the branch wrote it.
//!
//! Some names recur. `entries` and `tables` are the current definitions of the undo record's tables, and `at` is an index into
//! them. `entry.table` is an error if the table's rows cannot be captured. A `Reference` is a foreign key as its parent sees it,
//! and `entry.cascades` has those with an action such as ON DELETE CASCADE. A table has `suppressible_foreign_keys` if a step on
//! it can be quiet. A row's *first image* is its state before the branch. A *copy* is a row of a table without a key.
//!
//! `step.rows` are indexes into `record.rows`. A step has two of them if the branch has changed its row's key, and finds the row
//! at the last. A row of the record has its key as `canonical` bytes for comparisons, and as `shown` for messages. To *take* a
//! step is to run its statement. `self.unchecked` collects the tables whose foreign keys the server has not checked, so that
//! `check_references` can check them at the end.

use super::triggers;
use super::{stepwise::Undo, stop::Stop};
use atone_proxy_database::{Entry, Reference, rows_per_statement};
use atone_sql::table::{Row, Table};
use atone_undo_log::{
    record::UndoRecord,
    reverse::{Statement, Step, apart, merged, recreated},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The most bytes of row values in a merged statement.
const MERGED_BYTES: usize = 256 << 10;

/// How steps are run. Each later strategy is used only when the earlier ones make no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Strategy {
    /// With all of the server's checks.
    Plain,
    /// A cascade may change rows of the record, which are restored afterwards, or delete its new rows.
    AllowOwnCascades,
    /// For cyclic references and orphans: foreign keys are checked after all rows are restored.
    Unchecked,
}

impl Undo<'_> {
    /// Runs the steps in order. A step is postponed, together with later steps on its rows, if it violates a
    /// key or would cascade to other rows.
    ///
    /// A round without progress switches to the next strategy. After that, rows give up their unique values
    /// temporarily, one at a time: by NULL, or else by being deleted. If that fails too, the undo is blocked.
    /// For example, if the branch has swapped the emails of two rows, neither can get its own back first.
    pub(crate) async fn take(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        tables: &[Table],
        steps: &[Step<'_>],
    ) -> Result<(), Stop> {
        let mut pending: Vec<Cow<'_, Step<'_>>> = steps.iter().map(Cow::Borrowed).collect();
        // A DELETE in a table without a key may scan it, so these steps are brought together to be merged. They can run first for
        // two reasons. The record lists only the copies that still existed when the branch ended, so no other step must create
        // them. And no foreign key references the table.
        pending.sort_by_key(|step| {
            let (at, _) = entry_of(record, entries, step);
            if deletes_copy(&tables[at], step) && tables[at].referenced.is_empty() {
                at
            } else {
                tables.len()
            }
        });
        let mut how = Strategy::Plain;
        while !pending.is_empty() {
            // One round. `later` gets the postponed steps, `waiting` their rows, and `refusal` the reason to report
            // if none succeeds.
            let (mut later, mut waiting, mut refusal) = (Vec::new(), BTreeSet::<usize>::new(), None);
            let count = pending.len();

            // `deleted_next` has the rows whose next step deletes them. A cascade may reach those, unless the strategy is plain.
            let mut deleted_next =
                if how == Strategy::Plain { BTreeSet::new() } else { rows_deleted_next(&pending) };
            // `singly` counts the next steps that must run one by one, because their merged statement has not worked.
            let (mut rest, mut singly) = (pending.into_iter(), 0);
            loop {
                // Try to run the next steps as one statement.
                if singly == 0 && how == Strategy::Plain {
                    let alike = alike(record, entries, rest.as_slice(), &waiting);
                    singly = alike.len();
                    if singly > 1 && self.take_merged(record, entries, &alike).await? {
                        rest.nth(std::mem::take(&mut singly) - 1);
                        continue;
                    }
                }

                // Otherwise run one step, unless an earlier step on its rows has been postponed.
                singly = singly.saturating_sub(1);
                let Some(step) = rest.next() else { break };
                if step.rows.iter().any(|row| waiting.contains(row)) {
                    waiting.extend(&step.rows);
                    later.push(step);
                    continue;
                }

                // `why` is the reason to postpone the step: a cascade that it would set off, or a key that it has violated.
                let why = match self.cascade(record, entries, &step, how, &deleted_next).await? {
                    Some(why) => Some(Stop::Blocked(why)),
                    None => self.step(record, entries, &step, how).await?,
                };
                let Some(why) = why else {
                    step.rows.iter().for_each(|row| _ = deleted_next.remove(row));
                    continue;
                };
                waiting.extend(&step.rows);
                later.push(step);
                // A cascade to other rows is a more useful reason than a key violation.
                if refusal.is_none() || matches!(why, Stop::Blocked(_)) {
                    refusal = Some(why);
                }
            }

            // If no step has succeeded, choose the next strategy. After the last one, split a step in two.
            match refusal {
                Some(why) if later.len() == count => {
                    let quiet = later
                        .iter()
                        .any(|step| entry_of(record, entries, step).1.suppressible_foreign_keys.is_some());
                    how = match (how, &why) {
                        // A cascade is in the way. Perhaps it reaches only rows that the undo restores or deletes anyway.
                        (Strategy::Plain, Stop::Blocked(_)) => Strategy::AllowOwnCascades,
                        // No order suits the foreign keys, so their checks are turned off where that is possible.
                        (Strategy::Plain | Strategy::AllowOwnCascades, _) if quiet => Strategy::Unchecked,
                        _ => {
                            // Unique values may be in a cycle. `apart` splits an update in two, with NULL in those
                            // columns between.
                            let mut places = later.iter().enumerate();
                            let found = places.find_map(|(at, step)| {
                                let nullable = entry_of(record, entries, step).1.nullable_columns()?;
                                Some((at, apart(record, tables, step, nullable)?))
                            });
                            match found {
                                Some((at, parts)) => drop(later.splice(at..=at, parts.map(Cow::Owned))),
                                None if self.delete_for_now(record, entries, tables, &mut later).await? => {}
                                None => return Err(why),
                            }
                            Strategy::Plain
                        }
                    };
                }
                // Some step has succeeded, so the next round has all checks again.
                _ => how = Strategy::Plain,
            }
            pending = later;
        }
        Ok(())
    }

    /// Runs these steps as one statement. Returns false if they must run one by one, and then nothing was changed.
    async fn take_merged(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        steps: &[&Step<'_>],
    ) -> Result<bool, Stop> {
        let (at, entry) = entry_of(record, entries, steps[0]);
        let Ok(table) = &entry.table else { return Ok(false) };
        let Some(statement) = merged(table, steps) else { return Ok(false) };

        // The rows are locked, so one that has no children now gets none to which its step would cascade.
        for reference in &entry.cascades {
            let firing = steps.iter().filter(|step| fires(table, reference, step));
            let rows = Vec::from_iter(firing.filter_map(|step| step.from.as_deref()));
            if !rows.is_empty() && self.tx.any_is_referenced(entry, reference, &rows).await? {
                return Ok(false);
            }
        }

        // On PostgreSQL, a step on a table with triggers is always quiet, so that they do not fire.
        let quiet = entry.suppressible_foreign_keys.is_some() && entry.has_suppressed_triggers();
        match self.tx.take(entry, &statement, quiet).await {
            Ok(()) => {
                self.unchecked.extend(quiet.then_some(at));
                Ok(true)
            }
            // A unique or foreign key is violated, which another order may avoid.
            Err(error) if error.is_order_dependent() => Ok(false),
            // The merged upsert also checks columns that it does not change, so single updates may still succeed.
            Err(error) if entry.upsert_checks_all_columns() && error.refusal().is_some() => Ok(false),
            Err(error) => Err(Stop::Failed(error)),
        }
    }

    /// Deletes one row whose unique values must change, and leaves its INSERT in place of its UPDATE. Rows
    /// that reference it must not notice. Returns false if there is no such row.
    async fn delete_for_now(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        tables: &[Table],
        steps: &mut [Cow<'_, Step<'_>>],
    ) -> Result<bool, Stop> {
        // `waiting` has the rows of the steps before the current one. `recreated` splits a step that changes unique values into a
        // DELETE and an INSERT, and gives `None` for any other step.
        let mut waiting = BTreeSet::new();
        for step in steps {
            let (at, entry) = entry_of(record, entries, step);

            // The step must be the next one on its rows. Its DELETE must go unnoticed by foreign keys and triggers, and its
            // INSERT must be able to store each value exactly.
            let is_next = step.rows.iter().filter(|row| waiting.insert(**row)).count() == step.rows.len();
            let unnoticed = entry.suppressible_foreign_keys.is_some()
                || tables[at].referenced.is_empty() && entry.cascades.is_empty();
            let mut values = step.to.iter().flat_map(|row| tables[at].columns.iter().zip(&row.0));
            let exact =
                values.all(|(column, value)| value.as_ref().is_none_or(|value| column.kind.is_exact(value)));
            if is_next
                && unnoticed
                && entry.triggers.is_empty()
                && exact
                && let Some([delete, insert]) = recreated(record, tables, step)
            {
                let delete = statement_of(record, entry, &delete)?;
                self.tx.take(entry, &delete, entry.suppressible_foreign_keys.is_some()).await?;
                self.unchecked.insert(at);
                *step = Cow::Owned(insert);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Runs a step. `Some` has the error for which it must be postponed, and `Err` ends the undo.
    async fn step(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        step: &Step<'_>,
        how: Strategy,
    ) -> Result<Option<Stop>, Stop> {
        let (at, entry) = entry_of(record, entries, step);
        let quiet = entry.suppressible_foreign_keys.is_some()
            && (entry.has_suppressed_triggers() || how == Strategy::Unchecked);
        let statement = statement_of(record, entry, step)?;
        match self.tx.take(entry, &statement, quiet).await {
            Ok(()) => {
                if quiet {
                    self.unchecked.insert(at);
                }

                // On MySQL, a trigger may have set other values in a row that was inserted again.
                if let Some(correction) = triggers::correction(entry, record, step) {
                    self.tx.take(entry, &correction, quiet).await?;
                }
                Ok(None)
            }
            Err(error) if error.is_order_dependent() => {
                // InnoDB refuses to delete a self-referencing row.
                let gone = self.tx.delete_self_referencing(entry, step, &statement).await?;
                Ok((!gone).then_some(Stop::Failed(error)))
            }
            Err(error) => Err(Stop::Failed(error)),
        }
    }

    /// The reason to postpone a step that would cascade to rows that now reference its row. `None` if it may run. Unless the
    /// strategy is plain, an UPDATE may cascade to the record's own rows, and a DELETE to rows that the undo deletes anyway.
    /// `deleted_next` has the record's rows whose next step deletes them.
    async fn cascade(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        step: &Step<'_>,
        how: Strategy,
        deleted_next: &BTreeSet<usize>,
    ) -> Result<Option<String>, Stop> {
        let Some(row_entry) = step.rows.last().and_then(|row| record.rows.get(*row)) else { return Ok(None) };
        let entry = &entries[row_entry.table as usize];

        // On MySQL and MariaDB, turning the checks off turns the cascades off too.
        if how == Strategy::Unchecked
            && entry.suppressible_foreign_keys.is_some()
            && self.tx.quiet_steps_never_cascade()
        {
            return Ok(None);
        }
        let (Some(from), Ok(table)) = (step.from.as_deref(), &entry.table) else { return Ok(None) };

        // A DELETE may cascade if it reaches only rows that the undo deletes anyway.
        if how != Strategy::Plain
            && step.to.is_none()
            && !entry.cascades.is_empty()
            && self
                .cascades_only_to_new_rows(
                    record,
                    entries,
                    (row_entry.table as usize, from),
                    how,
                    deleted_next,
                )
                .await?
        {
            return Ok(None);
        }

        // Look for rows that reference this one through a foreign key whose action the step would set off.
        for reference in entry.cascades.iter().filter(|reference| fires(table, reference, step)) {
            if !self.tx.has_child(entry, reference, from).await? {
                continue;
            }

            // An UPDATE may cascade if all the children are rows of the record, since those are restored afterwards. `children`
            // gives `None` if it cannot list them, as on MySQL.
            if let (true, Some(at)) =
                (how != Strategy::Plain && step.to.is_some(), child_of(entries, reference))
            {
                let own = record.rows.iter().filter(|row| row.table as usize == at);
                let own: BTreeSet<&[u8]> = own.map(|row| &*row.canonical).collect();
                let children = self.tx.children(entry, reference, from, &entries[at]).await?;
                if children.is_some_and(|children| children.iter().all(|c| own.contains(&*c.key.bytes))) {
                    continue;
                }
            }
            return Ok(Some(format!(
                "{} row {} must be deleted or updated, but rows of {}.{} now reference it",
                table.full_name(),
                row_entry.shown,
                reference.child.0,
                reference.child.1
            )));
        }
        Ok(None)
    }

    /// Whether the DELETE of this row would reach only rows that the undo deletes anyway. New rows may reference each other, so that none
    /// can go first without a cascade.
    async fn cascades_only_to_new_rows(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        (table, row): (usize, &Row),
        how: Strategy,
        deleted_next: &BTreeSet<usize>,
    ) -> Result<bool, Stop> {
        // A row that the branch has deleted and inserted again is new too, until the undo has deleted it.
        let rows = record.rows.iter().zip(record.first_images()).enumerate();
        let new = rows.filter(|(at, (_, first))| first.is_none() || deleted_next.contains(at));
        let new = BTreeSet::from_iter(new.map(|(_, (row, _))| (row.table as usize, &*row.canonical)));
        // A cascade fires the child's triggers, unless the step is quiet. `undo_defers_foreign_keys` is true only on PostgreSQL.
        let is_quiet = how == Strategy::Unchecked && entries[table].undo_defers_foreign_keys();

        // Follow the cascades. Each row that they reach must be a new one.
        let mut seen = BTreeSet::new();
        let mut open = vec![(table, row.clone())];
        while let Some((parent, row)) = open.pop() {
            for reference in &entries[parent].cascades {
                if !self.tx.has_child(&entries[parent], reference, &row).await? {
                    continue;
                }
                let Some(at) =
                    child_of(entries, reference).filter(|at| is_quiet || !entries[*at].has_triggers())
                else {
                    return Ok(false);
                };
                let Some(children) =
                    self.tx.children(&entries[parent], reference, &row, &entries[at]).await?
                else {
                    return Ok(false);
                };
                for child in children {
                    if !new.contains(&(at, &*child.key.bytes)) {
                        return Ok(false);
                    }
                    if seen.insert((at, child.key.bytes)) {
                        open.push((at, child.row));
                    }
                }
            }
        }
        Ok(true)
    }

    /// Checks the foreign keys of the tables for which the server did not. Each restored row must have its parents, and no other
    /// row may reference a value that the undo has removed.
    pub(crate) async fn check_references(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
    ) -> Result<(), Stop> {
        let firsts = record.first_images();
        // For each table and foreign key to it, the referenced values that the record's rows have again.
        let mut restored = BTreeMap::new();
        for (at, (row_entry, first)) in record.rows.iter().zip(firsts.iter().copied()).enumerate() {
            let entry = &entries[row_entry.table as usize];
            let (Some(keys), Ok(table)) = (&entry.suppressible_foreign_keys, &entry.table) else { continue };
            if !self.unchecked.contains(&(row_entry.table as usize)) {
                continue;
            }
            let row = format!("{} row {}", table.full_name(), row_entry.shown);

            // `values` gives a row's values in some columns, and `parents` those in its own foreign keys. `keys.parents` are
            // those foreign keys, and `keys.children` are the ones that reference the table.
            let values = |row: &Row, columns: &mut dyn Iterator<Item = &String>| -> Vec<_> {
                columns.map(|column| table.column(column).and_then(|at| row.0.get(at).cloned())).collect()
            };
            let parents = |row: &Row| {
                values(row, &mut keys.parents.iter().flat_map(|key| &key.columns).map(|(own, _)| own))
            };

            // A reference that the branch did not change may never have held, and is not made worse. The same holds
            // for an orphan.
            let unchanged =
                first.zip(row_entry.after.as_ref()).is_some_and(|(a, b)| parents(a) == parents(b));
            let was_broken = record.orphans.binary_search(&(at as u32)).is_ok();
            if let Some(first) = first.filter(|_| !unchanged && !was_broken)
                && let Some(parent) = self.tx.missing_parent(entry, first).await?
            {
                return Err(Stop::Blocked(format!(
                    "{row} would reference a row of {parent} that no longer exists"
                )));
            }

            // No other row may still reference a value that the undo has removed. The exception is a new row that was the missing
            // parent of orphans, which are then as they were before.
            let adopted_orphans = was_broken && first.is_none();
            let Some(after) = row_entry.after.as_ref().filter(|_| !adopted_orphans) else { continue };
            for (key, reference) in keys.children.iter().enumerate() {
                let referenced = |row: &Row| values(row, &mut reference.columns.iter().map(|(_, mine)| mine));
                let restored: &BTreeSet<_> = restored.entry((row_entry.table, key)).or_insert_with(|| {
                    let own = record.rows.iter().zip(&firsts).filter(|(row, _)| row.table == row_entry.table);
                    own.filter_map(|(_, first)| first.map(referenced)).collect()
                });

                // The value is not gone if another restored row has it, or if the table has it in a spelling that its
                // collation equates.
                if !restored.contains(&referenced(after))
                    && self.tx.has_child(entry, reference, after).await?
                    && !self.tx.has_referenced_value(entry, reference, after).await?
                {
                    let (schema, name) = &reference.child;
                    return Err(Stop::Blocked(format!("rows of {schema}.{name} now reference {row}")));
                }
            }
        }
        Ok(())
    }
}

/// The table that a step writes, and its index in the record.
fn entry_of<'e>(record: &UndoRecord, entries: &'e [Arc<Entry>], step: &Step<'_>) -> (usize, &'e Entry) {
    let at = step.row_entry(record).table as usize;
    (at, &entries[at])
}

/// The reverse SQL of one step.
fn statement_of<'s>(
    record: &'s UndoRecord,
    entry: &Entry,
    step: &'s Step<'_>,
) -> Result<Statement<'s>, Stop> {
    let table = entry.table.as_ref().map_err(|why| Stop::Blocked(why.clone()))?;
    step.statement(record, table).map_err(Stop::Blocked)
}

/// The index in the record of the table that has this foreign key.
fn child_of(entries: &[Arc<Entry>], reference: &Reference) -> Option<usize> {
    let is_child = |table: &Table| (&table.schema, &table.name) == (&reference.child.0, &reference.child.1);
    entries.iter().position(|entry| entry.table.as_ref().is_ok_and(is_child))
}

/// Whether the step deletes a row of a table without a key.
fn deletes_copy(table: &Table, step: &Step<'_>) -> bool {
    table.is_keyless() && step.to.is_none()
}

/// Whether the step would cascade through this foreign key, if rows reference its row. Each of `reference.columns` is a pair of
/// the child's column and this table's.
fn fires(table: &Table, reference: &Reference, step: &Step<'_>) -> bool {
    match (step.from.as_deref(), step.to.as_deref()) {
        (None, _) => false,
        (Some(_), None) => reference.on_delete,
        (Some(from), Some(to)) => {
            let differs =
                |column: &String| table.column(column).is_some_and(|at| from.0.get(at) != to.0.get(at));
            reference.on_update && reference.columns.iter().any(|(_, mine)| differs(mine))
        }
    }
}

/// The steps at the front of `steps` that can be merged into one statement. They do the same to different rows of one table, and
/// fit the size limits. None of them concerns a row in `waiting`, which has the rows of postponed steps.
fn alike<'s, 'r>(
    record: &UndoRecord,
    entries: &[Arc<Entry>],
    steps: &'s [Cow<'_, Step<'r>>],
    waiting: &BTreeSet<usize>,
) -> Vec<&'s Step<'r>> {
    let Some(first) = steps.first() else { return Vec::new() };
    let (at, entry) = entry_of(record, entries, first);
    let Ok(table) = &entry.table else { return Vec::new() };
    // MySQL merges updates into an upsert, which would fire the triggers for INSERT.
    if !entry.triggers.is_empty() && !deletes_copy(table, first) {
        return Vec::new();
    }
    let (mut rows, mut bytes) = (BTreeSet::new(), 0);
    let fits = |step: &&Step<'r>| {
        let &[row] = step.rows.as_slice() else { return false };
        let image = step.to.as_deref().or(step.from.as_deref());
        bytes += image.iter().map(|row| row.size()).sum::<usize>();
        record.rows[row].table as usize == at
            && step.is_like(first)
            && bytes <= MERGED_BYTES
            && !waiting.contains(&row)
            && rows.insert(row)
    };
    steps.iter().map(|step| &**step).take(rows_per_statement(table)).take_while(fits).collect()
}

/// The rows of the record whose next step deletes them.
fn rows_deleted_next(pending: &[Cow<'_, Step<'_>>]) -> BTreeSet<usize> {
    let mut is_deleted = BTreeMap::new();
    for step in pending {
        for row in &step.rows {
            is_deleted.entry(*row).or_insert(step.to.is_none());
        }
    }
    is_deleted.into_iter().filter_map(|(row, is_deleted)| is_deleted.then_some(row)).collect()
}
