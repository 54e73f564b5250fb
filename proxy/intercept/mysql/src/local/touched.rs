//! The check of a write whose keys are unknown: which of the undecided rows has this local transaction touched?
//!
//! The session holds its row locks, so no branch can newly register a row that it has touched. So it is enough to look at the
//! branches that are undecided now. The write need not wait until its tables have no global locks at all.
//!
//! 1. The service account finds the rows that a session has touched. Usually there are none. A row is changed if it
//!    differs between READ COMMITTED and READ UNCOMMITTED, and locked if SKIP LOCKED skips it.
//! 2. The session tries to lock each of them with NOWAIT. That fails if the row is another transaction's.
//! 3. The service account looks at the rest again, because the other transaction may have ended in between.
//!
//! Step 2 uses NOWAIT because a plain read could use an old snapshot, and the servers' own lists of locks are
//! incomplete.
//!
//! A write's *reach* is the tables that it may write. Its *trace* says how its rows can be recognized: only by their changes, or
//! also by locks on rows that it has left unchanged.
//!
//! The values of `Trace` are ordered, and each includes the earlier ones: `Changes`, `ExclusiveLocks`, `AnyLocks`,
//! `AnyComputedValue`. Locks count only where they must, because at REPEATABLE READ a scan also locks the rows that it merely
//! passes.
//!
//! For example, a procedure has written unknown rows of `stock`, where the rows 7 and 9 are undecided. Step 1 finds that row 7
//! has an uncommitted change. In step 2 the session can lock it, so the change is its own. The commit then waits for the global
//! lock on row 7 only.

use super::skipped_duplicates::is_computed_value;
use crate::{
    error::LOCKED,
    isolation::{Lookup, Lookups, RowKey},
    link::{End, Link, PendingDiagnostics, QueryResult},
    transaction::Trace,
};
use atone_proxy_branch::{ClientError, ServerError};
use atone_proxy_database::{MySql, Reach, Visibility};
use atone_proxy_isolation::{
    lock_check::{CheckError, LockRequest},
    locks::{Locks, lock_key},
};
use atone_sql::table::{Captured, Table};
use atone_undo_log::images::{mysql as mysql_images, mysql::touched};
use std::{
    collections::{BTreeMap, HashSet},
    io,
};

/// The errors of NOWAIT on MariaDB and MySQL.
const LOCKED_BY_ANOTHER: [u16; 2] = [1205, 3572];
/// The most queries that are pipelined in step 2.
const TESTS_PER_ROUND_TRIP: usize = 200;

/// Why the writes must be rolled back.
pub(crate) enum CheckFailure {
    /// The wait for a global lock has failed.
    Lock(CheckError),
    /// A query has failed, which may have ended the transaction.
    Query(ServerError),
    /// A statement has missed a row that met its condition until an undecided change, and that change is undone.
    Missed,
    End(End),
}

impl From<io::Error> for CheckFailure {
    fn from(error: io::Error) -> Self {
        Self::End(End::Broken(error))
    }
}

impl CheckFailure {
    /// The client's error. `Err` if the session ends instead.
    pub(crate) fn for_client(self) -> Result<ClientError, End> {
        match self {
            Self::Lock(error) => Ok(ClientError::lock_check(None, &error)),
            Self::Query(error) => Ok(ClientError::database(error.code, &error.message())),
            Self::Missed => Ok(ClientError::missed_row()),
            Self::End(end) => Err(end),
        }
    }
}

/// The keys that must be free before a commit.
#[derive(Default)]
pub(crate) struct Touched {
    /// The keys that the writes have touched, or may have.
    pub locks: Locks,
    /// One key of each undecided branch whose rows could not all be looked up, so that the session may have touched them. A
    /// branch keeps all its keys until it ends, so a wait for one key suffices.
    pub unclear: Locks,
}

/// Adds the keys that the `unknown` writes have touched to the `known` ones. The result is empty if no undecided branch concerns
/// either. `left` has the warnings of the client's statement, which are saved before the proxy's first query on that connection.
pub(crate) async fn find_touched(
    link: &mut Link,
    known: Locks,
    unknown: &[(Reach, Trace)],
    left: &mut PendingDiagnostics,
) -> Result<Touched, CheckFailure> {
    let resource = link.resource.clone();
    let mysql = link.mysql.clone();

    // List the undecided branches on the known keys and on the reached tables.
    let mut scope = LockRequest { locks: known, ..LockRequest::default() };
    unknown.iter().for_each(|(reach, _)| scope.reach(reach));
    let branches = link.lock_check(None).undecided(&scope).await;
    let mut branches = branches.map_err(CheckFailure::Lock)?;
    if branches.is_empty() {
        return Ok(Touched::default());
    }

    // `trace_in` gives the strongest trace that a write may have left in a table. Keep only the branches that have a key in such
    // a table, or in a parent of one (`referred`), whose rows the write may have begun to reference. A branch whose keys are not
    // all listed stays too.
    let trace_in =
        |table: &str| unknown.iter().filter(|(reach, _)| reach.writes(table)).map(|write| write.1).max();
    branches.retain(|branch| {
        let mut tables = branch.keys.iter().chain(&branch.shared).map(|key| key.table());
        branch.has_more_keys
            || tables.any(|table| trace_in(table).is_some() || scope.tables.referred.contains(table))
    });

    // Find the rows that those branches depend on, and check each table's rows. A `Lookup` has them for one table: the undecided
    // rows, and the queries for related ones.
    let mut lookups =
        Lookups::of(&mysql, &resource.undecided, &branches, &|table| trace_in(table).is_some()).await;
    for (name, lookup) in std::mem::take(&mut lookups.tables) {
        // A table that no write reaches, such as a parent, has no trace of its own. Any lock counts there, which includes the
        // shared one that a foreign key check takes.
        let trace = trace_in(&name).unwrap_or(Trace::AnyLocks);

        // The write may have skipped a duplicate in a unique index on an expression, where no probe finds its lock. So every
        // undecided value of such an index counts as touched.
        if trace == Trace::AnyComputedValue {
            let keys = branches.iter().flat_map(|branch| &branch.keys);
            scope.locks.shared.extend(keys.filter(|key| is_computed_value(&lookup.entry, key)).cloned());
        }
        match touched_in(link, &lookup, trace, left).await? {
            Some(rows) => rows.values().for_each(|locks| scope.locks.extend(locks)),
            None => branches.iter().for_each(|branch| lookups.add_unclear(branch)),
        }
    }
    Ok(Touched { locks: scope.locks, unclear: lookups.unclear })
}

/// The locks that each touched row needs.
type TouchedRows = BTreeMap<RowKey, Locks>;

/// Takes the three steps for one table, and returns the rows that this session may have touched. `None` if the service account
/// cannot read the table.
async fn touched_in(
    link: &mut Link,
    lookup: &Lookup,
    trace: Trace,
    left: &mut PendingDiagnostics,
) -> Result<Option<TouchedRows>, CheckFailure> {
    let (mysql, Ok(table)) = (link.mysql.clone(), &lookup.entry.table) else { return Ok(None) };
    let Some(related) = lookup.queries(table) else { return Ok(None) };
    let look = Look { mysql: &mysql, name: &lookup.entry.name, table, trace };

    // Step 1: find the `suspects`, which are the rows that any session has touched.
    let suspects = match look.at(&Vec::from_iter(lookup.rows.iter().cloned()), &related).await {
        Some(rows) if !rows.is_empty() => Vec::from_iter(rows.into_keys()),
        none => return Ok(none),
    };
    // Step 2 is left out in two cases, so that every suspect counts as this session's. Without a key, no single row can be
    // locked. And a client that uses `session_track_transaction_info` would notice the proxy's queries.
    if table.is_keyless() {
        return Ok(look.at(&[], &related).await);
    } else if link.state.is_tracked() {
        return Ok(look.at(&suspects, &[]).await);
    }

    // Step 2: leave out those that another transaction has locked.
    let mut own = Vec::new();
    for keys in suspects.chunks(TESTS_PER_ROUND_TRIP) {
        let Some(tests) = touched::ownership_tests(table, keys) else { return Ok(None) };
        for (result, key) in left.query(&mut link.server, &tests).await?.into_iter().zip(keys) {
            match result {
                QueryResult::Error(error) if LOCKED_BY_ANOTHER.contains(&error.code) => {}
                // A deadlock, a kill or a time limit fails the check.
                QueryResult::Error(error) if LOCKED.contains(&error.code) => {
                    return Err(CheckFailure::Query(error));
                }
                // After another error, such as a missing privilege, the row may be its own.
                QueryResult::Error(_) | QueryResult::Rows(_) | QueryResult::Ok(..) | QueryResult::TooMany => {
                    own.push(key.clone());
                }
            }
        }
    }

    // Step 3: look at the rest again.
    Ok(look.at(&own, &[]).await)
}

/// Finds the touched rows of one table, through the service account.
struct Look<'a> {
    mysql: &'a MySql,
    name: &'a str,
    table: &'a Table,
    trace: Trace,
}

impl Look<'_> {
    /// Finds the rows that any open transaction has touched, among `rows` and those of the `related` queries. The `rows` are
    /// undecided themselves. The `related` queries find their parents and children, and the rows with their unique values. Of
    /// those, only changed ones matter. `None` if the rows cannot be read.
    async fn at(&self, rows: &[RowKey], related: &[String]) -> Option<TouchedRows> {
        let table = self.table;
        let queries = [&mysql_images::image_without_lock(table, rows)?, related].concat();
        let (committed, latest) =
            tokio::join!(self.read(Visibility::Committed, &queries), self.read(Visibility::Latest, &queries));
        let mut committed = committed?;
        let mut found = self.changed_rows(&committed, &latest?)?;

        let undecided: HashSet<&RowKey> = rows.iter().collect();
        committed.retain(|row| undecided.contains(&table.key_of(&row.row)));
        self.add_locked_rows(&committed, &mut found).await?;
        Some(found)
    }

    /// The rows whose `committed` and `latest` versions differ.
    fn changed_rows(&self, committed: &[Captured], latest: &[Captured]) -> Option<TouchedRows> {
        let Self { name, table, .. } = *self;
        let key = |row: &Captured| table.key_of(&row.row);

        // Pair each row's committed version (`was`) with its latest one (`is`). Each side is a list, because a table without a key
        // may have several copies of a row.
        let mut versions: BTreeMap<&[u8], [Vec<&Captured>; 2]> = BTreeMap::new();
        for (side, rows) in [committed, latest].into_iter().enumerate() {
            rows.iter().for_each(|row| versions.entry(&row.key.bytes).or_default()[side].push(row));
        }
        let mut found = TouchedRows::new();
        for [was, is] in versions.values().filter(|[was, is]| was != is) {
            // Such a row needs the keys of both versions, and the foreign key values that differ between them.
            let locks = found.entry(key(was.iter().chain(is).next()?)).or_default();
            was.iter().chain(is).for_each(|row| locks.row(name, row));

            // Without a key, `was` and `is` are copies of the same values. If there are both, only their number has changed. That
            // is treated as the removal of a copy, so that its foreign key values count.
            let new_version = is.first().copied().filter(|_| was.is_empty() || !table.is_keyless());
            locks.changed(name, was.first().copied(), new_version);
        }
        Some(found)
    }

    /// Adds those of the `undecided` rows to `found` that an open transaction has locked. The trace decides which locks count.
    /// `None` if the rows cannot be read.
    async fn add_locked_rows(&self, undecided: &[Captured], found: &mut TouchedRows) -> Option<()> {
        let Self { name, table, trace, .. } = *self;

        // A *probe* tries to lock the rows through one index, with SKIP LOCKED. The rows that it skips are locked. Each probe is
        // listed with the least trace that needs it:
        //
        // * To find any lock, it tries an exclusive one. It does so through every unique index, because a duplicate is locked only
        //   in the index where it was found.
        // * To find only exclusive locks, it tries a shared one through the primary key.
        let by_any_key = table.uniques.iter().chain([&table.key]).map(|key| (Trace::AnyLocks, key));
        let probes = by_any_key.chain([(Trace::ExclusiveLocks, &table.key)]);
        for (finds, index) in probes.filter(|(finds, _)| *finds <= trace) {
            let touched::LockAttempt { queries, tried } =
                touched::lockable(table, index, undecided, finds == Trace::AnyLocks);
            let free = self.read(Visibility::Committed, &queries).await?;
            let free: HashSet<_> = free.iter().map(|row| &row.key.bytes).collect();
            for row in tried.into_iter().filter(|row| !free.contains(&row.key.bytes)) {
                let locks = found.entry(table.key_of(&row.row)).or_default();
                // A row that refuses an exclusive lock may be only share-locked. If it has an exclusive lock, the last probe adds
                // that key.
                let keys = if finds == Trace::AnyLocks { &mut locks.shared } else { &mut locks.exclusive };
                keys.insert(lock_key(name, &row.key));
            }
        }
        Some(())
    }

    /// Runs the queries, and returns all their rows. `Visibility::Latest` also sees uncommitted changes. `None` after an error.
    async fn read(&self, visibility: Visibility, queries: &[String]) -> Option<Vec<Captured>> {
        let results = self.mysql.read_rows(visibility, queries).await;
        let results = results.inspect_err(|error| tracing::debug!(%error, "cannot read the undecided rows"));
        results.ok()?.into_iter().flatten().map(|row| mysql_images::decode(self.table, row)).collect()
    }
}
