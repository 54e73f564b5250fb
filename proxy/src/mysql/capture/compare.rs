//! Reads the watched rows around a statement, and adds their difference to the branch.

use super::{
    images,
    watch::{Difference, Effect, Watch, Watched},
    write::{refuse_inexact, refuse_too_large},
    write_error::{StatementError, WriteError, aborted, altered, too_many, write_error},
};
use crate::{
    backend::Visibility,
    mysql::Connection,
    resource::Resource,
    txn::{Branch, ClientError, ErrorKind},
};
use atone_undo_log::{
    mysql::capture,
    table::{Captured, Table},
};
use std::collections::HashSet;

/// The error for a statement whose rows were not all found. `hint` says what else than a race may be the cause.
pub fn unverified(table: &str, hint: &str) -> WriteError {
    let message = format!(
        "the rows of {table} that the statement wrote could not all be identified: another session changed such rows \
         at the same time, or {hint}. The local transaction was rolled back; retry it"
    );
    StatementError::Aborted(ClientError::new(ErrorKind::Retry, message)).into()
}

impl Watched {
    pub fn table(&self) -> Result<&Table, WriteError> {
        self.entry.table.as_ref().map_err(|_| altered())
    }
}

/// Reads images through the service account.
async fn read_as_service(
    conn: &Connection,
    table: &Table,
    visibility: Visibility,
    queries: &[String],
) -> Result<Vec<Captured>, WriteError> {
    let most = conn.resource.max_rows;
    let queries: Vec<String> = queries.iter().map(|query| format!("{query} LIMIT {}", most + 1)).collect();
    let rows: Vec<_> =
        conn.frontend.mysql.read_rows(visibility, &queries).await?.into_iter().flatten().collect();
    if rows.len() > most {
        return Err(too_many());
    }
    rows.into_iter().map(|row| capture::decode(table, row).ok_or_else(altered)).collect()
}

/// The last step before the statement: refuses what could not be undone, and counts the rows without a key.
pub async fn read_before(conn: &mut Connection, watch: &mut Watch) -> Result<(), WriteError> {
    for watched in watch.0.iter_mut().filter(|watched| !watched.before.is_empty()) {
        let (table, effect) = (watched.table()?, &watched.effect);
        let reinserted = effect.deletes || table.is_keyless() || effect.assigns(table, &table.key);
        refuse_inexact(&mut conn.server, table, &watched.before, |column| {
            reinserted || effect.changes(table, column)
        })
        .await?;
        if table.is_keyless() {
            let query = watched.scope_of_rows(table).ok_or_else(altered)?.query(table);
            count_copies(conn, watched, query).await?;
        }
    }
    Ok(())
}

/// Watches a part of a table without a key.
pub async fn count_copies(conn: &Connection, watched: &mut Watched, query: String) -> Result<(), WriteError> {
    let copies =
        read_as_service(conn, watched.table()?, Visibility::Latest, std::slice::from_ref(&query)).await?;
    watched.scope = Some((query, copies));
    Ok(())
}

/// Reads the watched rows again after the statement.
pub async fn read_after(conn: &mut Connection, watch: &mut Watch) -> Result<(), WriteError> {
    for watched in &mut watch.0 {
        let table = watched.table()?;
        watched.after = match &watched.scope {
            Some((query, _)) => {
                read_as_service(conn, table, Visibility::Latest, std::slice::from_ref(query)).await?
            }
            None => {
                let queries = capture::image_of_rows(table, &capture::keys_of(table, &watched.before));
                images::read_own(&mut conn.server, table, &queries.ok_or_else(altered)?)
                    .await
                    .map_err(write_error)?
            }
        };
    }
    Ok(())
}

/// Adds rows that were found and locked only after the statement. Such a row is new unless it existed before:
/// by an earlier change of this branch, or else in the committed data, which the lock keeps as it was.
pub async fn add_late_rows(
    conn: &Connection,
    branch: &Branch,
    watched: &mut Watched,
    mut rows: Vec<Captured>,
) -> Result<(), WriteError> {
    let entry = watched.entry.clone();
    let table = entry.table.as_ref().map_err(|_| altered())?;
    let mut known: HashSet<Vec<u8>> = watched.after.iter().map(|row| row.key.bytes.clone()).collect();
    rows.retain(|row| known.insert(row.key.bytes.clone()));
    let existed = branch.existence(&entry.name);
    let unwatched = |state: Option<&'static bool>| {
        let (existed, watched) = (&existed, &*watched);
        rows.iter().filter(move |row| !watched.has(row) && existed.get(&*row.key.bytes) == state)
    };
    // If the statement has changed one of these, the count of written rows shows it.
    let own: Vec<Captured> = unwatched(Some(&true)).cloned().collect();
    let queries = capture::image_without_lock(table, &capture::keys_of(table, unwatched(None)));
    let committed =
        read_as_service(conn, table, Visibility::Committed, &queries.ok_or_else(altered)?).await?;
    // Another session wrote it just before the statement. Its children and its JSON were not examined.
    let same: HashSet<_> = rows.iter().map(|row| &row.row).collect();
    let inexact = |row: &Captured| {
        table
            .columns
            .iter()
            .zip(&row.row.0)
            .any(|(c, value)| value.as_ref().is_some_and(|v| !c.kind.is_exact(v)))
    };
    let (effect, changed) = (&watched.effect, |row: &Captured| !same.contains(&row.row));
    let cascades = effect.cascades(&entry).next().is_some();
    if committed
        .iter()
        .any(|row| cascades && (effect.deletes || changed(row)) || changed(row) && inexact(row))
    {
        return Err(aborted(&format!(
            "another session wrote the same row of {} at the same time",
            entry.name
        )));
    }
    watched.add(&[own, committed].concat(), &Effect::default(), false);
    watched.after.extend(rows);
    Ok(())
}

/// Adds the differences to the branch, children first. `relied_on`: see [`Difference::add_to`], for the first table.
pub fn record_differences(
    resource: &Resource,
    branch: &mut Branch,
    differences: Vec<Difference>,
    relied_on: bool,
) -> Result<(), WriteError> {
    refuse_too_large(resource, branch, differences.iter().map(Difference::len).sum(), 0)?;
    for (at, difference) in differences.into_iter().enumerate().rev() {
        difference.add_to(branch, relied_on && at == 0);
    }
    Ok(())
}
