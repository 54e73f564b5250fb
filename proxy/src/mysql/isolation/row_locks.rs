//! The key query of a locking read: takes its row locks and identifies the rows.

use super::locking_reads::{LockedRows, Read};
use crate::{
    backend::{Entry, Tables},
    isolation::{lock_check::LockRequest, locks::lock_key},
    mysql::{
        error::{LOCK_NOWAIT, LOCKED},
        link::{End, Link, QueryResult},
    },
    txn::{ClientError, ServerError},
};
use atone_undo_log::{mysql::capture, table::Captured};
use std::sync::Arc;

/// Why the rows could not be locked.
pub enum LockFailure {
    Server(ServerError),
    Unreadable(String),
    /// They were locked, but the read must fail.
    Refused(ClientError),
    End(End),
}

impl From<End> for LockFailure {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

pub fn wanted(read: &Read<'_>, taken: &LockedRows) -> LockRequest {
    let keys = taken.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let mut wanted = LockRequest::tables(Tables::only(taken.whole.clone()));
    *(match read.locking.exclusive {
        true => &mut wanted.locks.exclusive,
        false => &mut wanted.locks.shared,
    }) = keys;
    wanted
}

/// Locks the rows except those in `passed`, and reads their keys. In autocommit it begins a transaction first. It fails
/// above `max_rows`, which is set if each row needs its own global lock.
pub async fn lock_rows(
    link: &mut Link,
    read: &Read<'_>,
    (autocommit, max_rows): (bool, Option<usize>),
    passed: &[(Arc<Entry>, Captured)],
) -> Result<LockedRows, LockFailure> {
    let mut taken = LockedRows::default();
    link.server.found.will_be_replaced();
    let keys = match keys_with_image(link, read, &mut taken).await? {
        None => query_keys(link, read.keys(passed), autocommit).await?,
        keys => keys,
    };
    identify(link, read, keys, taken, max_rows)
}

/// Like [`lock_rows`] in an open transaction, but returns `None` instead of waiting for a row lock. It needs MySQL's
/// `FOR UPDATE NOWAIT`, which fails only the statement. On MariaDB that is a timeout, which may end the transaction.
pub async fn try_lock_rows(
    link: &mut Link,
    read: &Read<'_>,
    max_rows: Option<usize>,
) -> Result<Option<LockedRows>, LockFailure> {
    link.server.found.will_be_replaced();
    match query_keys(link, read.keys(&[]).map(|query| query + "\nNOWAIT"), false).await? {
        Some(QueryResult::Error(error)) if error.code == LOCK_NOWAIT => Ok(None),
        keys => identify(link, read, keys, LockedRows::default(), max_rows).map(Some),
    }
}

/// Adds the rows in the result of a key query.
fn identify(
    link: &Link,
    read: &Read<'_>,
    keys: Option<QueryResult>,
    mut taken: LockedRows,
    max_rows: Option<usize>,
) -> Result<LockedRows, LockFailure> {
    let tables = read.tables.as_deref().unwrap_or_default();
    let rows = match keys {
        Some(QueryResult::Rows(rows)) => rows,
        Some(QueryResult::Error(error)) if LOCKED.contains(&error.code) => {
            return Err(LockFailure::Server(error));
        }
        Some(QueryResult::Error(error)) => return Err(LockFailure::Unreadable(error.message())),
        Some(QueryResult::TooMany) => {
            (taken.whole, taken.count) = (read.names(), u64::MAX);
            Vec::new()
        }
        Some(QueryResult::Ok(..)) | None => return Err(End::Done.into()),
    };
    taken.count += rows.len() as u64;
    for mut row in rows {
        let mut places = vec![None; tables.len()];
        for ((entry, table), place) in tables.iter().zip(&mut places) {
            let behind = row.split_off(capture::widths_of_keys(table).min(row.len()));
            let own = std::mem::replace(&mut row, behind);
            // An outer join found no row in this table.
            if own.iter().all(Option::is_none) {
                continue;
            }
            match capture::decode(table, own) {
                Some(captured) => {
                    *place = Some(taken.rows.len());
                    taken.rows.push((entry.clone(), captured));
                }
                None => drop(taken.whole.insert(entry.name.clone())),
            }
        }
        taken.matches.push(places);
    }
    if max_rows.is_some_and(|max_rows| !taken.whole.is_empty() || taken.rows.len() > max_rows) {
        let what = format!("the read would lock over {} rows (max_rows)", link.resource.max_rows);
        return Err(LockFailure::Refused(ClientError::too_large(&what)));
    }
    Ok(taken)
}

async fn query_keys(
    link: &mut Link,
    query: Option<String>,
    autocommit: bool,
) -> Result<Option<QueryResult>, LockFailure> {
    let Some(query) = query else {
        return Err(LockFailure::Unreadable("it is not UTF-8, or a key is damaged".into()));
    };
    let queries = Vec::from_iter(autocommit.then(|| "BEGIN".into()).into_iter().chain([query]));
    let mut results = link.server.query(&queries).await.map_err(End::Broken)?;
    let keys = results.pop();
    match results.pop() {
        Some(QueryResult::Error(error)) => return Err(LockFailure::Server(error)),
        Some(QueryResult::Ok(ok, _)) => link.state.server_replied(ok.status),
        _ => {}
    }
    Ok(keys)
}

/// The result of the key query of a read that takes its row's image. `None`: it takes none, or may not read all columns.
async fn keys_with_image(
    link: &mut Link,
    read: &Read<'_>,
    taken: &mut LockedRows,
) -> Result<Option<QueryResult>, End> {
    let table = read.tables.iter().flatten().find_map(|(entry, _)| entry.table.as_ref().ok());
    let Some(table) = table.filter(|_| read.takes_image) else { return Ok(None) };
    let Some(query) = read.queries().and_then(|queries| queries.images_and_keys(table)) else {
        return Ok(None);
    };
    Ok(match link.server.query_one(&query).await? {
        QueryResult::Rows(mut rows) => {
            for row in &mut rows {
                let keys = row.split_off(capture::widths_of_keys(table).min(row.len()));
                taken.image = capture::decode(table, std::mem::replace(row, keys));
            }
            Some(QueryResult::Rows(rows))
        }
        QueryResult::Error(error) if LOCKED.contains(&error.code) => Some(QueryResult::Error(error)),
        QueryResult::Error(_) | QueryResult::Ok(..) | QueryResult::TooMany => None,
    })
}
