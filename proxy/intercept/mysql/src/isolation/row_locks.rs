//! Takes the row locks of a locking read and identifies its rows, by a key query or by the read itself.
//!
//! The *key query* has the read's tables, condition and locking clause, but selects the primary keys (`super::locking_reads`).
//!
//! A read that names one row of one table by its key may need no key query. The proxy then adds the key columns to the client's
//! own read, and holds the reply back (`crate::link::added_columns`).
//!
//! A `Read` is one run of a locking read, with its plan and values. The result is `LockedRows`: the key of each locked row, and
//! in `whole` the tables whose rows are too many or cannot be identified. The caller checks those tables as a whole for global
//! locks.

use super::locking_reads::{KeyQuery, LockedRows, Read};
use crate::{
    error::{LOCK_NOWAIT, LOCKED},
    link::{BEGIN, End, ExtendedRead, Link, QueryResult, query_with_parameters, read_with_added_columns},
    plan::PreparedQuery,
    statement::Statement,
};
use atone_proxy_branch::{ClientError, ServerError};
use atone_proxy_database::{Entry, Tables};
use atone_proxy_isolation::{lock_check::LockRequest, locks::lock_key};
use atone_sql::table::{Captured, References, Row};
use atone_undo_log::images::mysql as mysql_images;
use std::sync::Arc;

/// Why the rows could not be locked.
pub(crate) enum LockFailure {
    /// The server has failed the query, for example with a deadlock or a lock wait timeout.
    Server(ServerError),
    /// The key query cannot be built or run, for this reason.
    Unreadable(String),
    /// The rows were locked, but the read must fail.
    Refused(ClientError),
    End(End),
}

impl From<End> for LockFailure {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

/// The keys and whole tables that must be free of global locks for the rows that a read has locked.
pub(crate) fn wanted(read: &Read<'_>, taken: &LockedRows) -> LockRequest {
    let keys = taken.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let mut wanted = LockRequest::tables(Tables::only(taken.whole.clone()));
    if read.plan.locking.exclusive {
        wanted.locks.exclusive = keys;
    } else {
        wanted.locks.shared = keys;
    }
    wanted
}

/// How [`lock_rows`] takes its locks.
#[derive(Clone, Copy)]
pub(crate) struct LockOptions {
    /// The session is in autocommit, so a transaction must begin first.
    pub autocommit: bool,
    /// The read fails above this many rows. It is set if each row needs its own global lock.
    pub max_rows: Option<usize>,
}

/// Locks the read's rows, and reads their keys. `passed` has the rows that a read with SKIP LOCKED must leave out, because other
/// global transactions hold them.
pub(crate) async fn lock_rows(
    link: &mut Link,
    read: &Read<'_>,
    LockOptions { autocommit, max_rows }: LockOptions,
    passed: &[(Arc<Entry>, Captured)],
) -> Result<LockedRows, LockFailure> {
    // The client's read sets FOUND_ROWS() anew, so the old value need not be saved before the proxy's queries.
    link.server.found.will_be_replaced();

    // `added_at` is set if the read itself is to identify its row. Only one BEGIN is sent, even if the read with added columns
    // fails and the key query follows it.
    let mut needs_begin = autocommit;
    if let Some(at) = read.added_at {
        if needs_begin {
            needs_begin = false;
            let result = link.server.query_one(BEGIN).await.map_err(End::Broken)?;
            note_begin(link, result)?;
        }
        if let Some(taken) = read_once(link, read, at, autocommit, max_rows).await? {
            return Ok(taken);
        }
    }
    let keys = query_keys(link, read, read.keys(passed), needs_begin).await?;
    identify(link, read, keys, max_rows)
}

/// Runs the read itself, with the columns that identify its row added at the offset `at`. `None`: that has not worked, and a key
/// query must lock the row. The client's reply is held back in the result.
async fn read_once(
    link: &mut Link,
    read: &Read<'_>,
    at: usize,
    autocommit: bool,
    max_rows: Option<usize>,
) -> Result<Option<LockedRows>, LockFailure> {
    // `keys` is a definition of the table with only its key columns. With `takes_image` the read gets the row's whole image
    // instead, because the row is likely to be written next.
    let (Some(added), [(entry, keys)]) = (&read.plan.added, read.tables()) else { return Ok(None) };
    let (columns, table) = match (&added.image, &entry.table) {
        (Some(image), Ok(whole)) if read.takes_image => (image, whole),
        _ => (&added.key, keys),
    };
    let Statement { command, sql, .. } = read.statement;

    let added_count = mysql_images::widths_of_keys(table);
    let (reply, rows) =
        match read_with_added_columns(link, command, sql.text(), at, columns, added_count, autocommit).await?
        {
            ExtendedRead::Rows(reply, rows) => (reply, rows),
            // `LOCKED` lists the errors that a key query would meet too, such as a lock wait timeout, a deadlock or a kill.
            ExtendedRead::Failed(error) if LOCKED.contains(&error.code) => {
                return Err(LockFailure::Server(error));
            }
            // If the error is the read's own, the client gets it when the read runs unchanged.
            ExtendedRead::Failed(_) | ExtendedRead::Impossible => return Ok(None),
        };

    let mut taken = LockedRows { count: rows.len() as u64, reply: Some(reply), ..LockedRows::default() };
    for row in rows {
        let Some(row) = mysql_images::decode(table, row) else { return Ok(None) };
        // The check for global locks needs only the row's key. The whole row is kept in `image`, if it was read.
        let key = Captured {
            key: row.key.clone(),
            row: Row(Vec::new()),
            uniques: Vec::new(),
            references: References::default(),
        };
        taken.rows.push((entry.clone(), key));
        taken.image = read.takes_image.then_some(row);
    }
    refuse_too_many(link, taken, max_rows).map(Some)
}

/// Like [`lock_rows`] in an open transaction, but returns `None` instead of waiting for a row lock. It needs MySQL's
/// `FOR UPDATE NOWAIT`, which fails only the statement. On MariaDB that is a timeout, which may end the transaction.
pub(crate) async fn try_lock_rows(
    link: &mut Link,
    read: &Read<'_>,
    max_rows: Option<usize>,
) -> Result<Option<LockedRows>, LockFailure> {
    link.server.found.will_be_replaced();
    let query = read.keys(&[]).map(KeyQuery::without_wait);
    let needs_begin = false;
    match query_keys(link, read, query, needs_begin).await? {
        Some(QueryResult::Error(error)) if error.code == LOCK_NOWAIT => Ok(None),
        keys => identify(link, read, keys, max_rows).map(Some),
    }
}

/// Decodes `keys`, the result of a key query.
fn identify(
    link: &Link,
    read: &Read<'_>,
    keys: Option<QueryResult>,
    max_rows: Option<usize>,
) -> Result<LockedRows, LockFailure> {
    let tables = read.tables();
    let mut taken = LockedRows::default();
    let rows = match keys {
        Some(QueryResult::Rows(rows)) => rows,
        Some(QueryResult::Error(error)) if LOCKED.contains(&error.code) => {
            return Err(LockFailure::Server(error));
        }
        Some(QueryResult::Error(error)) => return Err(LockFailure::Unreadable(error.message())),
        Some(QueryResult::TooMany) => {
            // The result has exceeded the limit of the proxy's own queries. The rows are unknown, so their tables count as a
            // whole.
            taken.whole = read.names();
            taken.count = u64::MAX;
            Vec::new()
        }
        Some(QueryResult::Ok(..)) | None => return Err(End::Done.into()),
    };
    taken.count += rows.len() as u64;

    // Each result row has the key columns of all tables, one table after the other. `places` gives, for each table, the index of
    // that row in `taken.rows`.
    for mut row in rows {
        let mut places = vec![None; tables.len()];
        for ((entry, table), place) in tables.iter().zip(&mut places) {
            let later_tables = row.split_off(mysql_images::widths_of_keys(table).min(row.len()));
            let key_columns = std::mem::replace(&mut row, later_tables);
            // An outer join found no row in this table.
            if key_columns.iter().all(Option::is_none) {
                continue;
            }
            match mysql_images::decode(table, key_columns) {
                Some(captured) => {
                    *place = Some(taken.rows.len());
                    taken.rows.push((entry.clone(), captured));
                }
                // The key cannot be decoded, so the table counts as a whole.
                None => {
                    taken.whole.insert(entry.name.clone());
                }
            }
        }
        taken.matches.push(places);
    }
    refuse_too_many(link, taken, max_rows)
}

/// Fails the read if it has locked more than `max_rows` rows, or rows that are unknown. Without a limit it always passes.
fn refuse_too_many(
    link: &Link,
    taken: LockedRows,
    max_rows: Option<usize>,
) -> Result<LockedRows, LockFailure> {
    if max_rows.is_some_and(|max_rows| !taken.whole.is_empty() || taken.rows.len() > max_rows) {
        let what = format!("the read would lock over {} rows (max_rows)", link.resource.max_rows);
        return Err(LockFailure::Refused(ClientError::too_large(&what)));
    }
    Ok(taken)
}

/// Runs a key query. With `needs_begin`, a transaction begins first. `query` is `None` if none could be built.
async fn query_keys(
    link: &mut Link,
    read: &Read<'_>,
    query: Option<KeyQuery>,
    needs_begin: bool,
) -> Result<Option<QueryResult>, LockFailure> {
    let query = match query {
        Some(KeyQuery::Text(query)) => query,
        Some(KeyQuery::Prepared(query)) => {
            return Box::pin(query_prepared_keys(link, read, &query, needs_begin)).await.map(Some);
        }
        None => return Err(LockFailure::Unreadable("it is not UTF-8, or a key is damaged".into())),
    };
    let queries = Vec::from_iter(needs_begin.then(|| "BEGIN".into()).into_iter().chain([query]));
    let mut results = link.server.query(&queries).await.map_err(End::Broken)?;
    let keys = results.pop();
    if let Some(result) = results.pop() {
        note_begin(link, result)?;
    }
    Ok(keys)
}

/// Like [`query_keys`], as a prepared statement with the parameters of the client's command. That is needed where the server may
/// compare a parameter in another way than its literal. It fails if the client has sent one of them as *long data*, by
/// COM_STMT_SEND_LONG_DATA, which only the client's own statement has got.
async fn query_prepared_keys(
    link: &mut Link,
    read: &Read<'_>,
    query: &PreparedQuery,
    needs_begin: bool,
) -> Result<QueryResult, LockFailure> {
    if needs_begin {
        let result = link.server.query_one(BEGIN).await.map_err(End::Broken)?;
        note_begin(link, result)?;
    }
    let command = &read.statement.command;
    let keys =
        query_with_parameters(link, command, &query.text, &query.parameters).await.map_err(End::Broken)?;
    let why = "its parameters cannot be read";
    keys.ok_or_else(|| LockFailure::Unreadable(why.into()))
}

/// Follows the result of the BEGIN before an autocommit read.
fn note_begin(link: &mut Link, result: QueryResult) -> Result<(), LockFailure> {
    match result {
        QueryResult::Error(error) => return Err(LockFailure::Server(error)),
        QueryResult::Ok(ok, _) => link.state.server_replied(ok.status),
        QueryResult::Rows(_) | QueryResult::TooMany => {}
    }
    Ok(())
}
