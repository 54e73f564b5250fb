//! An UPDATE or DELETE neither sees nor waits for the rows that a prepared XA branch has inserted. It fails if it may
//! have missed such a row of its own global transaction.
//!
//! A branch takes an advisory lock on (xid, table) for each table into which it has inserted. The prepared transaction
//! keeps these locks until its end, so every proxy sees them, also after a restart of the server.

use super::queries::{self, Failure, Param, text};
use crate::{
    postgres::{Session, prepared::Prepared},
    txn::ClientError,
};
use atone_protocol::Xid;
use atone_undo_log::postgres::{Class, Write};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// Stores the counts of inserted rows from before the transaction. They include earlier transactions.
pub const BASELINE: &str = "SELECT pg_catalog.set_config('atone.inserts', ',' || coalesce((SELECT \
    pg_catalog.string_agg(oid || ':' || pg_catalog.pg_stat_get_xact_tuples_inserted(oid) || ',', '') FROM pg_catalog.pg_class \
    WHERE relkind = 'r' AND pg_catalog.pg_stat_get_xact_tuples_inserted(oid) > 0), ''), true) \
    WHERE coalesce(pg_catalog.current_setting('atone.inserts', true), '') = ''";

/// Locks the tables whose counts have grown since, and those in `$2`.
pub const MARK: &str = "SELECT pg_catalog.pg_advisory_xact_lock_shared($1::pg_catalog.int4, \
    coalesce(pg_catalog.pg_partition_root(oid)::pg_catalog.oid, oid)::pg_catalog.int4) FROM (SELECT oid FROM pg_catalog.pg_class \
    WHERE relkind = 'r' AND pg_catalog.pg_stat_get_xact_tuples_inserted(oid) > 0 \
    AND pg_catalog.strpos(nullif(pg_catalog.current_setting('atone.inserts', true), ''), \
    ',' || oid || ':' || pg_catalog.pg_stat_get_xact_tuples_inserted(oid) || ',') = 0 \
    UNION ALL SELECT pg_catalog.unnest($2::pg_catalog.text::pg_catalog.oid[])) inserted";

const IS_MARKED: &str = "SELECT t::pg_catalog.oid, EXISTS (SELECT FROM pg_catalog.pg_locks WHERE locktype = 'advisory' \
    AND pid IS NULL AND objsubid = 2 AND classid = $2 AND objid = coalesce(pg_catalog.pg_partition_root(t), t)::pg_catalog.oid \
    AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())) \
    FROM pg_catalog.to_regclass($1) t";

/// The first half of the lock keys. Every account can read them, so they must not reveal the xid.
fn lock_class(xid: Xid) -> [u8; 4] {
    let hash = Sha256::digest(xid.as_u128().to_be_bytes());
    std::array::from_fn(|at| hash[at])
}

/// The parameters of [`MARK`]. `captured`: the tables of captured inserts, which may precede the baseline.
pub fn mark_params(xid: Xid, captured: &BTreeSet<u32>) -> Vec<Option<Vec<u8>>> {
    let oids: Vec<String> = captured.iter().map(u32::to_string).collect();
    vec![Some(lock_class(xid).into()), Some(format!("{{{}}}", oids.join(",")).into())]
}

/// Checks an UPDATE or DELETE that reported `count` rows.
pub(super) async fn check(
    session: &mut Session,
    statement: &Prepared,
    count: Option<u64>,
) -> Result<(), Failure> {
    let (Class::Write(write), Some(xid)) = (statement.class(), session.binding.xid()) else { return Ok(()) };
    let name = &statement.text[write.table.clone()];
    let known = session.targets.written.get(name).copied();
    if found_all(session, known, (statement, write), count).await? {
        return Ok(());
    }
    let class = Param { kind: 0, format: 1, value: Some(lock_class(xid).into()) };
    let row = queries::run(session, IS_MARKED, &[Param::text(name), class]).await?.pop().unwrap_or_default();
    let Some(oid) = text(&row, 0).and_then(|oid| oid.parse().ok()) else { return Ok(()) };
    session.targets.written.insert(name.to_owned(), oid);
    if text(&row, 1) != Some("t") || found_all(session, Some(oid), (statement, write), count).await? {
        return Ok(());
    }
    Err(Failure::Refused(ClientError::misuse(format!(
        "the statement may have missed rows that an earlier local transaction of global transaction {xid} inserted \
         into {name}. That XA branch is prepared, and its rows are invisible until the decision. Write the table in \
         one local transaction"
    ))))
}

/// Whether the statement found a row for each key value that it names.
async fn found_all(
    session: &Session,
    oid: Option<u32>,
    (statement, write): (&Prepared, &Write),
    count: Option<u64>,
) -> Result<bool, Failure> {
    let entry = queries::entry(session, oid).await?;
    let table = entry.as_ref().and_then(|entry| entry.table.as_ref().ok());
    let most =
        table.and_then(|table| write.max_matches(&statement.text, statement.standard_strings(), table));
    Ok(most.is_some() && most == count)
}
