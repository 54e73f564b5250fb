//! What an undo does about the triggers of a MySQL table, which it cannot switch off.
//!
//! The proxy has checked the triggers when the write ran. The undo does not rely on that check, because the triggers may have
//! changed since, or an older release may have made it. The undo lets every trigger fire whose changes it can see, and corrects
//! those changes by an UPDATE. It is blocked if a row then differs from its before image.
//!
//! A *step* of the undo changes one row. Its `from` is the row as it is, and its `to` is the before image. A step without `from`
//! is an INSERT, and one without `to` is a DELETE. Its `rows` are indexes into the record's rows: one, or two if the row's key
//! has changed. A trigger *advances* a column if it sets it to the current time or increases it by a constant. Such a column
//! cannot be restored, so it is not compared.
//!
//! An `Entry` is a table's definition in the catalog. `entries` has one for each table of the undo record, in the record's order.

use super::stop::Stop;
use atone_proxy_config::WriteRules;
use atone_proxy_database::Entry;
use atone_sql::{mysql::analyze::Verb, table::Row};
use atone_undo_log::{
    record::UndoRecord,
    reverse::{Statement, Step, rewrite_columns},
};
use std::{collections::BTreeSet, sync::Arc};

/// Blocks an undo whose steps would fire a trigger with effects beyond their own rows.
pub(crate) fn check(
    record: &UndoRecord,
    entries: &[Arc<Entry>],
    steps: &[Step<'_>],
    rules: &WriteRules,
) -> Result<(), Stop> {
    for step in steps {
        let entry = &entries[record.rows[step.rows[0]].table as usize];

        // These are the triggers that the undo fires. There are none on PostgreSQL.
        if entry.analyzed_triggers().is_empty() {
            continue;
        }

        // Find the statements that this step runs, and so the triggers that it fires.
        let events: &[Verb] = match (&step.from, &step.to) {
            (None, _) if entry.columns_set_in_undo(Verb::Insert).is_empty() => &[Verb::Insert],
            // A trigger sets columns of the inserted row, so `correction` follows with an UPDATE.
            (None, _) => &[Verb::Insert, Verb::Update],
            (_, None) => &[Verb::Delete],
            (Some(_), Some(_)) => &[Verb::Update],
        };

        // A trigger is *unverifiable* if it writes rows that were not captured, or changes the key of its own row. The final
        // comparison with the before images would not see that.
        if let Some(why) = events.iter().find_map(|event| entry.unverifiable_trigger(*event, rules)) {
            return Err(Stop::Blocked(format!(
                "table {} has triggers now, which the undo would fire: {why}",
                entry.name
            )));
        }
    }
    Ok(())
}

/// For a step that has inserted a row again: the UPDATE that gives it its old values where a trigger has set others. It must run
/// before the next step, because the trigger might give the next row the same value in a unique column.
pub(crate) fn correction(entry: &Entry, record: &UndoRecord, step: &Step<'_>) -> Option<Statement<'static>> {
    if step.from.is_some() || entry.analyzed_triggers().is_empty() {
        return None;
    }
    let columns = entry.columns_set_in_undo(Verb::Insert);
    rewrite_columns(entry.table.as_ref().ok()?, record, *step.rows.last()?, step.to.as_deref()?, &columns)
}

/// A row that is not as its before image after the undo's steps.
pub(crate) struct Difference<'r> {
    record: &'r UndoRecord,
    pub entry: &'r Entry,
    /// The index of the row in the record.
    row: usize,
    before: Option<&'r Row>,
    /// The columns that differ. It is empty if the row is missing, or exists although it should not.
    columns: BTreeSet<usize>,
}

impl<'r> Difference<'r> {
    /// Compares the rows with their first before images, in all columns but those that triggers advance. It skips the rows of
    /// tables without a key, which the undo verifies by counting equal rows. `now` has each row of the record as the undo has
    /// left it, in the record's order, and `None` for a row that does not exist.
    pub(crate) fn all(record: &'r UndoRecord, entries: &'r [Arc<Entry>], now: &[Option<Row>]) -> Vec<Self> {
        let advanced = Vec::from_iter(entries.iter().map(|entry| entry.columns_advanced_by_triggers()));
        let mut differences = Vec::new();
        for (row, (now, before)) in now.iter().zip(record.first_images()).enumerate() {
            if record.rows[row].key.is_empty() || now.as_ref() == before {
                continue;
            }
            let table = record.rows[row].table as usize;
            let mut columns = BTreeSet::new();
            if let (Some(Row(now)), Some(Row(before))) = (now, before) {
                columns.extend(
                    (0..before.len()).filter(|at| now[*at] != before[*at] && !advanced[table].contains(at)),
                );
                if columns.is_empty() {
                    continue;
                }
            }
            differences.push(Self { record, entry: &entries[table], row, before, columns });
        }
        differences
    }

    /// Whether a trigger that the undo's UPDATE fires may set one of the differing columns.
    fn may_be_from_trigger(&self) -> bool {
        !self.entry.columns_set_in_undo(Verb::Update).is_disjoint(&self.columns)
    }

    /// The UPDATE that writes the differing columns once more, if a trigger may have set them. It fires the trigger again, so it
    /// helps only if that now leaves them alone, as one does that reacts to a change of another column. The caller tries it once,
    /// and blocks the undo if the row still differs.
    pub(crate) fn correction(&self) -> Option<Statement<'static>> {
        if !self.may_be_from_trigger() {
            return None;
        }
        rewrite_columns(self.entry.table.as_ref().ok()?, self.record, self.row, self.before?, &self.columns)
    }

    /// Why the rollback is blocked.
    pub(crate) fn reason(&self) -> String {
        // `shown` is the row's key, formatted for display.
        let row = &self.record.rows[self.row];
        let mut reason =
            format!("{} row {} does not match its before image after the undo", self.entry.name, row.shown);
        if self.may_be_from_trigger() {
            let shape = &self.record.tables[row.table as usize];
            let names = Vec::from_iter(self.columns.iter().map(|at| shape.columns[*at].name.as_str()));
            reason += &format!(
                ", because a trigger changes {}. Run the statements of atone check --sql directly on the database, and retry",
                names.join(", ")
            );
        }
        reason
    }
}
