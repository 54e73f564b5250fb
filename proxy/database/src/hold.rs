//! *Holds*: short-lived row locks that make a SKIP LOCKED read skip globally locked rows.
//!
//! A branch releases its row locks at its local commit, but keeps its global locks. A worker's `SELECT … FOR UPDATE SKIP LOCKED`
//! would choose such a row, and then have to wait. So the service account locks those rows while the read runs, and the server
//! skips them.
//!
//! Holds are only an optimization: the rows that the read returns still go through the global lock check. So a hold may end at
//! any time. It always ends after a time limit, because an undo of these rows waits for it.
//!
//! An `Entry` is the catalog's description of a table, and a `Table` has its columns and keys. `take` adds rows for a SKIP LOCKED
//! read. `share` serves as a test instead: if it gets all rows, no other session has an exclusive lock on any of them.

use crate::{BackendError, Entry, MySql, Tx, Visibility, service::Backend};
use atone_protocol::dyn_future;
use atone_sql::table::{Datum, Table};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The longest time that a row is held.
const LONGEST: Duration = Duration::from_secs(2);
/// How soon a hold first looks whether it blocks a session. The interval then doubles.
const FIRST_LOOK: Duration = Duration::from_millis(2);

/// Rows locked by the service account. Dropping it releases them too.
pub struct Hold {
    /// The transaction that has the row locks. `None` once they have been released.
    tx: Option<Tx>,
    until: Instant,
    /// The server, if it is MySQL or MariaDB. `until_wanted` polls it.
    mysql: Option<Arc<MySql>>,
    /// MySQL: the queries that have taken shared locks, each with the number of its rows. `until_wanted` repeats them.
    shared: Vec<(String, usize)>,
}

impl Hold {
    /// Starts an empty hold, and its time limit.
    #[dyn_future]
    pub async fn begin(backend: &Backend) -> Result<Self, BackendError> {
        let until = Instant::now() + LONGEST;
        let begun = timeout_at(until, backend.begin_holding()).await;
        let tx = begun.unwrap_or_else(|_| Err(BackendError::Timeout(backend.name().to_owned())))?;
        Ok(Self { tx: Some(tx), until, mysql: backend.mysql().cloned(), shared: Vec::new() })
    }

    /// Adds rows by key, skipping those that are already locked. `table` must describe at least their keys. `weak` means that the
    /// client's read takes the weakest row lock: FOR KEY SHARE, or on MySQL FOR SHARE. The hold then takes a stronger lock,
    /// because that read would otherwise not conflict with it.
    ///
    /// Returns false if the hold has ended or its time limit passes. That releases all rows, and so does an error.
    #[dyn_future]
    pub async fn take(
        &mut self,
        (entry, table): (&Entry, &Table),
        keys: &[Vec<Datum>],
        weak: bool,
    ) -> Result<bool, BackendError> {
        let Some(tx) = &mut self.tx else { return Ok(false) };
        let taken = timeout_at(self.until, tx.hold((entry, table), keys, weak)).await;
        match taken {
            Ok(Ok(shared)) => {
                self.shared.extend(shared);
                Ok(true)
            }
            Ok(Err(error)) => {
                self.tx = None;
                Err(error)
            }
            Err(_timed_out) => {
                self.tx = None;
                Ok(false)
            }
        }
    }

    /// Adds rows with shared locks, which the holds of other sessions can have too. Returns whether it has certainly locked all
    /// of the rows. Only PostgreSQL's sessions call this, and on MySQL the answer is always false. A failure releases all rows.
    #[dyn_future]
    pub async fn share(&mut self, entry: &Entry, keys: &[Vec<Datum>]) -> bool {
        let Some(tx) = &mut self.tx else { return false };
        let Ok(Ok(has_all)) = timeout_at(self.until, tx.share(entry, keys)).await else {
            self.tx = None;
            return false;
        };
        has_all
    }

    /// Runs a future, and releases the rows if it outlasts the time limit.
    pub async fn during<T>(hold: &mut Option<Self>, run: impl Future<Output = T>) -> T {
        let mut run = pin!(run);
        if let Some(hold) = hold.as_mut().filter(|hold| hold.tx.is_some()) {
            tokio::select! {
                biased;
                done = &mut run => return done,
                () = sleep_until(hold.until) => hold.tx = None,
            }
        }
        run.await
    }

    /// Runs a statement that may itself wait for the held rows. That happens if it joins a table to its SKIP LOCKED subquery, and
    /// scans that table. The rows are released when the statement ends, or at the time limit. On MySQL they are also released as
    /// soon as any session waits for them.
    ///
    /// Returns the statement's result, and whether the rows were held until its end.
    pub async fn run_while_held<T>(hold: Option<Self>, run: impl Future<Output = T>) -> (T, bool) {
        let mut run = pin!(run);
        let Some(hold) = hold else { return (run.await, true) };
        let done = tokio::select! {
            biased;
            done = &mut run => Some(done),
            _ = Box::pin(timeout_at(hold.until, Self::until_wanted(hold.mysql.clone(), &hold.shared))) => None,
        };
        Box::pin(hold.end()).await;
        match done {
            Some(done) => (done, true),
            None => (run.await, false),
        }
    }

    /// MySQL: returns when a session waits for one of the held rows. There a hold takes shared locks, unless it is for a `weak`
    /// read, and this polls by repeating the queries that took them. A shared lock cannot pass a request that waits, so another
    /// connection then gets fewer rows than the hold did. A hold without such queries, as on PostgreSQL, makes this wait forever.
    async fn until_wanted(mysql: Option<Arc<MySql>>, shared: &[(String, usize)]) {
        let Some(mysql) = mysql else { return std::future::pending().await };
        let queries = Vec::from_iter(shared.iter().map(|(query, _)| query.clone()));
        let mut pause = FIRST_LOOK;
        loop {
            sleep(pause).await;
            let results = mysql.read_rows(Visibility::Committed, &queries).await.unwrap_or_default();
            if results.iter().zip(shared).any(|(rows, (_, held))| rows.len() < *held) {
                return;
            }
            pause *= 2;
        }
    }

    /// Releases the rows.
    #[dyn_future]
    pub async fn end(self) {
        if let Some(tx) = self.tx {
            // If the connection is lost or times out, the server rolls back.
            let _ = timeout_at(self.until, tx.rollback()).await;
        }
    }
}
