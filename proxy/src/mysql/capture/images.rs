//! Reads row images on the session's own connection.

use crate::{
    mysql::{QueryResult, ServerConnection, opened_tables::OpenedTables},
    txn::{AfterImages, BRANCH_BYTES, Branch, Change, CommitError},
};
use atone_undo_log::{
    mysql::capture,
    table::{Captured, Table},
};
use std::collections::BTreeMap;

/// Reads the inserted rows that have no image yet. These images stay current until the rows are written
/// again.
pub async fn read_inserts(
    server: &mut ServerConnection,
    branch: &mut Branch,
    table: Option<usize>,
) -> Result<AfterImages, CommitError> {
    let (mut fresh, mut bytes) = (AfterImages::new(), 0);
    for (at, table, keys) in branch.unread(table) {
        let description =
            branch.description(table).ok_or(CommitError::Malformed("an unknown table"))?.clone();
        let rows = read_own(server, &description, &capture::image_of_inserts(&description, &keys)).await?;
        if rows.len() != keys.len() {
            return Err(CommitError::NotFound(description.full_name(), keys.len(), rows.len()));
        }
        fresh.extend(rows.iter().map(|row| ((table, row.key.bytes.clone()), row.clone())));
        bytes += size(&rows);
        fits(bytes)?;
        branch.resolve(at, rows);
    }
    Ok(fresh)
}

/// Locks and reads the rows that exist at these keys.
pub async fn read_keys(
    server: &mut ServerConnection,
    table: &Table,
    keys: &[Vec<String>],
) -> Result<Vec<Captured>, CommitError> {
    read(server, table, &capture::image_of_inserts(table, keys)).await
}

/// Reads the after image of every written row, and with the first query the server's count of opened tables.
pub async fn read_after_images(
    server: &mut ServerConnection,
    branch: &mut Branch,
) -> Result<AfterImages, CommitError> {
    server.opened = OpenedTables::Wanted;
    let after = async {
        let fresh = read_inserts(server, branch, None).await?;
        after_images(server, branch, fresh).await
    };
    let after = after.await;
    if let OpenedTables::Counted(opened) = std::mem::take(&mut server.opened) {
        branch.opened = opened;
    }
    after
}

/// Reads the after image of every written row that is not in `fresh`.
pub async fn after_images(
    server: &mut ServerConnection,
    branch: &Branch,
    fresh: AfterImages,
) -> Result<AfterImages, CommitError> {
    let mut wanted: BTreeMap<usize, BTreeMap<&[u8], &Captured>> = BTreeMap::new();
    let mut want = |table: usize, row| {
        wanted.entry(table).or_default().insert(key_of(row), row);
    };
    let keyed = |change: &&Change| !branch.description(change.table()).is_some_and(Table::is_keyless);
    for change in branch.changes.iter().filter(keyed) {
        match change {
            Change::Updated(table, row) | Change::Deleted(table, row) => want(*table, row),
            Change::Moved(table, from, to) => {
                want(*table, from);
                want(*table, to);
            }
            Change::Resolved(table, rows) => rows.iter().for_each(|row| want(*table, row)),
            Change::Inserted(..) | Change::Left { .. } | Change::Locked { .. } => {}
        }
    }
    let (mut after, mut bytes) = (fresh, 0);
    for (table, mut rows) in wanted {
        let description = branch.description(table).ok_or(CommitError::Malformed("an unknown table"))?;
        rows.retain(|key, _| !after.contains_key(&(table, key.to_vec())));
        let keys = capture::keys_of(description, rows.into_values());
        let damaged = CommitError::Malformed("a key that does not match the column's type");
        let queries = capture::image_of_rows(description, &keys).ok_or(damaged)?;
        let rows = read_own(server, description, &queries).await?;
        bytes += size(&rows);
        fits(bytes)?;
        after.extend(rows.into_iter().map(|row| ((table, row.key.bytes.clone()), row)));
    }
    Ok(after)
}

fn size(rows: &[Captured]) -> usize {
    rows.iter().map(|row| row.row.size()).sum()
}

/// A larger undo record could be written but not decoded.
fn fits(bytes: usize) -> Result<(), CommitError> {
    if bytes > BRANCH_BYTES { Err(CommitError::TooLarge) } else { Ok(()) }
}

fn key_of(row: &Captured) -> &[u8] {
    &row.key.bytes
}

/// Access denied for SELECT … FOR UPDATE. MySQL returns it to an account that has only INSERT and SELECT.
const DENIED: u16 = 1142;

/// MariaDB does not return that error, and spells this differently.
const SHARED_SKIPPING: &str = "FOR SHARE SKIP LOCKED";

/// Reads rows that this transaction has written, and therefore already locks.
pub async fn read_own(
    server: &mut ServerConnection,
    table: &Table,
    queries: &[String],
) -> Result<Vec<Captured>, CommitError> {
    match read(server, table, queries).await {
        Err(CommitError::Database(error)) if error.code == DENIED => {
            let plain = |query: &String| match query.strip_suffix(" FOR UPDATE SKIP LOCKED") {
                Some(query) => format!("{query} {SHARED_SKIPPING}"),
                None => query.trim_end_matches(" FOR UPDATE").to_owned(),
            };
            read(server, table, &queries.iter().map(plain).collect::<Vec<_>>()).await
        }
        read => read,
    }
}

/// Runs image queries and decodes their rows.
pub async fn read(
    server: &mut ServerConnection,
    table: &Table,
    queries: &[String],
) -> Result<Vec<Captured>, CommitError> {
    let mut found = Vec::new();
    for result in server.query(queries).await? {
        match result {
            QueryResult::Rows(rows) => {
                for row in rows {
                    found.push(
                        capture::decode(table, row)
                            .ok_or(CommitError::Malformed("a row image does not match its table"))?,
                    );
                }
            }
            QueryResult::Error(error) => return Err(CommitError::Database(error)),
            QueryResult::TooMany => return Err(CommitError::TooLarge),
            QueryResult::Ok(..) => {
                return Err(CommitError::Malformed("the server returned no result set for an image query"));
            }
        }
    }
    Ok(found)
}
