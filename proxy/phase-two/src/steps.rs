//! Runs the steps of an undo in an order that unique and foreign keys allow.
//!
//! On MySQL and MariaDB, an undo turns foreign key checks off only when no order of its steps works, as with cycles and
//! cascaded key updates. It then checks the references itself, except those that phase one found already broken. On
//! MariaDB its connection has `CHECK` constraints turned off, because a stored row may violate them.
//!
//! A *step* reverses one change of a row: it goes `from` the row as it is `to` its before image, and either may be missing. For
//! example, the undo of two inserts must delete the child before its parent, so a step that fails waits for the next round. A
//! *quiet* step runs with the server's foreign key checks off, which on PostgreSQL also suppresses triggers. An *orphan* is a row
//! whose parent was missing already when the branch wrote it.
//!
//! Throughout, `entries` and `tables` are the current definitions of the undo record's tables, in the record's order.
//! `Undo::unchecked` collects the tables whose foreign keys the server has not checked, so that `check_references` can check them
//! at the end.
//!
//! A table's steps can be quiet only if its entry has `suppressible_foreign_keys`. On MySQL that needs the keys' columns to be in
//! the images, so that the undo can check them itself. On PostgreSQL the undo must be able to suppress the table's triggers.
//!
//! `Stop::Failed` has an error of the database, such as a key violation. `Stop::Blocked` has an obstacle that this file has found
//! itself, such as a cascade to other rows. If the undo ends with that, an operator must resolve it.

use super::triggers;
use super::{stepwise::Undo, stop::Stop};
use atone_proxy_database::{Entry, Reference, rows_per_statement};
use atone_sql::table::{Datum, Row, Table};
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

/// The steps that one round could not run.
struct Postponed<'s, 'r> {
    steps: Vec<Cow<'s, Step<'r>>>,
    /// The reason to report if no step can run at all.
    reason: Option<Stop>,
}

/// The result of an attempt to run one step.
enum Attempt {
    Done,
    /// The step has violated a key, or would cascade to other rows. It may succeed after other steps.
    Postpone(Stop),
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
        // two reasons. The record lists only the rows that still existed when the branch ended, so no other step must create
        // them. And no foreign key references the table.
        pending.sort_by_key(|step| {
            let (table_index, _) = entry_of(record, entries, step);
            let table = &tables[table_index];
            let runs_first = deletes_keyless_row(table, step) && table.referenced.is_empty();
            if runs_first { table_index } else { tables.len() }
        });

        let mut strategy = Strategy::Plain;
        while !pending.is_empty() {
            let count_before = pending.len();
            let postponed = self.run_round(record, entries, pending, strategy).await?;
            pending = postponed.steps;

            // If some step has succeeded, the next round has all checks again.
            let is_stuck = pending.len() == count_before;
            let Some(reason) = postponed.reason.filter(|_| is_stuck) else {
                strategy = Strategy::Plain;
                continue;
            };

            // Otherwise choose the next strategy.
            let can_be_quiet = pending.iter().any(|step| {
                let (_, entry) = entry_of(record, entries, step);
                entry.suppressible_foreign_keys.is_some()
            });
            strategy = match (strategy, &reason) {
                // A cascade is in the way. Perhaps it reaches only rows that the undo restores or deletes anyway.
                (Strategy::Plain, Stop::Blocked(_)) => Strategy::AllowOwnCascades,
                // No order suits the foreign keys, so their checks are turned off where that is possible.
                (Strategy::Plain | Strategy::AllowOwnCascades, _) if can_be_quiet => Strategy::Unchecked,
                // No strategy is left. Unique values may be in a cycle, so one row gives up its values for now.
                _ => {
                    let has_freed_values = split_at_null(record, entries, tables, &mut pending)
                        || self.delete_for_now(record, entries, tables, &mut pending).await?;
                    if !has_freed_values {
                        return Err(reason);
                    }
                    Strategy::Plain
                }
            };
        }
        Ok(())
    }

    /// Tries each of the steps once, in order, and returns those that must wait for another round.
    async fn run_round<'s, 'r>(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        steps: Vec<Cow<'s, Step<'r>>>,
        strategy: Strategy,
    ) -> Result<Postponed<'s, 'r>, Stop> {
        let mut postponed = Postponed { steps: Vec::new(), reason: None };
        let mut postponed_rows = BTreeSet::<usize>::new();
        // A cascade may reach the rows whose next step deletes them, unless the strategy is plain.
        let mut deleted_next =
            if strategy == Strategy::Plain { BTreeSet::new() } else { rows_deleted_next(&steps) };
        let mut remaining = steps.into_iter();
        // How many of the next steps must run one by one, because their merged statement has not worked.
        let mut run_singly = 0;
        loop {
            // Try to run the next steps as one statement.
            if run_singly == 0 && strategy == Strategy::Plain {
                let mergeable = mergeable_prefix(record, entries, remaining.as_slice(), &postponed_rows);
                let count = mergeable.len();
                if count > 1 && self.take_merged(record, entries, &mergeable).await? {
                    // Skip the steps that have just run.
                    remaining.nth(count - 1);
                    continue;
                }
                run_singly = count;
            }

            // Otherwise run one step, unless an earlier step on its rows has been postponed.
            run_singly = run_singly.saturating_sub(1);
            let Some(step) = remaining.next() else { return Ok(postponed) };
            if step.rows.iter().any(|row| postponed_rows.contains(row)) {
                postponed_rows.extend(&step.rows);
                postponed.steps.push(step);
                continue;
            }
            let attempt =
                match self.cascade_in_the_way(record, entries, &step, strategy, &deleted_next).await? {
                    Some(why) => Attempt::Postpone(Stop::Blocked(why)),
                    None => self.attempt_step(record, entries, &step, strategy).await?,
                };
            match attempt {
                Attempt::Done => {
                    for row in &step.rows {
                        deleted_next.remove(row);
                    }
                }
                Attempt::Postpone(reason) => {
                    postponed_rows.extend(&step.rows);
                    postponed.steps.push(step);
                    // A cascade to other rows is a more useful reason than a key violation.
                    if postponed.reason.is_none() || matches!(reason, Stop::Blocked(_)) {
                        postponed.reason = Some(reason);
                    }
                }
            }
        }
    }

    /// Runs these steps as one statement. Returns false if they must run one by one, and then nothing was changed.
    async fn take_merged(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        steps: &[&Step<'_>],
    ) -> Result<bool, Stop> {
        let (table_index, entry) = entry_of(record, entries, steps[0]);
        let Ok(table) = &entry.table else { return Ok(false) };
        let Some(statement) = merged(table, steps) else { return Ok(false) };

        // The rows are locked, so one that has no children now gets none to which its step would cascade.
        for reference in &entry.cascades {
            let firing = steps.iter().filter(|step| sets_off_cascade(table, reference, step));
            let rows = Vec::from_iter(firing.filter_map(|step| step.from.as_deref()));
            if !rows.is_empty() && self.tx.any_is_referenced(entry, reference, &rows).await? {
                return Ok(false);
            }
        }

        // On PostgreSQL, a step on a table with triggers is always quiet, so that they do not fire.
        let quiet = entry.suppressible_foreign_keys.is_some() && entry.has_suppressed_triggers();
        match self.tx.take(entry, &statement, quiet).await {
            Ok(()) => {
                if quiet {
                    self.unchecked.insert(table_index);
                }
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
        let mut rows_of_earlier_steps = BTreeSet::new();
        for step in steps {
            let (table_index, entry) = entry_of(record, entries, step);

            // The step must be the next one on its rows.
            let mut is_next = true;
            for row in &step.rows {
                is_next &= rows_of_earlier_steps.insert(*row);
            }

            // Its DELETE must go unnoticed by foreign keys and triggers, and its INSERT must be able to store each value exactly.
            // The only inexact values are some of MySQL's JSON values (`ColumnKind::is_exact`).
            let is_unreferenced = tables[table_index].referenced.is_empty() && entry.cascades.is_empty();
            let escapes_foreign_keys = entry.suppressible_foreign_keys.is_some() || is_unreferenced;
            let mut values = step.to.iter().flat_map(|row| tables[table_index].columns.iter().zip(&row.0));
            let has_exact_values =
                values.all(|(column, value)| value.as_ref().is_none_or(|value| column.kind.is_exact(value)));
            if is_next
                && escapes_foreign_keys
                && entry.triggers.is_empty()
                && has_exact_values
                && let Some([delete, insert]) = recreated(record, tables, step)
            {
                let delete = statement_of(record, entry, &delete)?;
                let quiet = entry.suppressible_foreign_keys.is_some();
                self.tx.take(entry, &delete, quiet).await?;
                self.unchecked.insert(table_index);
                *step = Cow::Owned(insert);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Runs one step. An error ends the undo.
    async fn attempt_step(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        step: &Step<'_>,
        strategy: Strategy,
    ) -> Result<Attempt, Stop> {
        let (table_index, entry) = entry_of(record, entries, step);
        let quiet = entry.suppressible_foreign_keys.is_some()
            && (entry.has_suppressed_triggers() || strategy == Strategy::Unchecked);
        let statement = statement_of(record, entry, step)?;
        match self.tx.take(entry, &statement, quiet).await {
            Ok(()) => {
                if quiet {
                    self.unchecked.insert(table_index);
                }

                // On MySQL, a trigger may have set other values in a row that was inserted again.
                if let Some(correction) = triggers::correction(entry, record, step) {
                    self.tx.take(entry, &correction, quiet).await?;
                }
                Ok(Attempt::Done)
            }
            Err(error) if error.is_order_dependent() => {
                // InnoDB refuses to delete a self-referencing row.
                let is_deleted = self.tx.delete_self_referencing(entry, step, &statement).await?;
                Ok(if is_deleted { Attempt::Done } else { Attempt::Postpone(Stop::Failed(error)) })
            }
            Err(error) => Err(Stop::Failed(error)),
        }
    }

    /// The reason to postpone a step that would cascade to rows that now reference its row. `None` if it may run. Unless the
    /// strategy is plain, an UPDATE may cascade to the record's own rows, and a DELETE to rows that the undo deletes anyway.
    /// `deleted_next` has the record's rows whose next step deletes them.
    async fn cascade_in_the_way(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        step: &Step<'_>,
        strategy: Strategy,
        deleted_next: &BTreeSet<usize>,
    ) -> Result<Option<String>, Stop> {
        let Some(row_entry) = step.rows.last().and_then(|row| record.rows.get(*row)) else { return Ok(None) };
        let entry = &entries[row_entry.table as usize];

        // On MySQL and MariaDB, turning the checks off turns the cascades off too.
        if strategy == Strategy::Unchecked
            && entry.suppressible_foreign_keys.is_some()
            && self.tx.quiet_steps_never_cascade()
        {
            return Ok(None);
        }
        let (Some(from), Ok(table)) = (step.from.as_deref(), &entry.table) else { return Ok(None) };

        // A DELETE may cascade if it reaches only rows that the undo deletes anyway.
        if strategy != Strategy::Plain
            && step.to.is_none()
            && !entry.cascades.is_empty()
            && self
                .cascades_only_to_new_rows(
                    record,
                    entries,
                    row_entry.table as usize,
                    from,
                    strategy,
                    deleted_next,
                )
                .await?
        {
            return Ok(None);
        }

        // Look for rows that reference this one through a foreign key whose action the step would set off.
        for reference in entry.cascades.iter().filter(|reference| sets_off_cascade(table, reference, step)) {
            if !self.tx.has_child(entry, reference, from).await? {
                continue;
            }

            // An UPDATE may cascade if all the children are rows of the record, since those are restored afterwards. `children`
            // gives `None` if it cannot list them, as on MySQL.
            if strategy != Strategy::Plain
                && step.to.is_some()
                && let Some(child_table) = child_of(entries, reference)
            {
                let recorded = record.rows.iter().filter(|row| row.table as usize == child_table);
                let recorded: BTreeSet<&[u8]> = recorded.map(|row| &*row.canonical).collect();
                let children = self.tx.children(entry, reference, from, &entries[child_table]).await?;
                if children.is_some_and(|children| children.iter().all(|c| recorded.contains(&*c.key.bytes)))
                {
                    continue;
                }
            }
            let (child_schema, child_name) = &reference.child;
            return Ok(Some(format!(
                "{} row {} must be deleted or updated, but rows of {child_schema}.{child_name} now reference it",
                table.full_name(),
                row_entry.shown,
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
        table: usize,
        row: &Row,
        strategy: Strategy,
        deleted_next: &BTreeSet<usize>,
    ) -> Result<bool, Stop> {
        // A row that the branch has deleted and inserted again is new too, until the undo has deleted it.
        let mut new_rows = BTreeSet::new();
        for (row_index, (row, first_image)) in record.rows.iter().zip(record.first_images()).enumerate() {
            if first_image.is_none() || deleted_next.contains(&row_index) {
                new_rows.insert((row.table as usize, &*row.canonical));
            }
        }
        // A cascade fires the child's triggers, unless the step is quiet. `undo_defers_foreign_keys` is true only on PostgreSQL.
        let is_quiet = strategy == Strategy::Unchecked && entries[table].undo_defers_foreign_keys();

        // Follow the cascades. Each row that they reach must be a new one.
        let mut seen = BTreeSet::new();
        let mut to_visit = vec![(table, row.clone())];
        while let Some((parent, row)) = to_visit.pop() {
            for reference in &entries[parent].cascades {
                if !self.tx.has_child(&entries[parent], reference, &row).await? {
                    continue;
                }
                let Some(child_table) = child_of(entries, reference) else { return Ok(false) };
                if !is_quiet && entries[child_table].has_triggers() {
                    return Ok(false);
                }
                let Some(children) =
                    self.tx.children(&entries[parent], reference, &row, &entries[child_table]).await?
                else {
                    return Ok(false);
                };
                for child in children {
                    if !new_rows.contains(&(child_table, &*child.key.bytes)) {
                        return Ok(false);
                    }
                    if seen.insert((child_table, child.key.bytes)) {
                        to_visit.push((child_table, child.row));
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
        let first_images = record.first_images();
        // For each table and foreign key to it, the referenced values that the record's rows have again.
        let mut restored = BTreeMap::new();
        for (row_index, (row_entry, first)) in
            record.rows.iter().zip(first_images.iter().copied()).enumerate()
        {
            let entry = &entries[row_entry.table as usize];
            let (Some(keys), Ok(table)) = (&entry.suppressible_foreign_keys, &entry.table) else { continue };
            if !self.unchecked.contains(&(row_entry.table as usize)) {
                continue;
            }
            let row = format!("{} row {}", table.full_name(), row_entry.shown);

            // `keys.parents` are the table's own foreign keys, and `keys.children` are the ones that reference it.
            let foreign_key_values = |row: &Row| {
                let own_columns = keys.parents.iter().flat_map(|key| &key.columns).map(|(own, _)| own);
                values_in(table, row, own_columns)
            };

            // A reference that the branch did not change may never have held, and is not made worse. The same holds
            // for an orphan.
            let unchanged = match (first, &row_entry.after) {
                (Some(first), Some(after)) => foreign_key_values(first) == foreign_key_values(after),
                _ => false,
            };
            let was_broken = record.orphans.binary_search(&(row_index as u32)).is_ok();
            if !unchanged
                && !was_broken
                && let Some(first) = first
                && let Some(parent) = self.tx.missing_parent(entry, first).await?
            {
                return Err(Stop::Blocked(format!(
                    "{row} would reference a row of {parent} that no longer exists"
                )));
            }

            // No other row may still reference a value that the undo has removed. The exception is a new row that was the missing
            // parent of orphans, which are then as they were before.
            let adopted_orphans = was_broken && first.is_none();
            if adopted_orphans {
                continue;
            }
            let Some(after) = &row_entry.after else { continue };
            for (key_index, reference) in keys.children.iter().enumerate() {
                let referenced = |row: &Row| {
                    values_in(table, row, reference.columns.iter().map(|(_, referenced)| referenced))
                };
                let restored: &BTreeSet<_> =
                    restored.entry((row_entry.table, key_index)).or_insert_with(|| {
                        let own = record
                            .rows
                            .iter()
                            .zip(&first_images)
                            .filter(|(row, _)| row.table == row_entry.table);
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

/// Splits the first possible update in two, with NULL in its changing unique columns in between. Returns false if no step can
/// be split.
fn split_at_null(
    record: &UndoRecord,
    entries: &[Arc<Entry>],
    tables: &[Table],
    steps: &mut Vec<Cow<'_, Step<'_>>>,
) -> bool {
    for position in 0..steps.len() {
        let (_, entry) = entry_of(record, entries, &steps[position]);
        if let Some(nullable) = entry.nullable_columns()
            && let Some(halves) = apart(record, tables, &steps[position], nullable)
        {
            steps.splice(position..=position, halves.map(Cow::Owned));
            return true;
        }
    }
    false
}

/// A row's values in these columns. The outer `None` stands for a column that images lack, and the inner one for NULL.
fn values_in<'c>(
    table: &Table,
    row: &Row,
    columns: impl Iterator<Item = &'c String>,
) -> Vec<Option<Option<Datum>>> {
    columns.map(|column| table.column(column).and_then(|at| row.0.get(at).cloned())).collect()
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
    let (schema, name) = &reference.child;
    let is_child = |table: &Table| table.schema == *schema && table.name == *name;
    entries.iter().position(|entry| entry.table.as_ref().is_ok_and(is_child))
}

/// Whether the step deletes a row of a table without a key.
fn deletes_keyless_row(table: &Table, step: &Step<'_>) -> bool {
    table.is_keyless() && step.to.is_none()
}

/// Whether the step would cascade through this foreign key, if rows reference its row. Each of `reference.columns` is a pair of
/// the child's column and this table's.
fn sets_off_cascade(table: &Table, reference: &Reference, step: &Step<'_>) -> bool {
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
/// fit the size limits. None of them concerns one of the `postponed_rows`.
fn mergeable_prefix<'s, 'r>(
    record: &UndoRecord,
    entries: &[Arc<Entry>],
    steps: &'s [Cow<'_, Step<'r>>],
    postponed_rows: &BTreeSet<usize>,
) -> Vec<&'s Step<'r>> {
    let Some(first) = steps.first() else { return Vec::new() };
    let (table_index, entry) = entry_of(record, entries, first);
    let Ok(table) = &entry.table else { return Vec::new() };
    // MySQL merges updates into an upsert, which would fire the triggers for INSERT.
    if !entry.triggers.is_empty() && !deletes_keyless_row(table, first) {
        return Vec::new();
    }
    let mut mergeable = Vec::new();
    let mut rows = BTreeSet::new();
    let mut bytes = 0;
    for step in steps.iter().take(rows_per_statement(table)) {
        // A step with two rows changes a key, and is never merged.
        let &[row] = step.rows.as_slice() else { break };
        let image = step.to.as_deref().or(step.from.as_deref());
        bytes += image.map_or(0, Row::size);
        let does_the_same = record.rows[row].table as usize == table_index && step.is_like(first);
        if !does_the_same || bytes > MERGED_BYTES || postponed_rows.contains(&row) || !rows.insert(row) {
            break;
        }
        mergeable.push(&**step);
    }
    mergeable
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
