//! Finds all changes of a local transaction to a table, without seeing its statements.
//!
//! The search relies on MVCC. A row version has its position in `ctid`, the transaction that created it in `xmin`, and the one
//! that deleted or locked it in `xmax`. An UPDATE deletes one version and creates another. Until the local transaction commits,
//! it sees only the new versions, and the service account sees only the old ones. So the search has these steps:
//!
//! 1. The transaction reports the versions that it has created (`own_rows`).
//! 2. The service account lists the versions that some transaction has deleted or locked (`held`).
//! 3. The transaction says which of those it no longer sees (`not_seen`).
//! 4. The service account reads those that it still sees itself (`rows_at`). They are the ones that this transaction has deleted.
//! 5. `net` pairs the created versions with the deleted ones.
//!
//! The types `Captured` and `Canonical` are a row image with its lock keys, and one such key.
//!
//! Sources: PostgreSQL manual 5.6 (system columns), 9.28.8 (transaction ids), 13.2.1 (read committed).

use super::layout::target;
use atone_sql::table::{Canonical, Captured, Datum, Row, Table};
use std::collections::{BTreeMap, BTreeSet};

/// The net change of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Net {
    /// It was inserted.
    New(Captured),
    /// It was updated. This is its before image.
    Was(Captured),
    /// It was deleted. This is its before image.
    Gone(Captured),
    /// Its key changed. These are its before and after image.
    Moved(Captured, Captured),
}

/// A FROM item `held (at, by)` for the row positions in `$1`, each with its inserting transaction from `$2`. Those are the arrays
/// that the queries `held` and `not_seen` return.
const HELD: &str = "ROWS FROM (pg_catalog.unnest($1::pg_catalog.text::pg_catalog.tid[]), \
    pg_catalog.unnest($2::pg_catalog.text::pg_catalog.xid[])) held (at, by)";

/// A condition on the table `t`: the current transaction has created the row. `newest` is the id of a transaction that began
/// after its last write. After wraparound an old row's `xmin` can look like a future id, so the range is checked before
/// `pg_xact_status` is called.
///
/// A transaction sees no uncommitted rows but its own. So a visible row is its own if the row's `xmin` is still in progress. That
/// also covers subtransactions, whose ids are later than that of the top-level transaction.
pub fn is_own_row(newest: u64) -> String {
    // `xmin` has 32 bits, but `pg_xact_status` takes a 64-bit id. `top` is the 64-bit id of the top-level transaction, and
    // `behind` is how many ids after it `xmin` comes, modulo 2^32. Their sum is `xmin` as a 64-bit id. A positive `age` means
    // that the row is older than the transaction.
    let top = "(SELECT pg_catalog.pg_current_xact_id()::pg_catalog.text::pg_catalog.int8)";
    let behind = format!(
        "((t.xmin::pg_catalog.text::pg_catalog.int8 - {top} % 4294967296 + 4294967296) % 4294967296)"
    );
    format!(
        "CASE WHEN pg_catalog.age(t.xmin) > 0 THEN false WHEN {behind} + {top} >= {newest} THEN false \
         ELSE pg_catalog.pg_xact_status(({behind} + {top})::pg_catalog.text::pg_catalog.xid8) = 'in progress' END"
    )
}

/// A condition: the array of transaction ids in `$1` has the current transaction, or one of its subtransactions. An id counts if
/// it is in progress and no other session holds its lock. So the condition also holds, wrongly, for a released subtransaction of
/// another open transaction, whose id has no lock. `newest` is as for [`is_own_row`].
///
/// That mistake is safe: if the condition holds, the callers refuse the write or the commit.
pub fn has_own_transaction(newest: u64) -> String {
    format!(
        "EXISTS (SELECT FROM pg_catalog.unnest($1::pg_catalog.text::pg_catalog.xid[]) t (xmin) WHERE CASE WHEN t.xmin IN \
         (SELECT transactionid FROM pg_catalog.pg_locks WHERE locktype = 'transactionid' AND granted \
         AND pid IS DISTINCT FROM pg_catalog.pg_backend_pid()) THEN false ELSE {} END)",
        is_own_row(newest)
    )
}

/// Run in the local transaction: the rows that it created, among those that meet a condition on `t`.
pub fn own_rows(table: &Table, condition: &str, newest: u64) -> String {
    format!(
        "SELECT pg_catalog.encode(pg_catalog.record_send(t.*), 'hex') FROM {} t WHERE {condition} AND {}",
        target(table),
        is_own_row(newest)
    )
}

/// Run by the service account: the positions of at most `max_rows` rows that meet a condition on `t`, and have a non-zero `xmax`.
/// Each comes with its `xmin`, because a position can be reused. The result is one row: the positions, their `xmin`, and their
/// number.
pub fn held(table: &Table, condition: &str, max_rows: usize) -> String {
    format!(
        "SELECT pg_catalog.array_agg(ctid)::text, pg_catalog.array_agg(xmin)::text, pg_catalog.count(*) FROM (SELECT ctid, xmin FROM {} t \
         WHERE {condition} AND xmax <> '0'::pg_catalog.xid LIMIT {max_rows}) held",
        target(table)
    )
}

/// Run in the local transaction: which of these positions have no visible row, with their `xmin`.
pub fn not_seen(table: &Table) -> String {
    format!(
        "SELECT pg_catalog.array_agg(held.at)::pg_catalog.text, pg_catalog.array_agg(held.by)::pg_catalog.text FROM {HELD} \
         WHERE NOT EXISTS (SELECT FROM {} t WHERE t.ctid = held.at)",
        target(table)
    )
}

/// Run by the service account: the rows still at these positions. That excludes rows whose deletion another transaction has
/// committed meanwhile.
pub fn rows_at(table: &Table) -> String {
    format!(
        "SELECT pg_catalog.record_send(t.*) FROM {HELD} JOIN {} t ON t.ctid = held.at AND t.xmin = held.by",
        target(table)
    )
}

/// Computes the net changes. `made` are the row versions that the transaction has created, `before` the old rows at their keys,
/// and `taken` the row versions that it has deleted.
///
/// An undo takes the result in reverse order, so it re-inserts first and deletes last. An updated row may refer to another row of
/// the table by a foreign key. In this order its old parent is back before the update is undone, and its new parent is deleted
/// only afterwards. The exception is a row that has replaced another at the same key, which is deleted before that one is
/// re-inserted.
pub fn net(table: &Table, made: &[Captured], before: Vec<Captured>, taken: Vec<Captured>) -> Vec<Net> {
    if table.is_keyless() {
        return made.iter().cloned().map(Net::New).chain(taken.into_iter().map(Net::Gone)).collect();
    }

    // The deleted rows whose keys no created row has were either deleted or moved to another key.
    let mut before: BTreeMap<Datum, Captured> =
        before.into_iter().map(|row| (row.key.bytes.clone(), row)).collect();
    let keys: BTreeSet<&[u8]> = made.iter().map(|row| &*row.key.bytes).collect();
    let mut lost = Lost::of(table, taken.into_iter().filter(|row| !keys.contains(&*row.key.bytes)));

    let mut new = Vec::new();
    let mut moved = Vec::new();
    let mut stayed = Vec::new();
    let mut gone = Vec::new();
    let mut replaced = Vec::new();

    // Classify each created row. If an old row had its key, the row was updated in place (`stayed`). But if its GENERATED ALWAYS
    // identity value differs, which an undo cannot set by UPDATE, it has `replaced` the old row, and that is `gone`. A row with a
    // new key has `moved` there if one of the `lost` rows fits it, and is otherwise new.
    for row in made {
        match before.remove(&row.key.bytes) {
            Some(was) if lost.has_same_identity(&was, row) => stayed.push(Net::Was(was)),
            Some(was) => {
                gone.push(Net::Gone(was));
                replaced.push(Net::New(row.clone()));
            }
            None => match lost.take(row) {
                Some(from) => moved.push(Net::Moved(from, row.clone())),
                None => new.push(Net::New(row.clone())),
            },
        }
    }
    let mut net = new;
    net.extend(moved);
    net.extend(stayed);
    net.extend(lost.rows.into_iter().flatten().map(Net::Gone));
    net.extend(gone);
    net.extend(replaced);
    net
}

/// Deleted rows, some of which may have moved to another key. Undoing a move by UPDATE keeps the row's
/// references, but cannot restore a GENERATED ALWAYS identity value.
struct Lost<'t> {
    table: &'t Table,
    /// The deleted rows. An entry becomes `None` when a created row is paired with it.
    rows: Vec<Option<Captured>>,
    /// Indexes into `rows`, by each value of the row that foreign keys may reference.
    by_referenced_value: BTreeMap<Canonical, usize>,
    /// Indexes into `rows`, by the values of the non-key columns.
    by_other_columns: BTreeMap<Row, Vec<usize>>,
}

impl<'t> Lost<'t> {
    fn of(table: &'t Table, rows: impl Iterator<Item = Captured>) -> Self {
        let mut lost = Self {
            table,
            rows: Vec::new(),
            by_referenced_value: BTreeMap::new(),
            by_other_columns: BTreeMap::new(),
        };
        for row in rows {
            let at = lost.rows.len();
            lost.by_referenced_value.extend(row.references.referenced.iter().map(|key| (key.clone(), at)));
            lost.by_other_columns.entry(lost.without_key(&row)).or_default().push(at);
            lost.rows.push(Some(row));
        }
        lost
    }

    /// A row without its key columns.
    fn without_key(&self, row: &Captured) -> Row {
        let mut other_columns = row.row.clone();
        self.table.key.parts.iter().for_each(|part| other_columns.0[part.column] = None);
        other_columns
    }

    /// Whether both have the same GENERATED ALWAYS identity value, if there is such a column. `auto_increment` is its index.
    fn has_same_identity(&self, one: &Captured, other: &Captured) -> bool {
        self.table.auto_increment.is_none_or(|always| one.row.0[always] == other.row.0[always])
    }

    /// Removes and returns the deleted row that the created `row` was before its key changed. That is one with a referenced value
    /// in common, or else one with the same non-key columns. It must have the same identity value. `None` if `row` is new.
    fn take(&mut self, row: &Captured) -> Option<Captured> {
        let other_columns = self.without_key(row);

        // Rows with equal non-key columns are interchangeable. Candidates are popped, so that none is tried twice.
        let mut candidates = self.by_other_columns.remove(&other_columns).unwrap_or_default();
        let may_have_moved_here =
            |at: &usize| self.rows[*at].as_ref().is_some_and(|was| self.has_same_identity(was, row));
        let mut with_shared_value =
            row.references.referenced.iter().filter_map(|key| self.by_referenced_value.get(key).copied());
        let mut found = with_shared_value.find(may_have_moved_here);
        while found.is_none()
            && let Some(candidate) = candidates.pop()
        {
            if may_have_moved_here(&candidate) {
                found = Some(candidate);
            }
        }
        self.by_other_columns.insert(other_columns, candidates);
        self.rows[found?].take()
    }
}
