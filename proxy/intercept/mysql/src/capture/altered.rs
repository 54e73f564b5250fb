//! Completes the row images of a branch that has captured its rows by an outdated definition of a table, which lacked new
//! columns. It runs before the local commit, if the proxy then finds that one of the branch's tables has changed.
//!
//! After a concurrent `ALTER TABLE … ADD COLUMN`, the before images lack the new columns. The branch holds the row locks and has
//! not committed, so the service account still sees the new columns' old values.
//!
//! A `Change` is one entry of the branch's write set, and names its table by an index into `Branch::tables`. An `Entry` is a
//! table's definition. Two kinds of change need no work here: `Locked` has only a key, and `Returned` occurs only on PostgreSQL.

use super::images::read_after_images;
use crate::{link::ServerConnection, transaction::Branch};
use atone_proxy_branch::{AfterImages, Change, CommitError};
use atone_proxy_database::{Entry, MySql};
use atone_sql::table::{Captured, Row, Table};
use std::collections::HashMap;

/// A before image that lacks the values of new columns.
struct Incomplete {
    /// The index of its change.
    change: usize,
    /// The indexes of the new columns, in the new definition.
    new_columns: Vec<usize>,
    /// The row's committed version. `None` if the branch has inserted or moved the row.
    committed: Option<Row>,
}

/// Converts the branch to the current definitions of its tables, and returns its after images. `None` if its writes may have had
/// other rows, keys or side effects than were captured.
pub(crate) async fn recapture(
    server: &mut ServerConnection,
    mysql: &MySql,
    branch: &mut Branch,
) -> Result<Option<AfterImages>, CommitError> {
    let mut incomplete = Vec::new();
    let mut current = Vec::new();

    // Read each table's current definition, and add its new columns to the images. `insert_order` also has the generated columns,
    // which images leave out.
    for (at, old) in branch.tables.clone().iter().enumerate() {
        let Ok(before) = &old.table else { return Ok(None) };
        let new = mysql.read_table(&before.schema, &before.name).await.map_err(CommitError::Backend)?;
        let Some(new) = new.filter(|new| extends(new, old)) else { return Ok(None) };
        if let Ok(table) = &new.table
            && (table.columns != before.columns || table.insert_order != before.insert_order)
        {
            // `assumed_columns` lists the tables with a write whose capture relied on the old list of columns, such as an INSERT
            // that names no columns. That write may have had other rows than were captured. In a table without a key, the
            // committed version of a row cannot be found.
            if branch.specific.assumed_columns.contains(&at) || table.is_keyless() {
                return Ok(None);
            }
            incomplete.extend(add_columns(mysql, branch, at, before, table).await?);
        }
        current.push(new);
    }

    // Read the after images under the new definitions, and fill in the new columns of the before images.
    for (at, entry) in current.into_iter().enumerate() {
        branch.redefine(at, entry);
    }
    // The count of opened tables only serves to detect DDL, which the caller has found already.
    let counts_opened_tables = false;
    let after = read_after_images(server, branch, counts_opened_tables).await?;
    for image in incomplete {
        if complete(branch, image, &after).is_none() {
            return Ok(None);
        }
    }
    Ok(Some(after))
}

/// Whether the new definition at most adds columns to the old one. It must have the same keys, triggers and cascades, and the
/// same expressions that depend on the session, mostly on its time zone (`zoned`).
fn extends(new: &Entry, old: &Entry) -> bool {
    let (Ok(table), Ok(before)) = (&new.table, &old.table) else { return false };
    new.triggers == old.triggers
        && new.cascades == old.cascades
        && new.as_mysql().zoned == old.as_mysql().zoned
        && table.has_the_keys_of(before)
        && before.columns.iter().all(|column| table.columns.contains(column))
}

/// Gives the images of table number `at` the new columns, still without values. `before` is its old definition, and `table` its
/// new one. Returns the before images, which `complete` must fill in.
async fn add_columns(
    mysql: &MySql,
    branch: &mut Branch,
    at: usize,
    before: &Table,
    table: &Table,
) -> Result<Vec<Incomplete>, CommitError> {
    // For each column of the new definition: its index in the old one, or `None` if it is new.
    let places: Vec<Option<usize>> = table.columns.iter().map(|column| before.column(&column.name)).collect();
    let widen = |image: &mut Captured| {
        let values = places.iter().map(|place| place.and_then(|old_index| image.row.0[old_index].take()));
        image.row = Row(values.collect());
    };
    let mut images = Vec::new();
    for (change, own) in branch.changes.iter_mut().enumerate().filter(|(_, change)| change.table() == at) {
        // Widen the images of new rows here: of a row under its new key (`Moved`), and of inserted rows that have been read
        // (`Resolved`). Only their keys are used, so they need no values. The before images follow below.
        match own {
            Change::Moved(_, _, to) => widen(to),
            Change::Resolved(_, rows) => rows.iter_mut().for_each(widen),
            Change::Updated(..)
            | Change::Deleted(..)
            | Change::Inserted(..)
            | Change::Returned { .. }
            | Change::Locked { .. } => {}
        }
        if let Some(image) = before_image(own) {
            widen(image);
            images.push((change, &*image));
        }
    }

    // Read the committed versions of those rows, which have the missing values.
    let rows = Vec::from_iter(images.iter().map(|(_, image)| *image));
    let committed = mysql.committed_rows(table, &rows).await.map_err(CommitError::Backend)?;
    let committed: HashMap<_, _> = committed.into_iter().map(|found| (found.key.bytes, found.row)).collect();
    let new_columns = Vec::from_iter((0..places.len()).filter(|at| places[*at].is_none()));
    let incomplete = |(change, image): (usize, &Captured)| Incomplete {
        change,
        new_columns: new_columns.clone(),
        committed: committed.get(&image.key.bytes).cloned(),
    };
    Ok(images.into_iter().map(incomplete).collect())
}

/// Fills in the new columns of one before image. `None` if their values are unknown, or may not be restorable.
///
/// A row without a committed version takes the values of its after image. That is enough, because the branch has inserted or
/// moved such a row. Its before image is only an intermediate state, which the undo passes through.
fn complete(branch: &mut Branch, incomplete: Incomplete, after: &AfterImages) -> Option<()> {
    let change = &mut branch.changes[incomplete.change];
    let at = change.table();
    let table = branch.tables[at].table.as_ref().ok()?;
    let image = before_image(change)?;
    let present = || Some(&after.get(&(at, image.key.bytes.clone()))?.row);
    let Row(values) = incomplete.committed.as_ref().or_else(present)?;
    for column in incomplete.new_columns {
        // The server must confirm that some JSON values can be restored exactly. The statement may have overwritten such a value,
        // and was not checked for that.
        if values[column].as_ref().is_some_and(|value| table.columns[column].kind.needs_confirmation(value)) {
            return None;
        }
        image.row.0[column].clone_from(&values[column]);
    }
    Some(())
}

fn before_image(change: &mut Change) -> Option<&mut Captured> {
    match change {
        Change::Updated(_, image) | Change::Deleted(_, image) | Change::Moved(_, image, _) => Some(image),
        Change::Inserted(..) | Change::Resolved(..) | Change::Returned { .. } | Change::Locked { .. } => None,
    }
}
