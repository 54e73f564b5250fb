//! An UPDATE or DELETE neither sees nor waits for a row that matches only as a prepared XA branch has written it. It
//! fails if it may have missed such a row of its own global transaction.
//!
//! A branch marks the tables that it has written with advisory locks on (hash of the xid XOR mark, table). The mark is
//! 0 for inserts, -1 for updates, -2 for deletes, and the column's number for an assigned key column. The prepared
//! transaction keeps these locks until its end, so every proxy sees them, also after a restart of the server.

use super::{
    queries,
    queries::{Failure, Param, text},
};
use crate::{
    postgres::{Connection, Transaction, prepared::Prepared},
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_protocol::Xid;
use atone_undo_log::postgres::{Class, Verb, Write};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// The tables with written rows. The counts include earlier transactions.
macro_rules! counts {
    () => {
        "(SELECT oid, mark, oid || ':' || mark || ':' || n || ',' AS entry FROM pg_catalog.pg_class, LATERAL (VALUES \
         (0, pg_catalog.pg_stat_get_xact_tuples_inserted(oid)), (-1, pg_catalog.pg_stat_get_xact_tuples_updated(oid)), \
         (-2, pg_catalog.pg_stat_get_xact_tuples_deleted(oid))) v(mark, n) WHERE relkind = 'r' AND n > 0) counts"
    };
}

/// Stores the counts from before the transaction.
pub const BASELINE: &str = concat!(
    "SELECT pg_catalog.set_config('atone.written', ',' || coalesce((SELECT pg_catalog.string_agg(entry, '') FROM ",
    counts!(),
    "), ''), true) WHERE coalesce(pg_catalog.current_setting('atone.written', true), '') = ''"
);

/// Marks the tables whose counts have grown since, and those in [`Marks`].
pub const MARK: &str = concat!(
    "SELECT pg_catalog.pg_advisory_xact_lock_shared($1::pg_catalog.int4 # m, root::pg_catalog.int4) FROM \
     (SELECT coalesce(pg_catalog.pg_partition_root(oid)::pg_catalog.oid, oid) AS root, mark FROM (SELECT oid, mark FROM ",
    counts!(),
    " WHERE pg_catalog.strpos(nullif(pg_catalog.current_setting('atone.written', true), ''), ',' || entry) = 0 \
     UNION ALL SELECT pg_catalog.unnest($2::pg_catalog.text::pg_catalog.oid[]), 0 \
     UNION ALL SELECT pg_catalog.unnest($3::pg_catalog.text::pg_catalog.oid[]), -1 \
     UNION ALL SELECT pg_catalog.unnest($5::pg_catalog.text::pg_catalog.oid[]), -2) written) roots, \
     LATERAL (SELECT mark UNION ALL SELECT attnum FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute \
     ON attrelid = indrelid AND attnum = ANY (indkey) WHERE mark = -1 AND indrelid = root AND indisunique \
     AND (attgenerated <> '' OR $4::pg_catalog.text::pg_catalog.jsonb ? attname::pg_catalog.text) IS NOT FALSE) marks(m)"
);

/// The table's OID, whether it has prepared inserts, and the server's ids of the branches that have updated it. There is
/// one row for each key column that they have left unchanged, if the role may read row versions. The last column says
/// whether it is a view or an inheritance parent, whose rows are in other tables.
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

/// Whether one of the `branches` may have replaced one of the row `versions`. SQL cannot tell whether an `xmax` is a
/// multixact, so both readings are tried. Nor can it name the parent of a released subtransaction, which is in progress
/// but has no lock. Each CASE keeps a function from an id that it would reject.
const IS_REPLACED: &str = "SELECT FROM versions, branches, LATERAL (SELECT replacer UNION ALL SELECT xid FROM \
    pg_catalog.pg_get_multixact_members(CASE WHEN pg_catalog.mxid_age(replacer) BETWEEN 1 AND (SELECT \
    pg_catalog.mxid_age(datminmxid) FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) \
    THEN replacer END) WHERE mode IN ('upd', 'nokeyupd')) writers(writer), \
    pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot()) recent \
    WHERE writer = branch OR CASE WHEN pg_catalog.age(writer) BETWEEN 1 AND pg_catalog.age(branch) \
    THEN pg_catalog.txid_status(recent::pg_catalog.text::pg_catalog.int8 + pg_catalog.age(recent::pg_catalog.xid) \
    - pg_catalog.age(writer)) = 'in progress' \
    AND writer NOT IN (SELECT transactionid FROM pg_catalog.pg_locks WHERE locktype = 'transactionid') END LIMIT 1";

/// What the counts do not show of a local transaction's writes.
#[derive(Default)]
pub struct Marks {
    /// The tables of captured inserts, which may precede the baseline.
    inserted: BTreeSet<u32>,
    /// The same for updates.
    updated: BTreeSet<u32>,
    /// The same for deletes.
    deleted: BTreeSet<u32>,
    /// The names of the assigned columns, in any table.
    assigned: BTreeSet<String>,
    /// A statement may have assigned any column.
    opaque: bool,
}

impl Marks {
    pub fn note_statement(&mut self, class: &Class) {
        self.opaque |= matches!(class, Class::Counted(_));
        if let Class::Write(write) = class {
            self.assigned.extend(write.assigned.iter().cloned());
        }
    }

    pub fn note_opaque(&mut self) {
        self.opaque = true;
    }

    pub fn note_captured(&mut self, verb: Verb, table: u32) {
        match verb {
            Verb::Insert => self.inserted.insert(table),
            Verb::Update => self.updated.insert(table),
            Verb::Delete => self.deleted.insert(table),
        };
    }

    /// The parameters of [`MARK`].
    pub fn into_params(self, xid: Xid) -> Vec<Option<Vec<u8>>> {
        let array = |oids: BTreeSet<u32>| {
            format!("{{{}}}", Vec::from_iter(oids.iter().map(u32::to_string)).join(","))
        };
        let assigned = serde_json::to_vec(&self.assigned).ok().filter(|_| !self.opaque);
        vec![
            Some(lock_class(xid).into()),
            Some(array(self.inserted).into()),
            Some(array(self.updated).into()),
            assigned,
            Some(array(self.deleted).into()),
        ]
    }
}

/// Every account can read the lock keys, so they must not reveal the xid.
fn lock_class(xid: Xid) -> [u8; 4] {
    let hash = Sha256::digest(xid.as_u128().to_be_bytes());
    std::array::from_fn(|at| hash[at])
}

pub(super) fn class_param(xid: Xid) -> Param {
    Param { kind: 0, format: 1, value: Some(lock_class(xid).into()) }
}

/// Checks an UPDATE or DELETE that reported `count` rows.
pub(super) async fn check(
    conn: &mut Connection,
    txn: &mut Transaction,
    statement: &Prepared,
    bind: &Bind,
    count: Option<u64>,
) -> Result<(), Failure> {
    let Some(xid) = txn.binding.xid() else { return Ok(()) };
    let Class::Write(write) = statement.class() else { return refuse_after_any_write(conn, xid).await };
    let name = &statement.text[write.table.clone()];
    let known = txn.targets.written.get(name).copied();
    if found_all(conn, known, (statement, write), count).await? {
        return Ok(());
    }

    let rows = queries::run(conn, READ_MARKS, &[Param::text(name), class_param(xid)]).await?;
    let column = |at| text(rows.first()?, at);
    let Some(oid) = column(0).and_then(|oid| oid.parse().ok()) else { return Ok(()) };
    if column(4) == Some("t") {
        return refuse_after_any_write(conn, xid).await;
    }
    txn.targets.written.insert(name.to_owned(), oid);
    let (inserted, updaters) = (column(1) == Some("t"), column(2));
    if !inserted && updaters.is_none() || found_all(conn, Some(oid), (statement, write), count).await? {
        return Ok(());
    }
    let unchanged: Vec<&str> = rows.iter().filter_map(|row| text(row, 3)).collect();
    if let Some(branches) = updaters.filter(|_| !inserted)
        && let Some((condition, used)) =
            write.condition_on(&statement.text, statement.standard_strings(), &unchanged)
    {
        // This condition holds for the visible version of any row whose prepared version would match.
        let mut params: Vec<Param> = used.iter().map(|at| Param::of_client(statement, bind, *at)).collect();
        params.push(Param::text(branches));
        let sql = format!(
            "WITH versions AS (SELECT xmax AS replacer FROM {name} WHERE {condition} AND xmax <> '0'), \
             branches AS (SELECT pg_catalog.unnest(${}::pg_catalog.xid[]) AS branch) {IS_REPLACED}",
            params.len()
        );
        if queries::run(conn, &sql, &params).await?.is_empty() {
            return Ok(());
        }
    }
    Err(Failure::Refused(ClientError::misuse(format!(
        "the statement may have missed rows that an earlier local transaction of global transaction {xid} wrote \
         to {name}. That XA branch is prepared, and its changes are invisible until the decision. Write the table in \
         one local transaction"
    ))))
}

/// For a statement whose tables are not known: fails if a prepared branch of the xid has marked any table.
async fn refuse_after_any_write(conn: &mut Connection, xid: Xid) -> Result<(), Failure> {
    const ANY_MARK: &str = "SELECT FROM pg_catalog.pg_locks WHERE pid IS NULL AND locktype = 'advisory' AND objsubid = 2 \
        AND (classid::pg_catalog.int4 # $1::pg_catalog.int4) IN (0, -1) \
        AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) LIMIT 1";

    if queries::run(conn, ANY_MARK, &[class_param(xid)]).await?.is_empty() {
        return Ok(());
    }
    Err(Failure::Refused(ClientError::behind_prepared_branch()))
}

/// Whether the statement found a row for each key value that it names.
async fn found_all(
    conn: &Connection,
    oid: Option<u32>,
    (statement, write): (&Prepared, &Write),
    count: Option<u64>,
) -> Result<bool, Failure> {
    let entry = queries::entry(conn, oid).await?;
    let table = entry.as_ref().and_then(|entry| entry.table.as_ref().ok());
    let most =
        table.and_then(|table| write.max_matches(&statement.text, statement.standard_strings(), table));
    Ok(most.is_some() && most == count)
}
