//! Finds the transactions whose undecided rows a read has met.
//!
//! A read has met a changed row if the row's before or after image meets the read's condition on that table, and the change
//! concerns a column that the read uses. An inserted or deleted row concerns all. Counter updates concern nobody, because their
//! readers expect the value to move.

use super::{
    reader::{Coverage, Read, ReadStatement, Reader, SnapshotRule, StatementEvaluator, Unexamined},
    table_uses::{TablePart, TableUses},
};
use crate::isolation::{
    matching::Evaluator,
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{
    CallError, Xid,
    client::ReadEnd,
    planted::{Bug, planted},
    view::{Database, Moment, SeenBranch},
};
use atone_undo_log::record::{Effect, Shape, UndoRecord};
use std::{collections::BTreeSet, sync::Arc};

/// A branch that a read may have seen.
pub(super) struct Suspect {
    pub seen: SeenBranch,
    /// `None` if its images cannot be read. Any of its rows may then meet the read's condition.
    pub record: Option<Arc<UndoRecord>>,
}

/// A row that a suspect has changed.
#[derive(Clone, Copy)]
pub(super) struct ChangedRow<'a> {
    pub suspect: &'a Suspect,
    shape: &'a Shape,
    effect: Effect<'a>,
}

impl ChangedRow<'_> {
    /// Whether the row is in this table, and has changed in one of these columns.
    pub fn concerns(&self, part: &TablePart) -> bool {
        part.rows.entry.is(self.shape) && self.effect.changes(self.shape, part.columns.as_deref())
    }
}

/// Adds their records to these branches, and leaves out those that had not committed locally.
pub(super) async fn with_records(undecided: &UndecidedRows, mut branches: Vec<SeenBranch>) -> Vec<Suspect> {
    if planted(Bug::ForgetUndoneReads) {
        branches.retain(|seen| !seen.is_undone());
    }
    let listed = Vec::from_iter(branches.iter().map(|seen| seen.branch.clone()));
    let mut suspects = Vec::new();
    for (seen, images) in branches.into_iter().zip(undecided.images(&listed).await) {
        let has_rolled_back =
            || undecided.view().peek(|view| view.is_rolled_back(seen.branch.xid)) != Some(false);
        let record = match images {
            Images::Known(record) => Some(record),
            Images::Undone => undecided.cached(seen.branch.id),
            Images::Unreadable => None,
            // The record is deleted soon after its undo.
            Images::Absent if seen.is_undone() || has_rolled_back() => None,
            Images::Absent => continue,
        };
        suspects.push(Suspect { seen, record });
    }
    suspects
}

/// The rows of these suspects that concern a part of a table.
pub(super) fn changed_rows<'a>(suspects: &'a [Suspect], part: &TablePart) -> Vec<ChangedRow<'a>> {
    let mut rows = Vec::new();
    for suspect in suspects {
        let Some(record) = &suspect.record else { continue };
        let changes = record
            .effects()
            .filter(|effect| !effect.is_counter_update && effect.before != effect.row.after.as_ref());
        let all = changes.map(|effect| ChangedRow {
            suspect,
            shape: &record.tables[effect.row.table as usize],
            effect,
        });
        rows.extend(all.filter(|row| row.concerns(part)));
    }
    rows
}

/// For each of these rows, whether it meets a statement's condition before or after its change.
pub(super) async fn are_met<E: Evaluator>(
    evaluator: &mut E,
    part: &TablePart,
    rows: &[ChangedRow<'_>],
) -> Result<Vec<bool>, E::Stop> {
    let mut places = Vec::new();
    let mut images = Vec::new();
    for (place, row) in rows.iter().enumerate() {
        for image in row.effect.before.into_iter().chain(&row.effect.row.after) {
            places.push(place);
            images.push((row.shape, image));
        }
    }
    let mut met = vec![false; rows.len()];
    for (place, may_match) in places.into_iter().zip(part.rows.may_match(evaluator, &images).await?) {
        met[place] |= may_match;
    }
    Ok(met)
}

/// The writers whose rows a read has met, and that have not committed. `None` stands for one that the view does not know.
pub(super) async fn writers_met<R: Reader>(
    undecided: &UndecidedRows,
    reader: &mut R,
    read: &Read<R::Statement>,
) -> Result<BTreeSet<Option<Xid>>, Unexamined<R::Stop>> {
    // The view has all that the read can have seen if it has been current since. Most of those branches have committed by now.
    let widest = read.window(SnapshotRule::Unknown);
    let was_current = widest.until != Moment::FUTURE;
    let may_have_shown =
        |view: &Database| view.may_have_shown(widest.since, read.xid, || read.statement.table_names());
    if was_current && undecided.view().peek(may_have_shown) == Some(false) {
        return Ok(BTreeSet::new());
    }

    let uses = reader.uses(&read.statement).await.map_err(Unexamined::Stop)?;
    let TableUses::Known(uses) = &*uses else {
        return Box::pin(writers_of_named_tables(undecided, read)).await.map_err(Unexamined::NoLeader);
    };
    let parts = Vec::from_iter(
        uses.read.iter().filter(|part| read.coverage == Coverage::AllTables || part.is_restricted()),
    );
    if !was_current && !parts.is_empty() {
        let tables = || Some(parts.iter().map(|part| part.rows.entry.name.clone()).collect());
        if undecided.look(tables, may_have_shown).await.map_err(Unexamined::NoLeader)? != Some(true) {
            return Ok(BTreeSet::new());
        }
    }

    let mut writers = BTreeSet::new();
    for part in parts {
        writers.extend(
            Box::pin(writers_of_part(undecided, reader, read, part)).await.map_err(Unexamined::Stop)?,
        );
    }
    Ok(writers)
}

/// All writers that a read may have seen in the tables that it names, whatever their rows.
async fn writers_of_named_tables<S: ReadStatement>(
    undecided: &UndecidedRows,
    read: &Read<S>,
) -> Result<BTreeSet<Option<Xid>>, CallError> {
    let names = read.statement.table_names();
    if names.is_empty() {
        return Ok(BTreeSet::new());
    }
    let window = read.window(SnapshotRule::Unknown);
    let writers = undecided.look(|| None, |view| view.writers_seen_by_name(window, read.xid, names)).await?;
    Ok(writers.unwrap_or_default())
}

async fn writers_of_part<R: Reader>(
    undecided: &UndecidedRows,
    reader: &mut R,
    read: &Read<R::Statement>,
    part: &TablePart,
) -> Result<Vec<Option<Xid>>, R::Stop> {
    // List the branches. A read by key meets only the writers of that key, however many branches its table has.
    let table = &part.rows.entry.name;
    let row = part.rows.only_row(&StatementEvaluator { reader, statement: &read.statement });
    let seen_in = |window| {
        undecided.view().peek(|view| view.seen_in(window, read.xid, table, row.as_ref())).unwrap_or_default()
    };
    let mut seen = seen_in(read.window(SnapshotRule::Unknown));
    if seen.branches.is_empty() && !seen.is_incomplete {
        return Ok(Vec::new());
    }
    // The session may have to ask the server for its isolation level, so that comes only now.
    if read.snapshot.is_some() {
        seen = seen_in(read.window(reader.snapshot_rule().await?));
    }
    let mut writers = Vec::new();
    if seen.is_incomplete && !undecided.are_unenlisted(Some(std::slice::from_ref(table))).await {
        writers.push(None);
    }

    // Compare their rows with the read.
    let suspects = with_records(undecided, seen.branches).await;
    writers.extend(
        suspects
            .iter()
            .filter(|suspect| suspect.record.is_none())
            .map(|suspect| Some(suspect.seen.branch.xid)),
    );
    let rows = changed_rows(&suspects, part);
    let met = are_met(&mut StatementEvaluator { reader, statement: &read.statement }, part, &rows).await?;
    writers.extend(
        rows.iter().zip(met).filter(|(_, is_met)| *is_met).map(|(row, _)| Some(row.suspect.seen.branch.xid)),
    );
    Ok(writers)
}

/// The transactions other than `xid` whose undecided rows a statement would meet if it ran now, in any of the tables that it reads.
/// This is only advice, since the view may lack the newest branches.
pub async fn undecided_writers<R: Reader>(
    undecided: &UndecidedRows,
    reader: &mut R,
    statement: R::Statement,
    xid: Option<Xid>,
) -> Result<BTreeSet<Xid>, R::Stop> {
    let now = undecided.view().now();
    let read = Read {
        statement,
        xid,
        since: now,
        end: ReadEnd::At(now),
        snapshot: None,
        coverage: Coverage::AllTables,
        is_autocommit: false,
    };
    match writers_met(undecided, reader, &read).await {
        Ok(writers) => Ok(writers.into_iter().flatten().collect()),
        Err(Unexamined::Stop(stop)) => Err(stop),
        // The examination after the statement needs a leader too.
        Err(Unexamined::NoLeader(_)) => Ok(BTreeSet::new()),
    }
}
