//! Reads the watched rows around a statement, and adds their difference to the branch.
//!
//! A *watched* row is one that the statement may change (`super::watch`). It is locked and read before the statement, and read
//! again afterwards.
//!
//! A `Watch` has one `Watched` for each table, with the rows `before` and `after`, and the `effect` that the statement may have
//! on them. Parent tables come before their *children*, which reference them by foreign keys. A `Difference` is the result of
//! comparing the rows of one table. The caller runs `read_before`, the statement, `read_after` and `record_differences`, in that
//! order.
//!
//! A row without a key cannot be read again by key. There the service account reads a *scope*, which is a part of the table that
//! holds the watched rows, before and after the statement. It reads with `Visibility::Latest`, which includes uncommitted
//! changes, while `Visibility::Committed` gives the last committed version of each row.
//!
//! `altered` is the error for an image that does not fit the table's description.

use super::{
    images,
    steps::{refuse_inexact, refuse_too_large},
    watch::{Difference, KeptRows, NewValues, Watch, Watched, WatchedScope},
    write_error::{WriteError, aborted, altered, table_of, too_many},
};
use crate::{link::Link, plan::RowEffect, transaction::Branch};
use atone_proxy_branch::{ClientError, ErrorKind, resource::Resource};
use atone_proxy_database::Visibility;
use atone_sql::table::{Captured, Datum, Table};
use atone_undo_log::images::mysql as mysql_images;
use std::collections::HashSet;

/// The error for a statement whose rows were not all found. `hint` names a possible cause other than a race.
pub(crate) fn unverified(table: &str, hint: &str) -> WriteError {
    let message = format!(
        "the rows of {table} that the statement wrote could not all be identified: another session changed such rows \
         at the same time, or {hint}. The local transaction was rolled back; retry it"
    );
    WriteError::Aborted(ClientError::new(ErrorKind::Retry, message))
}

/// Reads images through the service account, without locks. Fails if there are more than `max_rows`.
pub(crate) async fn read_as_service(
    link: &Link,
    table: &Table,
    visibility: Visibility,
    queries: &[String],
) -> Result<Vec<Captured>, WriteError> {
    let max_rows = link.resource.max_rows;
    let queries: Vec<String> =
        queries.iter().map(|query| format!("{query} LIMIT {}", max_rows + 1)).collect();
    let rows: Vec<_> = link.mysql.read_rows(visibility, &queries).await?.into_iter().flatten().collect();
    if rows.len() > max_rows {
        return Err(too_many());
    }
    rows.into_iter().map(|row| mysql_images::decode(table, row).ok_or_else(altered)).collect()
}

/// The last step before the statement. It refuses JSON values that the undo could not restore, and reads the scope of each table
/// without a key.
pub(crate) async fn read_before(link: &mut Link, watch: &mut Watch) -> Result<(), WriteError> {
    for watched in watch.tables.iter_mut().filter(|watched| !watched.before.is_empty()) {
        let table = table_of(&watched.entry)?;
        let effect = &watched.effect;

        // The undo writes all columns of a row that it inserts again, and otherwise only those that may change.
        let reinserted = effect.deletes || table.is_keyless() || effect.assigns(table, &table.key);
        let is_written_by_undo = |column| {
            let is_this_column = |name: &String| table.column(name) == Some(column);
            reinserted
                || effect.changes(table, column)
                || watched.entry.columns_set_by_triggers().any(is_this_column)
        };
        refuse_inexact(&mut link.server, table, &watched.before, is_written_by_undo).await?;
        if table.is_keyless() {
            let query = watched.scope_of_rows(table).ok_or_else(altered)?.query(table);
            let copies =
                read_as_service(link, table, Visibility::Latest, std::slice::from_ref(&query)).await?;
            watched.scope = Some(WatchedScope { query, before: copies });
        }
    }
    Ok(())
}

/// Reads the watched rows again after the statement, apart from those that have their after images already.
pub(crate) async fn read_after(link: &mut Link, watch: &mut Watch) -> Result<(), WriteError> {
    for watched in &mut watch.tables {
        let table = table_of(&watched.entry)?;
        if let Some(WatchedScope { query, .. }) = &watched.scope {
            let query = std::slice::from_ref(query);
            watched.after = read_as_service(link, table, Visibility::Latest, query).await?;
            continue;
        }

        // `gone` gives the watched rows that have no after image so far.
        let queries = mysql_images::image_of_rows(table, &mysql_images::keys_of(table, watched.gone()));
        let rows = images::read_own(&mut link.server, table, &queries.ok_or_else(altered)?).await?;
        watched.after.extend(rows);
    }
    Ok(())
}

/// Adds `rows`, which were found and locked only after the statement, as after images. Such a row is new unless it existed
/// before. If this branch has written the row earlier, the branch's last change of it says whether it existed. Otherwise it
/// existed if it is in the committed data, which the row lock keeps as it was. A row that existed also gets a before image.
pub(crate) async fn add_late_rows(
    link: &Link,
    branch: &Branch,
    watched: &mut Watched,
    mut rows: Vec<Captured>,
) -> Result<(), WriteError> {
    if rows.is_empty() {
        return Ok(());
    }
    let entry = watched.entry.clone();
    let table = table_of(&entry)?;

    // Leave out the rows that have an after image already.
    let mut known: HashSet<Datum> = watched.after.iter().map(|row| row.key.bytes.clone()).collect();
    rows.retain(|row| known.insert(row.key.bytes.clone()));

    // Find the before images of the rows that were not watched. `existence` has each row that the branch has written, and whether
    // it has left that row in place.
    let existence = branch.existence(&entry.name);
    let unwatched = || rows.iter().filter(|row| !watched.has(row));
    let left_by_branch = unwatched().filter(|row| existence.get(&*row.key.bytes) == Some(&true));
    let unknown_to_branch = unwatched().filter(|row| !existence.contains_key(&*row.key.bytes));

    // A row that the branch has written earlier is taken to be unchanged, so its current image also serves as its before image.
    // If the statement has changed such a row after all, the differences fall short of the server's count of written rows. The
    // callers compare the two, and then fail the capture.
    let own: Vec<Captured> = left_by_branch.cloned().collect();
    let queries = mysql_images::image_without_lock(table, &mysql_images::keys_of(table, unknown_to_branch));
    let committed =
        read_as_service(link, table, Visibility::Committed, &queries.ok_or_else(altered)?).await?;

    // A committed row that was not watched has been written by another session just before the statement. Its children and its
    // JSON were not examined. So the capture fails if the statement may have cascaded from it, or has overwritten such JSON.
    let current_images: HashSet<_> = rows.iter().map(|row| &row.row).collect();
    let effect = &watched.effect;
    let cascades = effect.cascades(&entry).next().is_some();
    let cannot_be_undone = |row: &Captured| {
        let is_changed = !current_images.contains(&row.row);
        let may_have_cascaded = cascades && (effect.deletes || is_changed);
        may_have_cascaded || (is_changed && has_inexact_json(table, row))
    };
    if committed.iter().any(cannot_be_undone) {
        return Err(aborted(&format!(
            "another session wrote the same row of {} at the same time",
            entry.name
        )));
    }

    // Add the before images. The empty effect adds nothing to what may happen to the rows.
    watched.add(&[own, committed].concat(), &RowEffect::default(), NewValues::Any);
    watched.after.extend(rows);
    Ok(())
}

/// Whether a row has a JSON value that its text may not restore exactly.
fn has_inexact_json(table: &Table, row: &Captured) -> bool {
    let mut values = table.columns.iter().zip(&row.row.0);
    values.any(|(column, value)| value.as_ref().is_some_and(|value| column.kind.needs_confirmation(value)))
}

/// Adds the differences to the branch. Children come first, so that the undo, which runs backwards, restores a deleted parent
/// before its children. `kept_rows` says whether the watched rows that have stayed unchanged get shared global locks, as the row
/// that makes an INSERT IGNORE skip does. It applies only to the first table, which is the statement's own.
pub(crate) fn record_differences(
    resource: &Resource,
    branch: &mut Branch,
    differences: Vec<Difference>,
    kept_rows: KeptRows,
) -> Result<(), WriteError> {
    // Fail if the branch would have too many rows. The 0 is the number of added bytes: `watch_with_children` has checked the size
    // of the watched rows before the statement.
    refuse_too_large(resource, branch, differences.iter().map(Difference::len).sum(), 0)?;
    for (at, difference) in differences.into_iter().enumerate().rev() {
        difference.add_to(branch, if at == 0 { kept_rows } else { KeptRows::Irrelevant });
    }
    Ok(())
}
