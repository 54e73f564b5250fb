//! Reads row images on the session's own connection.
//!
//! An INSERT adds only the keys of its rows to the branch. The rows are read later: before another write may change them, or at
//! the commit together with all other after images.
//!
//! An `Inserted` change of the branch has only keys. Once its rows have been read, it is *resolved*, and becomes
//! `Change::Resolved`.

use crate::plan::auto_increment::STEP_QUERY;
use crate::{
    link::{QueryResult, ServerConnection},
    transaction::Branch,
};
use atone_proxy_branch::{AfterImages, BRANCH_BYTES, Change, CommitError};
use atone_sql::table::{Captured, Datum, Table};
use atone_undo_log::images::mysql as mysql_images;
use std::collections::BTreeMap;

/// The most lookups that are sent in one round trip.
const LOOKUPS_AT_ONCE: usize = 8;

/// Reads the inserted rows that have no image yet. These images stay current until the rows are written again. `table` limits the
/// read to the branch's table with that index.
pub(crate) async fn read_inserts(
    server: &mut ServerConnection,
    branch: &mut Branch,
    table: Option<usize>,
) -> Result<AfterImages, CommitError> {
    let lookups = inserted_rows(branch, table)?;

    // `read_after_images` makes these two checks at the commit.
    let counts_opens = false;
    let checks_step = false;
    read_and_resolve(server, branch, lookups, counts_opens, checks_step).await
}

/// The queries for some rows of one table.
struct Lookup {
    /// The index of the table in the branch.
    table: usize,
    queries: Vec<String>,
    /// The INSERTs whose rows they read, each with the index of its change and its row count. It is empty for a lookup of rows
    /// that have an image already.
    inserts: Vec<(usize, usize)>,
}

/// The definition of the branch's table with this index.
fn description(branch: &Branch, table: usize) -> Result<&Table, CommitError> {
    branch.description(table).ok_or(CommitError::Malformed("an unknown table"))
}

/// The lookups for the inserted rows that have no image yet: one for each table, unless it has very many new rows.
fn inserted_rows(branch: &Branch, table: Option<usize>) -> Result<Vec<Lookup>, CommitError> {
    // Each item has the index of the change, the index of its table, and its keys.
    let mut unread = Vec::from_iter(branch.unread(table));
    let mut lookups = Vec::new();
    unread.sort_by_key(|(_, table, _)| *table);

    // Table by table, put as many INSERTs into one lookup as a single query can read. A large INSERT gets a lookup of its own.
    for mut rest in unread.chunk_by(|one, next| one.1 == next.1) {
        let table = rest[0].1;
        let description = description(branch, table)?;
        while !rest.is_empty() {
            let count = mysql_images::inserts_at_once(description, rest.iter().map(|(.., keys)| *keys));
            let now;
            (now, rest) = rest.split_at(count.max(1));
            let queries = match &Vec::from_iter(now.iter().map(|(.., keys)| *keys))[..] {
                [keys] => mysql_images::image_of_inserts(description, keys),
                several => vec![mysql_images::image_of_several(description, several)],
            };
            let inserts = now.iter().map(|(at, _, keys)| (*at, keys.len())).collect();
            lookups.push(Lookup { table, queries, inserts });
        }
    }
    Ok(lookups)
}

/// Divides the rows of a lookup among its INSERTs, whose number is `inserts`. If there are several, the last column of each row
/// is the position of its INSERT. Otherwise all rows form one group.
fn by_insert(
    table: &Table,
    results: Vec<QueryResult>,
    inserts: usize,
) -> Result<Vec<Vec<Captured>>, CommitError> {
    let mut results = results;
    let mut positions = Vec::new();
    if inserts < 2 {
        return Ok(vec![decode(table, results)?]);
    } else if let [QueryResult::Rows(rows)] = &mut results[..] {
        let position = |value: Datum| std::str::from_utf8(&value).ok()?.parse::<usize>().ok();
        positions.extend(rows.iter_mut().map(|row| row.pop().flatten().and_then(position)));
    }
    let mut divided = vec![Vec::new(); inserts];
    for (row, position) in decode(table, results)?.into_iter().zip(positions) {
        let own = position.and_then(|at| divided.get_mut(at));
        own.ok_or(CommitError::Malformed("an inserted row belongs to no INSERT"))?.push(row);
    }
    Ok(divided)
}

/// Runs the lookups, several in one round trip, and returns all rows that they find. It also resolves the `Inserted` changes.
///
/// With `counts_opens`, the branch also gets the server's count of opened tables. After DDL, the server must open the table
/// again, which raises that count. So if it is unchanged, the commit knows that no DDL has run.
///
/// With `checks_step`, the first round trip also reads `auto_increment_increment`, the distance between generated keys. It may
/// have changed just before an INSERT began. The branch's `steps` are the values from which the proxy has computed such keys. If
/// one differs, the commit must confirm that the rows at those keys are new (`has_unproven_keys`).
async fn read_and_resolve(
    server: &mut ServerConnection,
    branch: &mut Branch,
    lookups: Vec<Lookup>,
    mut counts_opens: bool,
    mut checks_step: bool,
) -> Result<AfterImages, CommitError> {
    let mut after = AfterImages::default();
    let mut bytes = 0;
    for lookups in lookups.chunks(LOOKUPS_AT_ONCE) {
        let step_query = checks_step.then_some(STEP_QUERY);
        let images = lookups.iter().flat_map(|lookup| &lookup.queries).map(String::as_str);
        let queries = Vec::from_iter(step_query.into_iter().chain(images));
        let (results, opened) = server.query_counting_opens(&queries, counts_opens).await?;
        if opened.is_some() {
            branch.specific.last_statement.opened = opened;
            counts_opens = false;
        }
        let mut results = results.into_iter();
        if std::mem::take(&mut checks_step) {
            let step = results.next().and_then(|result| result.number());
            branch.specific.has_unproven_keys |= branch.specific.steps.iter().any(|used| Some(*used) != step);
        }

        // Decode each lookup's rows, and check that every INSERT has as many as it has inserted.
        for Lookup { table, queries, inserts } in lookups {
            let description = description(branch, *table)?;
            let own = results.by_ref().take(queries.len()).collect();
            let divided = match by_insert(description, own, inserts.len()) {
                Err(CommitError::Database(error)) if error.code == DENIED => {
                    by_insert(description, server.query(&without_update_lock(queries)).await?, inserts.len())?
                }
                divided => divided?,
            };
            let mut counts = inserts.iter().zip(&divided).map(|((_, count), rows)| (*count, rows.len()));
            if let Some((count, found)) = counts.find(|(count, found)| count != found) {
                return Err(CommitError::NotFound(description.full_name(), count, found));
            }
            bytes += divided.iter().map(|rows| size(rows)).sum::<usize>();
            fits(bytes)?;
            inserts.iter().zip(&divided).for_each(|((at, _), rows)| branch.resolve(*at, rows.clone()));
            after.reserve(divided.iter().map(Vec::len).sum());
            after.extend(divided.into_iter().flatten().map(|row| ((*table, row.key.bytes.clone()), row)));
        }
    }
    Ok(after)
}

/// Locks and reads the rows that exist at these keys.
pub(crate) async fn read_keys(
    server: &mut ServerConnection,
    table: &Table,
    keys: &[Vec<String>],
) -> Result<Vec<Captured>, CommitError> {
    read(server, table, &mysql_images::image_of_inserts(table, keys)).await
}

/// Reads the after image of every written row. With `counts_opens`, the branch also gets the server's count of opened tables.
pub(crate) async fn read_after_images(
    server: &mut ServerConnection,
    branch: &mut Branch,
    counts_opens: bool,
) -> Result<AfterImages, CommitError> {
    // Collect the rows that have an image already, by table. A deleted row and the old key of a moved one are read too, because a
    // later write may have put a row there. A table without a key is left out. Its rows cannot be looked up and need no after
    // images, because each change there adds or removes a whole row.
    let mut wanted: BTreeMap<usize, Vec<&Captured>> = BTreeMap::new();
    let mut want = |table: usize, row| wanted.entry(table).or_default().push(row);
    let keyed = |change: &&Change| !branch.description(change.table()).is_some_and(Table::is_keyless);
    for change in branch.changes.iter().filter(keyed) {
        match change {
            Change::Updated(table, row) | Change::Deleted(table, row) => want(*table, row),
            Change::Moved(table, from, to) => {
                want(*table, from);
                want(*table, to);
            }
            Change::Resolved(table, rows) => rows.iter().for_each(|row| want(*table, row)),
            // `inserted_rows` below covers `Inserted`. Only PostgreSQL has `Returned`. A row that is only `Locked` needs no image.
            Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => {}
        }
    }

    // Read those rows once each, together with the inserted rows of which the branch has only the keys.
    let mut lookups = inserted_rows(branch, None)?;
    for (table, mut rows) in wanted {
        rows.sort_by_key(|row| &row.key.bytes);
        rows.dedup_by_key(|row| &row.key.bytes);
        let description = description(branch, table)?;
        let damaged = CommitError::Malformed("a key that does not match the column's type");
        let queries = mysql_images::image_of_rows(description, &mysql_images::keys_of(description, rows))
            .ok_or(damaged)?;
        lookups.push(Lookup { table, queries, inserts: Vec::new() });
    }
    let checks_step = !branch.specific.steps.is_empty();
    read_and_resolve(server, branch, lookups, counts_opens, checks_step).await
}

fn size(rows: &[Captured]) -> usize {
    rows.iter().map(|row| row.row.size()).sum()
}

/// Fails if the images exceed a branch's size limit. A larger undo record could be written but not decoded.
fn fits(bytes: usize) -> Result<(), CommitError> {
    if bytes > BRANCH_BYTES { Err(CommitError::TooLarge) } else { Ok(()) }
}

/// Access denied for SELECT … FOR UPDATE. MySQL returns it to an account that has only INSERT and SELECT.
const DENIED: u16 = 1142;

/// The locking clause that replaces `FOR UPDATE SKIP LOCKED` after `DENIED`. MariaDB has another syntax for it, but never returns
/// that error.
const SHARED_SKIPPING: &str = "FOR SHARE SKIP LOCKED";

/// Reads rows that this transaction has written, and therefore already locks.
pub(crate) async fn read_own(
    server: &mut ServerConnection,
    table: &Table,
    queries: &[String],
) -> Result<Vec<Captured>, CommitError> {
    match read(server, table, queries).await {
        Err(CommitError::Database(error)) if error.code == DENIED => {
            read(server, table, &without_update_lock(queries)).await
        }
        read => read,
    }
}

/// The queries without `FOR UPDATE`, for an account that may not use it.
///
/// A plain read suffices, because a transaction sees its own writes in any snapshot. A query with SKIP LOCKED gets a shared lock
/// instead, since it must still pass over the rows that other sessions are inserting.
fn without_update_lock(queries: &[String]) -> Vec<String> {
    let plain = |query: &String| match query.strip_suffix(" FOR UPDATE SKIP LOCKED") {
        Some(query) => format!("{query} {SHARED_SKIPPING}"),
        None => query.trim_end_matches(" FOR UPDATE").to_owned(),
    };
    queries.iter().map(plain).collect()
}

/// Runs image queries and decodes their rows.
pub(crate) async fn read(
    server: &mut ServerConnection,
    table: &Table,
    queries: &[String],
) -> Result<Vec<Captured>, CommitError> {
    decode(table, server.query(queries).await?)
}

/// Turns the results of image queries into images with their lock keys. It fails if any query has failed.
fn decode(table: &Table, results: Vec<QueryResult>) -> Result<Vec<Captured>, CommitError> {
    let mut found = Vec::new();
    for result in results {
        match result {
            QueryResult::Rows(rows) => {
                found.reserve(rows.len());
                for row in rows {
                    found.push(
                        mysql_images::decode(table, row)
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
