//! Completes the images of a write that was planned just before its table gained columns.
//!
//! The branch holds the row locks and has not committed, so the service account still sees the new columns' old values.

use super::images::read_after_images;
use crate::{
    backend::{Entry, MySql},
    mysql::link::ServerConnection,
    txn::{AfterImages, Branch, Change, CommitError},
};
use atone_undo_log::table::{Captured, Row, Table};
use std::collections::HashMap;

/// Converts the branch to the current definitions of its tables, and returns its after images. `None` if the keys or the
/// side effects of its writes may differ.
pub async fn recapture(
    server: &mut ServerConnection,
    mysql: &MySql,
    branch: &mut Branch,
) -> Result<Option<AfterImages>, CommitError> {
    for at in 0..branch.tables.len() {
        let old = branch.tables[at].clone();
        let Ok(before) = &old.table else { return Ok(None) };
        let new = mysql.read_table(&before.schema, &before.name).await.map_err(CommitError::Backend)?;
        // A later statement may have captured the same rows under the new definition.
        let is_sole = branch.tables.iter().filter(|other| other.name == old.name).count() == 1;
        let Some(new) = new.filter(|new| is_sole && extends(new, &old)) else { return Ok(None) };
        if let Ok(table) = &new.table
            && table.columns != before.columns
        {
            let mut changes: Vec<_> =
                branch.changes.iter_mut().filter(|change| change.table() == at).collect();
            if !add_columns(mysql, &mut changes, before, table).await? {
                return Ok(None);
            }
        }
        branch.tables[at] = new;
    }
    read_after_images(server, branch, false).await.map(Some)
}

fn extends(new: &Entry, old: &Entry) -> bool {
    let (Ok(table), Ok(before)) = (&new.table, &old.table) else { return false };
    (&new.triggers, &new.cascades) == (&old.triggers, &old.cascades)
        && table.has_the_keys_of(before)
        && before.columns.iter().all(|column| table.columns.contains(column))
}

/// False if a before image has no committed row, because the branch has inserted or moved it.
async fn add_columns(
    mysql: &MySql,
    changes: &mut [&mut Change],
    before: &Table,
    table: &Table,
) -> Result<bool, CommitError> {
    let places: Vec<Option<usize>> = table.columns.iter().map(|column| before.column(&column.name)).collect();
    let mut images: Vec<&mut Captured> = Vec::new();
    let widen =
        |image: &mut Captured| image.row = Row(places.iter().map(|at| image.row.0[(*at)?].take()).collect());
    for change in changes {
        match change {
            Change::Updated(_, image) | Change::Deleted(_, image) => {
                widen(image);
                images.push(image);
            }
            // Only their keys are used.
            Change::Resolved(_, rows) => rows.iter_mut().for_each(widen),
            Change::Locked { .. } => {}
            Change::Moved(..) | Change::Inserted(..) | Change::Left { .. } => return Ok(false),
        }
    }
    let committed = mysql
        .committed_rows(table, &Vec::from_iter(images.iter().map(|image| &**image)))
        .await
        .map_err(CommitError::Backend)?;
    let committed: HashMap<_, _> = committed.into_iter().map(|found| (found.key.bytes, found.row)).collect();
    for image in images {
        let Some(Row(values)) = committed.get(&image.key.bytes) else { return Ok(false) };
        for at in (0..places.len()).filter(|at| places[*at].is_none()) {
            // The statement may have overwritten it, and was not checked for that.
            if values[at].as_ref().is_some_and(|value| !table.columns[at].kind.is_exact(value)) {
                return Ok(false);
            }
            image.row.0[at].clone_from(&values[at]);
        }
    }
    Ok(true)
}
