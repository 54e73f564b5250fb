//! The marks by which a prepared XA branch shows later statements which tables it has written.
//!
//! A mark is an advisory lock on (hash of the xid XOR kind, table). The kind is 0 for inserts, -1 for updates, -2 for deletes, and the
//! column's number for an assigned key column. The prepared transaction keeps these locks until its end, so every proxy sees them,
//! also after a restart of the server.
//!
//! A prepared branch's changes are invisible until the decision. The marks let a later statement of the same global transaction
//! fail instead of silently missing them (`results::missed_rows`). The kinds narrow that check. For example, if a branch has
//! updated `orders` and left no mark for the key column `id`, its rows still have their visible ids. A statement with
//! `WHERE id = 7` then passes unless the branch has updated that very row.
//!
//! The written tables are found in two ways. The server's *row counters* count the changed rows of each table, and the *baseline*
//! is an earlier reading of them. `Marks` adds the writes that the proxy has seen itself.

use crate::statement::Param;
use atone_protocol::Xid;
use atone_sql::postgres::Write;
use atone_sql::postgres::{Class, Verb};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// The tables with written rows, from the server's row counters: one row for each table and kind of mark. The counts include
/// earlier transactions of the session. `entry` has the row as text: `16384:-1:3,` means three updates in the table with the OID
/// 16384.
macro_rules! counts {
    () => {
        "(SELECT oid, mark, oid || ':' || mark || ':' || n || ',' AS entry FROM pg_catalog.pg_class, LATERAL (VALUES \
         (0, pg_catalog.pg_stat_get_xact_tuples_inserted(oid)), (-1, pg_catalog.pg_stat_get_xact_tuples_updated(oid)), \
         (-2, pg_catalog.pg_stat_get_xact_tuples_deleted(oid))) v(mark, n) WHERE relkind = 'r' AND n > 0) counts"
    };
}

/// Stores the counts from before the transaction in the setting `atone.written`, unless it has them already.
pub(crate) const MARK_BASELINE: &str = concat!(
    "SELECT pg_catalog.set_config('atone.written', ',' || coalesce((SELECT pg_catalog.string_agg(entry, '') FROM ",
    counts!(),
    "), ''), true) WHERE coalesce(pg_catalog.current_setting('atone.written', true), '') = ''"
);

/// Marks the tables whose counts have grown since `MARK_BASELINE`, and those in [`Marks`]. A count has grown if its `entry` is
/// not in the stored text. Without a baseline the counts are ignored. A partition is marked under its root table.
///
/// `$1` is the hash of the xid. `$2`, `$3` and `$5` are the tables with inserts, updates and deletes. `$4` has the names of the
/// assigned columns, or is NULL if any may have been assigned. An updated table also gets a mark for each column of a unique key
/// that is assigned or generated.
pub(crate) const MARK: &str = concat!(
    "SELECT pg_catalog.pg_advisory_xact_lock_shared($1::pg_catalog.int4 # m, root::pg_catalog.int4) FROM \
     (SELECT coalesce(pg_catalog.pg_partition_root(oid)::pg_catalog.oid, oid) AS root, mark FROM (SELECT oid, mark FROM ",
    counts!(),
    " WHERE pg_catalog.current_setting('atone.written', true) <> '' \
     AND pg_catalog.strpos(pg_catalog.current_setting('atone.written', true), ',' || entry) = 0 \
     UNION ALL SELECT pg_catalog.unnest($2::pg_catalog.text::pg_catalog.oid[]), 0 \
     UNION ALL SELECT pg_catalog.unnest($3::pg_catalog.text::pg_catalog.oid[]), -1 \
     UNION ALL SELECT pg_catalog.unnest($5::pg_catalog.text::pg_catalog.oid[]), -2) written) roots, \
     LATERAL (SELECT mark UNION ALL SELECT attnum FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute \
     ON attrelid = indrelid AND attnum = ANY (indkey) WHERE mark = -1 AND indrelid = root AND indisunique \
     AND (attgenerated <> '' OR $4::pg_catalog.text::pg_catalog.jsonb ? attname::pg_catalog.text) IS NOT FALSE) marks(m)"
);

/// What the counts do not show of a local transaction's writes.
#[derive(Default)]
pub(crate) struct Marks {
    /// The OIDs of the tables with inserts that the proxy has seen itself. The counts miss those that precede the baseline.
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
    /// Notes the columns that a statement assigns. A `Counted` statement may write rows that its text does not show, and so may
    /// assign any column.
    pub(crate) fn note_statement(&mut self, class: &Class) {
        self.opaque |= matches!(class, Class::Counted(_));
        if let Class::Write(write) = class {
            self.assigned.extend(write.assigned.iter().cloned());
        }
    }

    /// Notes that a trigger or function may have assigned any column.
    pub(crate) fn note_opaque(&mut self) {
        self.opaque = true;
    }

    /// Notes a write that runs without returning its rows and without the row counters. `table` is the table's OID. A write that
    /// assigns columns, such as an upsert, also counts as an update.
    pub(crate) fn note_write(&mut self, write: &Write, table: u32) {
        self.note_captured(write.verb, table);
        if !write.assigned.is_empty() {
            self.updated.insert(table);
        }
    }

    /// Notes the table of a captured write, which is one that has returned its rows to the proxy.
    pub(crate) fn note_captured(&mut self, verb: Verb, table: u32) {
        match verb {
            Verb::Insert => self.inserted.insert(table),
            Verb::Update => self.updated.insert(table),
            Verb::Delete => self.deleted.insert(table),
        };
    }

    /// The parameters of [`MARK`].
    pub(crate) fn into_params(self, xid: Xid) -> Vec<Option<Vec<u8>>> {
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

/// The hash of an xid in the marks. Every account can read the lock keys, so they must not reveal the xid.
fn lock_class(xid: Xid) -> [u8; 4] {
    let hash = Sha256::digest(xid.as_u128().to_be_bytes());
    std::array::from_fn(|at| hash[at])
}

/// The hash of an xid, as a parameter of the queries that read the marks.
pub(crate) fn mark_class(xid: Xid) -> Param {
    Param::binary(0, Some(lock_class(xid).into()))
}
