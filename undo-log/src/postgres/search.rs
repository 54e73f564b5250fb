//! All that a local transaction changed in a table, found without having seen its statements: the rows that it made are
//! asked of itself, the rows that it took away are those that only others still see.
//!
//! Sources: PostgreSQL manual 5.6 (system columns), 9.28.8 (transaction ids), 13.2.1 (read committed).

use super::layout::target;
use crate::table::{Canonical, Captured, Row, Table};
use std::collections::{BTreeMap, BTreeSet};

/// What happened to a row, all in all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Net {
    /// It is new; it had been nowhere.
    New(Captured),
    /// It was another; this is how it was.
    Was(Captured),
    /// It is gone; this is how it was.
    Gone(Captured),
    /// It went to another key: how it was, and how it is.
    Moved(Captured, Captured),
}

/// Places, and who made the rows there.
const HELD: &str = "ROWS FROM (pg_catalog.unnest($1::pg_catalog.text::pg_catalog.tid[]), \
    pg_catalog.unnest($2::pg_catalog.text::pg_catalog.xid[])) held (at, by)";

/// Asked of the local transaction: its own rows there. `newest` is the number of a transaction that began after its last
/// write. An old row may show the number of a transaction to come, from four billion before, so that the range is checked
/// before anybody is asked about it.
pub fn own_rows(table: &Table, newest: u64) -> String {
    let top = "(SELECT pg_catalog.pg_current_xact_id()::pg_catalog.text::pg_catalog.int8)";
    let behind = format!(
        "((t.xmin::pg_catalog.text::pg_catalog.int8 - {top} % 4294967296 + 4294967296) % 4294967296)"
    );
    format!(
        "SELECT pg_catalog.encode(pg_catalog.record_send(t.*), 'hex') FROM {} t WHERE CASE WHEN pg_catalog.age(t.xmin) > 0 THEN false \
         WHEN {behind} + {top} >= {newest} THEN false \
         ELSE pg_catalog.pg_xact_status(({behind} + {top})::pg_catalog.text::pg_catalog.xid8) = 'in progress' END",
        target(table)
    )
}

/// Asked from outside: where the rows are that somebody deletes, updates or locks, or once did, and who made each, since a
/// place may be taken by another row meanwhile; at most `most` of them.
pub fn held(table: &Table, most: usize) -> String {
    format!(
        "SELECT pg_catalog.array_agg(ctid)::text, pg_catalog.array_agg(xmin)::text, pg_catalog.count(*) FROM (SELECT ctid, xmin FROM {} \
         WHERE xmax <> '0'::pg_catalog.xid LIMIT {most}) held",
        target(table)
    )
}

/// Asked of the local transaction: at which of these places it sees no row, and who made those that stood there.
pub fn not_seen(table: &Table) -> String {
    format!(
        "SELECT pg_catalog.array_agg(held.at)::pg_catalog.text, pg_catalog.array_agg(held.by)::pg_catalog.text FROM {HELD} \
         WHERE NOT EXISTS (SELECT FROM {} t WHERE t.ctid = held.at)",
        target(table)
    )
}

/// Asked from outside: the rows that are still at these places. Those that others have deleted are not.
pub fn rows_at(table: &Table) -> String {
    format!(
        "SELECT pg_catalog.record_send(t.*) FROM {HELD} JOIN {} t ON t.ctid = held.at AND t.xmin = held.by",
        target(table)
    )
}

/// From the rows made, what was at their keys before, and the rows taken away, to what happened: in an order whose
/// reverse puts back first and takes away last.
pub fn net(table: &Table, made: &[Captured], before: Vec<Captured>, taken: Vec<Captured>) -> Vec<Net> {
    let mut before: BTreeMap<Vec<u8>, Captured> =
        before.into_iter().map(|row| (row.key.bytes.clone(), row)).collect();
    let keys: BTreeSet<&[u8]> = made.iter().map(|row| &*row.key.bytes).collect();
    let mut lost = Lost::of(table, taken.into_iter().filter(|row| !keys.contains(&*row.key.bytes)));
    let (mut net, mut stayed, mut moved) = (Vec::new(), Vec::new(), Vec::new());
    let (mut gone, mut replaced) = (Vec::new(), Vec::new());
    for row in made {
        match before.remove(&row.key.bytes) {
            Some(was) if lost.same_number(&was, row) => stayed.push(Net::Was(was)),
            Some(was) => {
                gone.push(Net::Gone(was));
                replaced.push(Net::New(row.clone()));
            }
            None => match lost.take(row) {
                Some(from) => moved.push(Net::Moved(from, row.clone())),
                None => net.push(Net::New(row.clone())),
            },
        }
    }
    net.extend(moved);
    net.extend(stayed);
    net.extend(lost.rows.into_iter().flatten().map(Net::Gone));
    net.extend(gone);
    net.extend(replaced);
    net
}

/// Rows taken away, of which some may have gone to other keys. To undo that by an UPDATE keeps with a row what points at it; a
/// number that the server always makes cannot be put back so.
struct Lost<'t> {
    table: &'t Table,
    rows: Vec<Option<Captured>>,
    /// Where each is by what others refer to, or may.
    referred: BTreeMap<Canonical, usize>,
    /// Where they are by all but their key.
    rest: BTreeMap<Row, Vec<usize>>,
}

impl<'t> Lost<'t> {
    fn of(table: &'t Table, rows: impl Iterator<Item = Captured>) -> Self {
        let mut lost = Self { table, rows: Vec::new(), referred: BTreeMap::new(), rest: BTreeMap::new() };
        for row in rows {
            let at = lost.rows.len();
            lost.referred.extend(row.references.referenced.iter().map(|key| (key.clone(), at)));
            lost.rest.entry(lost.rest_of(&row)).or_default().push(at);
            lost.rows.push(Some(row));
        }
        lost
    }

    fn rest_of(&self, row: &Captured) -> Row {
        let mut rest = row.row.clone();
        self.table.key.parts.iter().for_each(|part| rest.0[part.column] = None);
        rest
    }

    /// Have both the same number from the server, if it always gives one?
    fn same_number(&self, one: &Captured, other: &Captured) -> bool {
        self.table.auto_increment.is_none_or(|always| one.row.0[always] == other.row.0[always])
    }

    /// What this row was under another key: others may refer to both by the same values, or they differ in nothing else.
    fn take(&mut self, row: &Captured) -> Option<Captured> {
        let rest = self.rest_of(row);
        let mut like = self.rest.remove(&rest).unwrap_or_default();
        let is = |at: &usize| self.rows[*at].as_ref().is_some_and(|was| self.same_number(was, row));
        let mut referred = row.references.referenced.iter().filter_map(|key| self.referred.get(key).copied());
        let found = referred.find(is).or_else(|| std::iter::from_fn(|| like.pop()).find(is));
        self.rest.insert(rest, like);
        self.rows[found?].take()
    }
}
