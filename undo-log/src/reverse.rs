//! Plans an undo: the dirty-write check, and the reverse statements in order.
//!
//! A *dirty write* is a change that someone else has made to a branch's row before its undo. The caller locks and reads the
//! record's rows, and passes them as `current`, in the order of the record, with `None` for a row that does not exist. A row that
//! equals its after image is as the branch has left it, and gets reverse steps. One that equals its first before image is
//! *restored* already, and needs no step. Any other is dirty. An operator can *force* the undo over dirty writes, with `as_found`
//! and `force`.
//!
//! A row is *moved* if the branch has changed its key. The record then has two entries, one for the old key and one for the new
//! key. A moved row is moved back by `UPDATE`, so that references by another key survive.
//!
//! Reverse SQL writes only the changed columns, and timestamps, which MySQL's `ON UPDATE CURRENT_TIMESTAMP` would otherwise
//! overwrite. The caller runs the steps. It postpones a step that a key constraint blocks until the others have run, and can
//! split one with `apart` or `recreated`. Before it deletes or moves a row, it looks for the row's cascading children under lock.
//!
//! The record has an *entry* in `rows` for each key that the branch has written, with its after image. Its `changes` list each
//! change in order, with the index of its entry and the image before it. `moved_to` is the entry of the new key.
//!
//! For example, a branch updates `n` from 50 to 49 and then to 48. The record has one entry, with the after image 48, and two
//! changes, with the before images 50 and 49. If the row has 48, the steps set it to 49 and then to 50. If it has 50, it is
//! restored already. Any other value is dirty.

mod merged;
mod mysql;
mod postgres;
mod statement;
#[cfg(test)]
mod tests;

pub use merged::merged;
pub use statement::{Parameter, Statement};

use crate::record::{RowEntry, UndoRecord};
use atone_sql::table::{Row, Table};
use std::collections::BTreeSet;
use std::{borrow::Cow, collections::BTreeMap};

/// The result of checking the locked rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<'r> {
    /// Run these steps in order. Afterwards the rows must match [`UndoRecord::first_images`].
    Undo(Vec<Step<'r>>),
    /// A dirty write, which an operator must resolve.
    Dirty(Vec<Dirty>),
    /// The record contradicts itself.
    Damaged(String),
}

/// Whether an undo stops at a dirty write, or an operator has forced it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Ordinary,
    Forced,
}

/// The undo of one change of one row. A large undo merges its steps, so a step's own statement is built only on demand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step<'r> {
    /// Indexes into [`UndoRecord::rows`]: one entry, or for a moved row those of its old and its new key. The last has the key at
    /// which the step finds its row. Steps that share a row keep their order.
    pub rows: Vec<usize>,
    /// The row as it is before the step; None when the step inserts it.
    pub from: Option<Cow<'r, Row>>,
    /// The row as it is after the step; None when the step deletes it.
    pub to: Option<Cow<'r, Row>>,
}

impl<'r> Step<'r> {
    /// None if the row does not change.
    fn new(rows: Vec<usize>, from: Option<Cow<'r, Row>>, to: Option<Cow<'r, Row>>) -> Option<Self> {
        (from != to).then_some(Self { rows, from, to })
    }

    /// The record's entry for the row that it writes.
    pub fn row_entry<'s>(&self, record: &'s UndoRecord) -> &'s RowEntry {
        &record.rows[self.rows[self.rows.len() - 1]]
    }

    /// Its reverse SQL for `table`. The error says why the record does not fit that table's columns.
    pub fn statement<'s>(&'s self, record: &'s UndoRecord, table: &Table) -> Result<Statement<'s>, String> {
        let row_entry = self.row_entry(record);
        let from = self.from.as_deref();
        let to = self.to.as_deref();
        if postgres::is_postgres(table) {
            postgres::statement(table, row_entry, from, to)
        } else {
            mysql::statement(table, row_entry, from, to).map(Statement::from)
        }
    }
}

/// The reverse SQL of these steps. `tables` are the definitions of the record's tables.
pub fn statements<'s>(
    record: &'s UndoRecord,
    tables: &[Table],
    steps: &'s [Step<'_>],
) -> Result<Vec<Statement<'s>>, String> {
    let statement =
        |step: &'s Step<'_>| step.statement(record, &tables[step.row_entry(record).table as usize]);
    steps.iter().map(statement).collect()
}

/// A row that matches neither its after image nor its before image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dirty {
    /// `schema.table`.
    pub table: String,
    /// The key.
    pub key: String,
    /// The columns that differ from the after image. Empty if the row was inserted or deleted.
    pub columns: Vec<String>,
    /// What happened to it.
    pub what: &'static str,
}

impl std::fmt::Display for Dirty {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} row {} {}", self.table, self.key, self.what)?;
        if self.columns.is_empty() { Ok(()) } else { write!(f, " ({})", self.columns.join(", ")) }
    }
}

/// Checks the current rows, given in the record's order, and plans the undo. `tables` are the current
/// definitions of the record's tables, with the same shape.
pub fn reverse<'r>(record: &'r UndoRecord, tables: &[Table], current: &[Option<Row>]) -> Verdict<'r> {
    plan(record, tables, current, Mode::Ordinary)
}

/// Prepares a forced undo. Returns the record with each after image replaced by the current row, except for rows that are already
/// restored. Undoing it overwrites dirty writes, but only in the columns that the branch has changed.
pub fn as_found(record: &UndoRecord, current: &[Option<Row>]) -> UndoRecord {
    let mut found = record.clone();

    // Where a dirty write has changed a column that the branch has left alone, the before images take the current value, so that
    // the undo keeps it. For example, the branch has changed only `n`, and a dirty write has set `note`. The before images get
    // that `note`, so only `n` is undone.
    for (at, changes) in changes_by_row(record) {
        let (Some(after), Some(Some(row))) = (&record.rows[at].after, current.get(at)) else { continue };
        // If the old key of a moved row is in use again, the two are restored separately.
        let origin = record.changes[changes[0]].row as usize;
        if origin != at && current.get(origin).is_some_and(Option::is_some) {
            continue;
        }
        for (column, (after_value, current_value)) in after.0.iter().zip(&row.0).enumerate() {
            if after_value == current_value {
                continue;
            }
            let leaves_column_alone = |change: &usize| {
                let before = record.changes[*change].before.as_ref();
                before.is_some_and(|before| before.0.get(column) == Some(after_value))
            };
            if !changes.iter().all(leaves_column_alone) {
                continue;
            }
            for change in &changes {
                if let Some(before) = &mut found.changes[*change].before {
                    before.0[column].clone_from(current_value);
                }
            }
        }
    }

    // For each row that is not restored yet, the current image becomes the after image, so that no row is dirty.
    let is_restored = Vec::from_iter(
        current.iter().zip(found.first_images()).map(|(current, first)| current.as_ref() == first),
    );
    for ((row_entry, current), is_restored) in found.rows.iter_mut().zip(current).zip(is_restored) {
        if !is_restored {
            row_entry.after.clone_from(current);
        }
    }
    found
}

/// The indexes of each row's changes, in order. They are listed under the row's last entry in `rows`, so a moved row has one list
/// for all its keys.
fn changes_by_row(record: &UndoRecord) -> BTreeMap<usize, Vec<usize>> {
    let mut by_row = BTreeMap::<usize, Vec<usize>>::new();
    for (at, change) in record.changes.iter().enumerate() {
        let mut changes = by_row.remove(&(change.row as usize)).unwrap_or_default();
        changes.push(at);
        by_row.insert(change.moved_to.unwrap_or(change.row) as usize, changes);
    }
    by_row
}

/// Plans a forced undo, as [`reverse`] plans an ordinary one. `found` comes from [`as_found`].
pub fn force<'r>(found: &'r UndoRecord, tables: &[Table], current: &[Option<Row>]) -> Verdict<'r> {
    plan(found, tables, current, Mode::Forced)
}

/// The rows that match neither their after image nor their before image.
pub fn dirty_rows(record: &UndoRecord, tables: &[Table], current: &[Option<Row>]) -> Vec<Dirty> {
    unexpected_rows(record, tables, current, Mode::Ordinary)
}

/// Like `dirty_rows`. In a forced undo, two cases are not dirty: a moved row that is at neither of its keys, and a row without a
/// key that is as before the branch.
fn unexpected_rows(record: &UndoRecord, tables: &[Table], current: &[Option<Row>], mode: Mode) -> Vec<Dirty> {
    let first = record.first_images();
    let mut dirty = Vec::new();
    for ((row_entry, current), first) in record.rows.iter().zip(current).zip(&first) {
        let table = &tables[row_entry.table as usize];
        // A row is dirty unless it equals its after image or its first before image. In a table without a key, the latter does
        // not suffice: an inserted copy that is missing may have been changed rather than deleted.
        if row_entry.after == *current {
            continue;
        }
        let equals_before_image = current.as_ref() == *first;
        let may_have_been_changed = table.is_keyless() && mode == Mode::Ordinary;
        if !equals_before_image || may_have_been_changed {
            dirty.push(describe(table, row_entry, current.as_ref()));
        }
    }
    if mode == Mode::Ordinary {
        dirty.extend(vanished(record, tables, current, &first));
    }
    dirty
}

/// Checks the rows, and walks the changes from the last to the first to make the steps. In a forced undo, a moved row need not be
/// at its new key.
fn plan<'r>(record: &'r UndoRecord, tables: &[Table], current: &[Option<Row>], mode: Mode) -> Verdict<'r> {
    let dirty = unexpected_rows(record, tables, current, mode);
    if !dirty.is_empty() {
        return Verdict::Dirty(dirty);
    }
    // A row that is neither dirty nor as the branch has left it has its before image already.
    let is_restored =
        Vec::from_iter(record.rows.iter().zip(current).map(|(row, current)| row.after != *current));
    // Each row as the steps so far leave it.
    let mut state: Vec<Option<&Row>> = record.rows.iter().map(|row| row.after.as_ref()).collect();
    let mut steps = Vec::with_capacity(record.changes.len());
    let mut add_step = |rows: Vec<usize>, from: Option<&'r Row>, to: Option<&'r Row>| {
        steps.extend(Step::new(rows, from.map(Cow::Borrowed), to.map(Cow::Borrowed)));
    };
    for change in record.changes.iter().rev() {
        let at = change.row as usize;
        let before = change.before.as_ref();
        let at_old_key = std::mem::replace(&mut state[at], before);

        // The usual change has kept the row's key.
        let Some(to) = change.moved_to.map(|to| to as usize) else {
            if !is_restored[at] {
                add_step(vec![at], at_old_key, before);
            }
            continue;
        };

        // This change has moved the row from the entry `at` to the entry `to`. Move the same row back, so that references to its
        // other keys stay intact.
        let at_new_key = std::mem::take(&mut state[to]);
        if !is_restored[at] && !is_restored[to] {
            // That needs the row at its new key, and the old key free.
            if at_new_key.is_some() && at_old_key.is_none() {
                add_step(vec![at, to], at_new_key, before);
                continue;
            }
            if mode == Mode::Ordinary {
                let why =
                    "the undo record is inconsistent: a row with a changed key is missing at its new key";
                return Verdict::Damaged(why.to_owned());
            }
        }

        // The two keys are not as the move has left them, so each is restored by itself.
        if !is_restored[to] {
            add_step(vec![to], at_new_key, None);
        }
        if !is_restored[at] {
            add_step(vec![at], at_old_key, before);
        }
    }
    Verdict::Undo(steps)
}

/// Moved rows that are at neither their old nor their new key. They were deleted by a dirty write, and must
/// not be resurrected.
fn vanished(
    record: &UndoRecord,
    tables: &[Table],
    current: &[Option<Row>],
    first_images: &[Option<&Row>],
) -> Vec<Dirty> {
    // The original key of each moved row, by its final key.
    let mut origin: BTreeMap<usize, usize> = BTreeMap::new();
    for change in &record.changes {
        if let Some(to) = change.moved_to {
            let from = change.row as usize;
            let original = origin.remove(&from).unwrap_or(from);
            origin.insert(to as usize, original);
        }
    }
    let mut vanished = Vec::new();
    for (to, from) in origin {
        let row_entry = &record.rows[to];

        // The row existed before the branch, which has left it at the new key and left the old key free. If the old key is still
        // free, the ordinary check takes the missing row at the new key for restored.
        let was_left_at_new_key =
            row_entry.after.is_some() && record.rows[from].after.is_none() && first_images[from].is_some();
        if was_left_at_new_key && current[to].is_none() && current[from].is_none() {
            vanished.push(describe(&tables[row_entry.table as usize], row_entry, None));
        }
    }
    vanished
}

/// MySQL: the UPDATE that writes these columns of a restored row once more, because a trigger may have set them during the undo.
/// It gives them the values of `image`, and matches nothing if the row equals that. `row` is its index in the record. `None` if
/// there is no column, or if a value does not match its column's type.
pub fn rewrite_columns(
    table: &Table,
    record: &UndoRecord,
    row: usize,
    image: &Row,
    columns: &BTreeSet<usize>,
) -> Option<Statement<'static>> {
    if columns.is_empty() {
        return None;
    }
    mysql::rewrite(table, &record.rows[row], image, columns).map(Statement::from)
}

/// Splits an in-place update in two, with NULL in the changing unique columns in between. This resolves rows
/// that swapped unique values. None if no such column is nullable, or the step is of another kind.
///
/// `nullable` has a flag for each column. If two rows have swapped 'a' and 'b', neither can be restored first. With the split,
/// one becomes NULL, the other takes its value back, and the first then takes its own.
pub fn apart<'r>(
    record: &UndoRecord,
    tables: &[Table],
    whole: &Step<'r>,
    nullable: &[bool],
) -> Option<[Step<'r>; 2]> {
    let (&[at], Some(from), Some(to)) = (whole.rows.as_slice(), &whole.from, &whole.to) else { return None };
    let table = &tables[record.rows[at].table as usize];
    let mut between = from.clone().into_owned();
    for column in unique_columns(table) {
        // Only a column that gets another non-NULL value can conflict.
        let gets_other_value = from.0[column] != to.0[column] && to.0[column].is_some();
        if gets_other_value && nullable.get(column) == Some(&true) {
            between.0[column] = None;
        }
    }
    let part = |from, to| Step::new(vec![at], Some(from), Some(to));
    Some([part(from.clone(), Cow::Owned(between.clone()))?, part(Cow::Owned(between), to.clone())?])
}

/// Splits an in-place update of unique values into a DELETE and an INSERT. This resolves rows that swapped values
/// which cannot be NULL. None if the step is of another kind.
pub fn recreated<'r>(record: &UndoRecord, tables: &[Table], whole: &Step<'r>) -> Option<[Step<'r>; 2]> {
    let (&[at], Some(from), Some(to)) = (whole.rows.as_slice(), &whole.from, &whole.to) else { return None };
    let table = &tables[record.rows[at].table as usize];

    // `derived` has the keys on expressions and generated columns. Such a unique index may use any column. A key that `links`
    // belongs to a foreign key, and does not count.
    let has_expression = table.derived.iter().any(|index| !index.links());
    let may_change_unique_value =
        has_expression || unique_columns(table).any(|column| from.0[column] != to.0[column]);
    if !may_change_unique_value {
        return None;
    }
    let part = |from, to| Step::new(vec![at], from, to);
    Some([part(Some(from.clone()), None)?, part(None, Some(to.clone()))?])
}

/// The columns of the unique keys, apart from the row key. Of an index on expressions (`derived`), only the parts that are plain
/// columns count.
fn unique_columns(table: &Table) -> impl Iterator<Item = usize> {
    let derived = table.derived.iter().filter(|index| !index.links()).flat_map(|index| &index.parts);
    let unique = table.uniques.iter().flat_map(|key| &key.parts).map(|part| part.column);
    unique.chain(derived.filter_map(|part| table.column(&part.value)))
}

/// The report for a dirty row.
fn describe(table: &Table, row_entry: &RowEntry, current: Option<&Row>) -> Dirty {
    let (what, columns) = match (&row_entry.after, current) {
        (Some(after), Some(current)) => {
            let differs = |n: &usize| after.0[*n] != current.0[*n];
            let columns =
                (0..table.columns.len()).filter(differs).map(|n| table.columns[n].name.clone()).collect();
            ("was changed by someone else", columns)
        }
        (Some(_), None) if table.is_keyless() => ("was changed or deleted by someone else", Vec::new()),
        (Some(_), None) => ("was deleted by someone else", Vec::new()),
        (None, _) => ("was inserted again by someone else", Vec::new()),
    };
    Dirty { table: table.full_name(), key: row_entry.shown.to_string(), columns, what }
}
