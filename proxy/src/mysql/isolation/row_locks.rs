//! The key query of a locking read: takes its row locks and identifies the rows.

use super::{
    lock_check,
    locking_reads::Read,
    rerun::{Rerun, Restart},
    skip_locked::skip_locked,
};
use crate::{
    backend::{Entry, Tables},
    isolation::{lock_check::LockRequest, locks::lock_key},
    mysql::{
        Connection, End, QueryResult, Settings,
        reserve::{Reserved, reserve_read},
        server_errors::LOCKED,
        write::Writer,
    },
    txn::ClientError,
};
use atone_undo_log::{mysql::capture, table::Captured};
use std::{collections::BTreeSet, sync::Arc};

/// The rows that the key query locked.
#[derive(Default)]
pub struct Taken {
    pub rows: Vec<(Arc<Entry>, Captured)>,
    /// For each result row and each table, an index into `rows`.
    pub matches: Vec<Vec<Option<usize>>>,
    /// The number of result rows.
    pub count: u64,
    /// Tables whose rows are too many or cannot be identified.
    pub whole: BTreeSet<String>,
}

/// Why the rows could not be locked.
pub enum LockFailure {
    Server(crate::txn::ServerError),
    Unreadable(String),
    /// They were locked, but the read must fail.
    Refused(ClientError),
}

pub fn wanted(read: &Read<'_>, taken: &Taken) -> LockRequest {
    let keys = taken.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
    let mut wanted = LockRequest::tables(Tables::only(taken.whole.clone()));
    *(match read.locking.exclusive {
        true => &mut wanted.locks.exclusive,
        false => &mut wanted.locks.shared,
    }) = keys;
    wanted
}

/// Locks the rows, and waits until no other global transaction holds them. `None`: the client has its error.
///
/// If the read is the first statement of its transaction, it frees its row locks for a holder's undo, and runs again.
pub async fn lock_and_wait(
    conn: &mut Connection,
    writer: &mut Writer<'_>,
    (read, settings, reserved): (&Read<'_>, &Settings, Reserved),
    most: usize,
) -> Result<Option<Result<Taken, LockFailure>>, End> {
    let (autocommit, xid) = (conn.state.autocommits(), read.reader.xid);
    // Otherwise it takes a round trip to learn whether a transaction is open.
    let is_known = conn.state.autocommit() || conn.state.in_transaction() || reserved == Reserved::AfterWait;
    let restart = match read.locking.waits && !read.locking.skips && is_known {
        true => Restart::of(conn, read.reader.has_written).await?,
        false => None,
    };
    let mut rerun = Rerun::new(restart, None);
    let taken = loop {
        if read.locking.skips {
            break Box::pin(skip_locked(conn, read, autocommit, most)).await?;
        }
        let taken = match lock_bounded(conn, read, autocommit, most, &[]).await? {
            Ok(taken) => taken,
            not => break not,
        };
        let wait = read.wait_limit(conn.lock_wait());
        let Err(error) = lock_check(conn, xid).await_free(wanted(read, &taken), wait).await else {
            break Ok(taken);
        };
        if !Box::pin(rerun.is_due(conn, xid, &error, wait)).await? {
            break Err(LockFailure::Refused(ClientError::lock_check(xid, &error)));
        } else if reserve_read(conn, writer, read, settings).await? == Reserved::Refused {
            return Ok(None);
        }
    };
    if let Ok(taken) = &taken {
        conn.reservations.keep(xid, wanted(read, taken).locks);
    }
    Ok(Some(taken))
}

/// Locks the rows. Fails above `most`, which is set if each row needs its own global lock.
pub async fn lock_bounded(
    conn: &mut Connection,
    read: &Read<'_>,
    autocommit: bool,
    most: usize,
    passed: &[(Arc<Entry>, Captured)],
) -> Result<Result<Taken, LockFailure>, End> {
    let taken = lock_rows(conn, read, autocommit, passed).await?;
    let few = |taken: &Taken| most == usize::MAX || taken.whole.is_empty() && taken.rows.len() <= most;
    Ok(match taken {
        Ok(taken) if !few(&taken) => {
            let most = conn.resource.max_rows;
            let what = format!("the read would lock over {most} rows (max_rows)");
            Err(LockFailure::Refused(ClientError::too_large(&what)))
        }
        taken => taken,
    })
}

/// Locks the rows except those in `passed`, and reads their keys. In autocommit it begins a transaction
/// first.
pub async fn lock_rows(
    conn: &mut Connection,
    read: &Read<'_>,
    autocommit: bool,
    passed: &[(Arc<Entry>, Captured)],
) -> Result<Result<Taken, LockFailure>, End> {
    let tables = read.tables.as_deref().unwrap_or_default();
    let Some(query) = read.keys(passed) else {
        return Ok(Err(LockFailure::Unreadable("it is not UTF-8, or a key is damaged".into())));
    };
    let mut queries = vec![query];
    if autocommit {
        queries.insert(0, "BEGIN".into());
    }
    let mut results = conn.server.query(&queries).await?;
    let keys = results.pop();
    match results.pop() {
        Some(QueryResult::Error(error)) => return Ok(Err(LockFailure::Server(error))),
        Some(QueryResult::Ok(ok, _)) => conn.state.status = ok.status,
        _ => {}
    }
    let mut taken = Taken::default();
    let rows = match keys {
        Some(QueryResult::Rows(rows)) => rows,
        Some(QueryResult::Error(error)) if LOCKED.contains(&error.code) => {
            return Ok(Err(LockFailure::Server(error)));
        }
        Some(QueryResult::Error(error)) => return Ok(Err(LockFailure::Unreadable(error.message()))),
        Some(QueryResult::TooMany) => {
            taken.whole = read.names();
            taken.count = u64::MAX;
            return Ok(Ok(taken));
        }
        Some(QueryResult::Ok(..)) | None => return Err(End::Done),
    };
    taken.count = rows.len() as u64;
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
    Ok(Ok(taken))
}
