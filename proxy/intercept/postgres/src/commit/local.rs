//! The commit of a local transaction outside any global one: it waits until none of its rows has a global lock. Otherwise it
//! would overwrite an undecided change, and block that change's rollback.
//!
//! Its writes are collected in a `Branch`, as those of a global transaction are. There are three kinds:
//!
//! * A row that a statement has returned, or has named by its key, is checked by that key.
//! * An *uncaptured* table is known to be written, but its rows are not known, as after a trigger. The whole table is checked. If
//!   some of its rows are locked, it is searched for the rows that were really written.
//! * DDL is checked by the table locks that it holds. The tables that it has locked ACCESS EXCLUSIVE include those of its
//!   cascades and partitions, and the locks keep the check's answer true.
//!
//! A *referred* table is one whose rows the transaction may have given new foreign key references. An undo may have to delete a
//! referenced row, so these tables are checked too.

use super::{
    evidence::Evidence,
    finish::{Committed, FailedCommit, commit_error_response, finish, roll_back},
    queries::query_one,
    search::search_tables,
};
use crate::{
    catalog::backend_of,
    link::{End, Link},
    planted,
    transaction::{Branch, Transaction},
};
use atone_proxy_branch::locks_of;
use atone_proxy_branch::{AfterImages, Change, CommitAttempt, CommitError};
use atone_proxy_database::{BackendError, Tables};
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::lock_check::LockRequest;
use std::{collections::BTreeSet, time::Duration};

/// Returns the OID of each table that this transaction's DDL affects, with one of three kinds:
///
/// * `exclusive`: locked ACCESS EXCLUSIVE for any reason, including cascades and partitions.
/// * `named`: has a weaker lock, and the DDL names it or has given it a trigger, a unique index or a constraint. CREATE TRIGGER
///   and a new foreign key take SHARE ROW EXCLUSIVE, and CREATE INDEX takes SHARE.
/// * `referred`: any other table with SHARE ROW EXCLUSIVE, which a new foreign key takes on the table that it references.
///
/// Names are matched without their schema, which the session may no longer be allowed to see. Objects created
/// by a routine are recognized by the age of their catalog rows.
///
/// `$1` has the names of the tables that the DDL has altered, one on each line. `age(xmin) <= 0` means that a catalog row is not
/// older than this transaction. OIDs below 16384 are built in.
const TAKEN: &str = "SELECT l.relation::pg_catalog.text, CASE WHEN l.mode = 'AccessExclusiveLock' THEN 'exclusive' \
    WHEN n.named THEN 'named' ELSE 'referred' END \
    FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation \
    CROSS JOIN LATERAL (SELECT coalesce(c.relname::pg_catalog.text = ANY (pg_catalog.string_to_array($1, E'\\n')), false) \
        OR EXISTS (SELECT FROM pg_catalog.pg_trigger g WHERE g.tgrelid = l.relation AND NOT g.tgisinternal AND pg_catalog.age(g.xmin) <= 0) \
        OR EXISTS (SELECT FROM pg_catalog.pg_index i WHERE i.indrelid = l.relation AND i.indisunique AND pg_catalog.age(i.xmin) <= 0) \
        OR EXISTS (SELECT FROM pg_catalog.pg_constraint k WHERE k.conrelid = l.relation AND pg_catalog.age(k.xmin) <= 0) AS named) n \
    WHERE l.locktype = 'relation' AND l.pid = pg_catalog.pg_backend_pid() \
    AND (l.mode IN ('AccessExclusiveLock', 'ShareRowExclusiveLock') OR l.mode = 'ShareLock' AND n.named) AND l.granted AND l.relation >= 16384";

/// Checks the transaction, and commits it together with the queued messages.
///
/// `commit` is the Execute message of the client's `COMMIT`, or `None` if a Sync commits.
pub(crate) async fn commit_checked(
    link: &mut Link,
    txn: &mut Transaction,
    mut branch: Branch,
    commit: Option<&[u8]>,
) -> Result<Committed, End> {
    // `planted` skips the check only in a build that tests whether the test suite notices a bug.
    let checked = if planted::skips_commit_check() { Ok(()) } else { check(link, txn, &mut branch).await };

    // These are the client's messages that have not been sent yet.
    let mut queued = link.pipeline.split();
    if let Err(error) = checked {
        // Record the conflict, so that an autocommit write can wait for that key and run again.
        txn.binding.retry.note(&error);
        // The COMMIT's Parse and Bind get their replies before the error.
        let mut response = Vec::new();
        let lost =
            link.run_into(&mut queued, &mut response).await.is_err() || matches!(error, CommitError::Lost);
        roll_back(link).await;
        response.extend(commit_error_response(link, None, error));
        return Ok(Committed::No(FailedCommit { response, lost, by_database: false }));
    }
    Ok(match finish(link, queued, commit).await? {
        CommitAttempt::Done(reply) | CommitAttempt::Unconfirmed(reply) => {
            Committed::Yes { reply: reply.into(), prepared_at: None }
        }
        CommitAttempt::Refused(error) => {
            Committed::No(FailedCommit { response: error.payload.into(), lost: false, by_database: true })
        }
        CommitAttempt::LostBefore | CommitAttempt::InDoubt => {
            Committed::No(FailedCommit { response: Vec::new(), lost: true, by_database: false })
        }
    })
}

/// Waits until no global transaction holds a key of the written rows.
async fn check(link: &mut Link, txn: &Transaction, branch: &mut Branch) -> Result<(), CommitError> {
    // A row whose declared counters were only added to does not need an exclusive lock. Such rows must be found before the search
    // below replaces any changes.
    branch.find_counter_rows();

    // `takes_tables` says that DDL may have truncated, dropped or altered tables, or added foreign keys.
    if branch.specific.takes_tables {
        check_tables(link, txn, &branch.specific.altered_tables).await?;
    }

    // A table is no longer uncaptured if the statements that named their rows by key account for all its changes. It is then
    // checked by those keys.
    let keys_from_statements = txn.writes.named.explain(branch);

    // Check the remaining uncaptured tables as a whole. Usually they have no global lock at all.
    let tables =
        Tables { written: branch.specific.uncaptured.clone(), referred: branch.specific.referred.clone() };
    let whole_tables = LockRequest::tables(tables);
    let wait = link.lock_wait();

    // Ask without waiting. A *refusal* is the coordinator's answer that a key is locked. Any other error fails the commit.
    let mut after = None;
    if let Err(error) = txn.lock_check(link).await_free(whole_tables.clone(), Duration::ZERO).await {
        if !error.is_refusal() {
            return Err(error.into());
        }
        after = find_rows_or_await_tables(link, txn, branch, whole_tables, wait).await?;
    }

    // Wait for the keys of the written rows. A table that was found free need not be checked again. This transaction holds the
    // row locks of its rows, and a branch registers a key only while it holds that row's lock.
    let mut wanted = LockRequest { locks: locks_of(branch, after.as_ref()), ..LockRequest::default() };
    wanted.locks.extend(&keys_from_statements);
    Ok(txn.lock_check(link).await_free(wanted, wait).await?)
}

/// Handles uncaptured tables in which some keys have global locks. Those keys may not belong to the written rows, so this searches
/// for the rows, adds them to `branch` and returns their after images. If they cannot be found, it waits until the whole tables
/// are free, and returns `None`.
async fn find_rows_or_await_tables(
    link: &mut Link,
    txn: &Transaction,
    branch: &mut Branch,
    mut whole_tables: LockRequest,
    wait: Duration,
) -> Result<Option<AfterImages>, CommitError> {
    // `evidence` has what is known of the writes, such as the server's counts of removed rows.
    let mut after = AfterImages::default();
    let evidence = Evidence::of(branch);
    let only_inserts = branch.specific.uncaptured.iter().all(|table| evidence.counted(table).removed == 0);
    let is_for_undo = false;
    match search_tables(link, branch, &mut after, evidence, is_for_undo).await {
        Ok(()) => {
            // The search result replaces the returned rows of these tables.
            let is_searched =
                |table: &usize| branch.specific.uncaptured.contains(&branch.tables[*table].name);
            branch
                .changes
                .retain(|change| !matches!(change, Change::Returned { table, .. } if is_searched(table)));
            Ok(Some(after))
        }
        // A table cannot be searched, too many rows have changed, or the service account cannot compute their keys.
        Err(
            CommitError::Unsearchable(..)
            | CommitError::TooLarge
            | CommitError::Backend(BackendError::Uncomputed(..) | BackendError::OwnerCode(..)),
        ) => {
            // The server's unique indexes keep two inserts of one value apart. An insert can only harm an undo by taking a value
            // that a branch has freed. So there is no conflict if both this transaction and the undecided branches have only
            // inserted into these tables.
            if only_inserts && link.resource.undecided.are_all_inserts(&whole_tables.tables.written).await {
                whole_tables.tables.written.clear();
            }
            txn.lock_check(link).await_free(whole_tables, wait).await?;
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Waits until no global transaction holds a row of the tables that DDL has affected, or a row that a new foreign key may
/// reference. `altered_tables` has the names of the tables that the DDL has altered.
async fn check_tables(
    link: &mut Link,
    txn: &Transaction,
    altered_tables: &[String],
) -> Result<(), CommitError> {
    let rows = query_one(link, TAKEN, &[&altered_tables.join("\n")], &[]).await?;
    let resource = link.resource.clone();
    let wait = link.lock_wait();
    // `names` gives the tables of one kind in `TAKEN`, as lock keys name them. These are the old names, because the service
    // account does not see uncommitted DDL.
    let names = async |kind: &str| {
        let of_kind = rows.iter().filter(|row| text_at(row, 1) == Some(kind));
        let oids: Vec<u32> = of_kind.filter_map(|row| text_at(row, 0)?.parse().ok()).collect();
        backend_of(&resource).locked_as(&oids).await.map_err(CommitError::Backend)
    };

    // For the `named` tables, wait only for the present holders. Their weaker table locks still let in a FOR UPDATE or a foreign
    // key, and so new holders. A wait until they are free could starve.
    txn.await_tables(link, names("named").await?, wait).await?;
    let written: BTreeSet<String> = names("exclusive").await?.into_iter().collect();

    // A routine may contain DDL that it rarely runs, so not each of its calls waits in the queue for DDL. These exclusive locks
    // show that DDL has really run, so the next call of such a routine waits again.
    if !written.is_empty() {
        resource.ddl.tables_changed();
    }
    let tables = Tables { written, referred: names("referred").await?.into_iter().collect() };
    Ok(txn.lock_check(link).await_free(LockRequest::tables(tables), wait).await?)
}
