//! Fails an UPDATE or DELETE that may have missed a row which a prepared XA branch of its own global transaction has written.
//!
//! A prepared branch's changes are invisible until the decision. A statement neither sees nor waits for a row that matches only
//! in that version. For example, one branch inserts an order and is prepared. `UPDATE orders … WHERE customer = 7` in the next
//! branch would then silently change nothing.
//!
//! A branch leaves *marks* (`transaction::marks`) on the tables that it writes. A mark is an advisory lock, which stays held
//! while the branch is prepared. Its two keys are the hash of the xid XOR the mark's kind (`classid` in `pg_locks`), and the
//! table's OID (`objid`). `#` is XOR, so `classid # hash` gives the kind back: 0 for inserts, -1 for updates, -2 for deletes, and
//! a column's number for an assigned key column. The locks of a prepared transaction have no `pid`.
//!
//! A prepared insert always fails the statement, unless that has found every row that it names by key. For a prepared update, the
//! check looks whether the branch has replaced a row that could match.
//! A prepared delete needs no check here: its row is still visible, so the statement meets that row's lock and does not miss it.

use super::queries;
use crate::{
    catalog::entry_of,
    link::{Link, Stop},
    statement::{Execution, Param, Statement},
    transaction::{Transaction, mark_class},
};
use atone_protocol::Xid;
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::postgres::text_at;
use atone_sql::postgres::{Class, Filled};

/// Reads the marks of the table `$1`, for the xid with the hash `$2`. Its columns:
///
/// 0. The table's OID.
/// 1. Whether it has prepared inserts.
/// 2. The server's ids of the branches that have updated it.
/// 3. A key column that they have left unchanged. There is one row for each. They are listed only if the role has SELECT on the
///    table, because the check then reads the table by them, and an error would fail the client's transaction.
/// 4. Whether it is a view or an inheritance parent, whose rows are in other tables.
///
/// A partition's marks are on the `root` of its partition tree, so that a statement on any level of the tree finds them.
const READ_MARKS: &str = "WITH locks AS (SELECT * FROM pg_catalog.pg_locks WHERE pid IS NULL), \
    target AS (SELECT t::pg_catalog.oid, coalesce(pg_catalog.pg_partition_root(t), t)::pg_catalog.oid AS root \
    FROM pg_catalog.to_regclass($1) t), \
    marks AS (SELECT classid::pg_catalog.int4 # $2::pg_catalog.int4 AS mark, virtualtransaction FROM locks, target \
    WHERE locktype = 'advisory' AND objsubid = 2 AND objid = root \
    AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())) \
    SELECT t, 0 IN (SELECT mark FROM marks), (SELECT pg_catalog.array_agg(transactionid) FROM locks \
    JOIN marks USING (virtualtransaction) WHERE mark = -1 AND locktype = 'transactionid'), attname, \
    (SELECT relkind = 'v' OR relkind = 'r' AND relhassubclass FROM pg_catalog.pg_class WHERE oid = t) FROM target \
    LEFT JOIN LATERAL (SELECT attname FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute ON attrelid = indrelid \
    AND attnum = ANY (indkey) WHERE indrelid = root AND indisunique AND attnum NOT IN (SELECT mark FROM marks) \
    AND pg_catalog.has_table_privilege(t, 'SELECT')) unchanged ON true";

/// The end of a query that returns a row if one of the `branches` may have replaced one of the row `versions`, whose `xmax` is
/// `replacer`.
///
/// An `xmax` is the id of one transaction, or of a *multixact*, which is a set of them. SQL cannot tell which, so both readings
/// are tried.
///
/// A branch may have written in a subtransaction that it has released, and SQL cannot name the parent of that. Such a
/// subtransaction is younger than the branch, is in progress, and has no lock on its own id. So any such writer counts too.
///
/// `txid_status` needs the writer's id in 64 bits, but an `xmax` has only 32. So the query takes a `recent` 64-bit id, and
/// subtracts how much older than that one the writer is.
///
/// Each CASE guards a function that would raise an error for an id out of its range.
const IS_REPLACED: &str = "SELECT FROM versions, branches, LATERAL (SELECT replacer UNION ALL SELECT xid FROM \
    pg_catalog.pg_get_multixact_members(CASE WHEN pg_catalog.mxid_age(replacer) BETWEEN 1 AND (SELECT \
    pg_catalog.mxid_age(datminmxid) FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) \
    THEN replacer END) WHERE mode IN ('upd', 'nokeyupd')) writers(writer), \
    pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) recent \
    WHERE writer = branch OR CASE WHEN pg_catalog.age(writer) BETWEEN 1 AND pg_catalog.age(branch) \
    THEN pg_catalog.txid_status(recent::pg_catalog.text::pg_catalog.int8 + pg_catalog.age(recent::pg_catalog.xid) \
    - pg_catalog.age(writer)) = 'in progress' \
    AND writer NOT IN (SELECT transactionid FROM pg_catalog.pg_locks WHERE locktype = 'transactionid') END LIMIT 1";

/// Checks an UPDATE or DELETE that reported `count` rows.
pub(crate) async fn check(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    count: Option<u64>,
) -> Result<(), Stop> {
    let statement = &*execution.statement;
    let Some(xid) = txn.binding.xid() else { return Ok(()) };

    // Only a plain write to one table can be checked by the marks of that table.
    let (Class::Write(_), [name]) = (statement.class(), statement.tables()) else {
        return refuse_after_any_write(link, xid).await;
    };

    // A write that has found all the rows that it names has missed none. `known` is the OID that the name had at the session's
    // last write.
    let known = txn.targets.written.get(name).copied();
    if found_all(link, known, statement, count).await? {
        return Ok(());
    }

    // Read the marks that prepared branches of this global transaction have left for the table. `mark_class` is the hash of the
    // xid. The rows of a view or parent are in other tables, whose marks this query does not find.
    let rows = queries::run(link, READ_MARKS, &[Param::text(name), mark_class(xid)]).await?;
    let column = |at| text_at(rows.first()?, at);
    let Some(oid) = column(0).and_then(|oid| oid.parse().ok()) else { return Ok(()) };
    if column(4) == Some("t") {
        return refuse_after_any_write(link, xid).await;
    }
    txn.targets.note_written(name, oid);
    let has_prepared_inserts = column(1) == Some("t");
    let updating_branches = column(2);
    if !has_prepared_inserts && updating_branches.is_none() {
        return Ok(());
    }

    // `found_all` is asked again, because the table's OID may have been unknown the first time.
    if found_all(link, Some(oid), statement, count).await? {
        return Ok(());
    }

    // If they have only updated rows, the write stands unless its condition may match one of those.
    let unchanged: Vec<&str> = rows.iter().filter_map(|row| text_at(row, 3)).collect();
    if !has_prepared_inserts
        && let Some(branches) = updating_branches
        && !may_match_updated_row(link, execution, name, branches, &unchanged).await?
    {
        return Ok(());
    }
    Err(Stop::Refused(ClientError::misuse(format!(
        "the statement may have missed rows that an earlier local transaction of global transaction {xid} wrote \
         to {name}. That XA branch is prepared, and its changes are invisible until the decision. Write the table in \
         one local transaction"
    ))))
}

/// Whether the statement's condition may hold for a row of the table `name` as one of the prepared `branches` has left it.
///
/// Nobody can read that version. But it agrees with the visible one in the `unchanged` key columns, so only the comparisons on
/// those are used. For example, of `customer = 7 AND total > 5` only `customer = 7` remains. The query then looks whether a
/// branch has replaced a row of customer 7.
async fn may_match_updated_row(
    link: &mut Link,
    execution: &Execution,
    name: &str,
    branches: &str,
    unchanged: &[&str],
) -> Result<bool, Stop> {
    let statement = &execution.statement;
    let Some(Filled { sql: condition, params: used }) =
        statement.plan.comparisons().condition_on(statement.values(), unchanged)
    else {
        return Ok(true);
    };

    // A nonzero `xmax` names the transaction that has replaced or locked a version.
    let mut params = execution.params(&used);
    params.push(Param::text(branches));
    let sql = format!(
        "WITH versions AS (SELECT xmax AS replacer FROM {name} WHERE {condition} AND xmax <> '0'), \
         branches AS (SELECT pg_catalog.unnest(${}::pg_catalog.xid[]) AS branch) {IS_REPLACED}",
        params.len()
    );
    Ok(!queries::run(link, &sql, &params).await?.is_empty())
}

/// For a statement whose tables are not known: fails if a prepared branch of the xid has inserted into or updated any table.
async fn refuse_after_any_write(link: &mut Link, xid: Xid) -> Result<(), Stop> {
    const ANY_MARK: &str = "SELECT FROM pg_catalog.pg_locks WHERE pid IS NULL AND locktype = 'advisory' AND objsubid = 2 \
        AND (classid::pg_catalog.int4 # $1::pg_catalog.int4) IN (0, -1) \
        AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) LIMIT 1";

    if queries::run(link, ANY_MARK, &[mark_class(xid)]).await?.is_empty() {
        return Ok(());
    }
    Err(Stop::Refused(ClientError::behind_prepared_branch()))
}

/// Whether the statement found a row for each key value that it names. For `WHERE id IN (1, 2)`, `count` must be 2.
async fn found_all(
    link: &Link,
    oid: Option<u32>,
    statement: &Statement,
    count: Option<u64>,
) -> Result<bool, Stop> {
    let entry = entry_of(&link.resource, oid).await?;
    let table = entry.as_ref().and_then(|entry| entry.table.as_ref().ok());
    let limit = table.and_then(|table| statement.plan.comparisons().max_matches(table));
    Ok(limit.is_some() && limit == count)
}
