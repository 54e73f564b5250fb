//! The server's per-table counts of rows changed in the current transaction. No trigger, cascade, rule or
//! function can change a row without being counted.
//!
//! The counts carry over between transactions until the server flushes them, which it does only between
//! transactions. So only differences within one transaction are meaningful.
//!
//! A global transaction reads the counts of all tables, since they prove that its capture is complete. A local write reads only
//! those of the tables that its triggers and cascades can reach.
//!
//! Foreign tables have no counts, so a write to one is detected by its table lock.
//!
//! The *baseline* is a reading of the counts from before the writes. Each later reading is compared with it and with the rows
//! that statements have returned. A difference is an *uncaptured change*, such as a trigger's.
//!
//! For example, the baseline has 10 changed rows for `orders` and none for `audit`. An `UPDATE` returns 2 orders, and the next
//! reading has 12 and 2. The orders are accounted for, and `audit` has 2 uncaptured changes. That reading becomes the new
//! baseline.
//!
//! An insert creates a *row version*, a delete removes one, and an update does both. The commit's search uses their numbers to
//! tell when it has found all changes (`commit::evidence`).
//!
//! The *queue* is the session's pipeline, whose messages have no reply yet. Most queries here also return `track_counts`, without
//! which the server counts nothing, and the session's timeout for global locks, `atone.lock_wait`, which saves a query of its
//! own.

use super::counted_writes::RowVersions;
use crate::catalog::FIRST_USER_OID;
use atone_proxy_io::wire::postgres::{Row, text_at};
use atone_sql::postgres::{Verb, Write};
use std::collections::{BTreeMap, BTreeSet};

/// The counts of all tables. System catalogs are included, so DDL shows too.
macro_rules! tables {
    () => {
        "SELECT c.oid, pg_catalog.format('%I.%I', n.nspname, c.relname) AS name, \
          pg_catalog.pg_stat_get_xact_tuples_inserted(c.oid) + pg_catalog.pg_stat_get_xact_tuples_updated(c.oid) \
          + pg_catalog.pg_stat_get_xact_tuples_deleted(c.oid) AS rows \
          FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE c.relkind IN ('r', 'm', 'p')"
    };
}

/// The tables with changed rows. A foreign table has no counts, so it counts as one row if the session holds
/// a writer's lock on it. Planning a function body may take that lock too.
macro_rules! changed {
    () => {
        concat!(
            "(SELECT f.ftrelid AS oid, pg_catalog.format('%I.%I', n.nspname, c.relname) AS name, 1::pg_catalog.int8 AS rows \
              FROM pg_catalog.pg_foreign_table f JOIN pg_catalog.pg_class c ON c.oid = f.ftrelid \
              JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
              WHERE EXISTS (SELECT FROM pg_catalog.pg_locks l WHERE l.relation = f.ftrelid \
              AND l.pid = pg_catalog.pg_backend_pid() AND l.mode = 'RowExclusiveLock') UNION ALL ",
            tables!(),
            ") counted WHERE rows > 0"
        )
    };
}

/// The counts of one table as text: all changed rows, the updated ones and the deleted ones.
macro_rules! counts_as_text {
    () => {
        "rows || ':' || pg_catalog.pg_stat_get_xact_tuples_updated(oid) || ':' || pg_catalog.pg_stat_get_xact_tuples_deleted(oid)"
    };
}

/// The counts before the first statement. It also stores them in a transaction-local setting.
///
/// Its first column is a list of `oid:rows:updated:deleted`. The setting `atone.counts` lets `PROOF` compare on the server.
pub(crate) const BASELINE: &str = concat!(
    "SELECT pg_catalog.set_config('atone.counts', ',' || coalesce((SELECT \
     pg_catalog.string_agg(oid || ':' || ",
    counts_as_text!(),
    ", ',') || ',' FROM (",
    tables!(),
    ") counted WHERE rows > 0), ''), true), pg_catalog.current_setting('track_counts'), \
     pg_catalog.current_setting('atone.lock_wait', true)"
);

/// The columns of the current counts: the OID, the name, the counts, `track_counts`, the transaction's id if it has one, and
/// `atone.lock_wait`.
macro_rules! counts_from {
    () => {
        concat!(
            "SELECT oid::pg_catalog.text, name, ",
            counts_as_text!(),
            ", pg_catalog.current_setting('track_counts'), \
         pg_catalog.pg_current_xact_id_if_assigned()::pg_catalog.text, \
         pg_catalog.current_setting('atone.lock_wait', true) FROM "
        )
    };
}

/// The current counts.
pub(crate) const COUNTS: &str = concat!(counts_from!(), changed!());

/// The tables with changed rows among those whose OIDs are in the array `$1`.
macro_rules! changed_among {
    () => {
        "(SELECT c.oid, pg_catalog.format('%s.%I', c.relnamespace::pg_catalog.regnamespace, c.relname) AS name, \
          pg_catalog.pg_stat_get_xact_tuples_inserted(c.oid) + pg_catalog.pg_stat_get_xact_tuples_updated(c.oid) \
          + pg_catalog.pg_stat_get_xact_tuples_deleted(c.oid) AS rows \
          FROM pg_catalog.pg_class c WHERE c.oid = ANY ($1::pg_catalog.text::pg_catalog.oid[])) counted WHERE rows > 0"
    };
}

/// Like [`BASELINE`], for some tables. It stores nothing.
pub(crate) const BASELINE_OF_SOME: &str = concat!(
    "SELECT coalesce((SELECT pg_catalog.string_agg(oid || ':' || ",
    counts_as_text!(),
    ", ',') FROM ",
    changed_among!(),
    "), ''), pg_catalog.current_setting('track_counts'), pg_catalog.current_setting('atone.lock_wait', true)"
);

/// Like [`COUNTS`], for some tables.
pub(crate) const COUNTS_OF_SOME: &str = concat!(counts_from!(), changed_among!());

/// Fails with an error that names a table, if anything changed since the baseline. The error is that of casting the text `changed
/// [table]` to an integer. The commit of a transaction that should only have read runs it.
pub(crate) const PROOF: &str = concat!(
    "SELECT (SELECT CASE WHEN pg_catalog.current_setting('track_counts') <> 'on' THEN 'uncounted' \
     WHEN pg_catalog.count(*) = 0 THEN '0' ELSE 'changed [' || pg_catalog.min(name) || ']' END FROM ",
    changed!(),
    " AND pg_catalog.strpos(pg_catalog.current_setting('atone.counts'), ',' || oid || ':' || rows || ':') = 0)\
     ::pg_catalog.int4"
);

/// The table named by the error of a failed proof.
pub(crate) fn disproved(message: &str) -> Option<&str> {
    // The rest of the message, including its quotes, depends on the server's language.
    let (_, after_bracket) = message.split_once("changed [")?;
    let (table, _) = after_bracket.rsplit_once(']')?;
    Some(table)
}

/// Whether a proof failed because `track_counts` is off.
pub(crate) fn says_uncounted(message: &str) -> bool {
    message.contains("uncounted")
}

/// Table name and count, by OID.
pub(crate) type Counts = BTreeMap<u32, (String, Count)>;

/// The numbers of changed rows in one table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Count {
    /// The inserted, updated and deleted rows together.
    rows: u64,
    updated: u64,
    deleted: u64,
}

impl Count {
    /// Reads `rows:updated:deleted`.
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(':').map(|number| number.parse().ok());
        Some(Self { rows: numbers.next()??, updated: numbers.next()??, deleted: numbers.next()?? })
    }

    fn since(self, before: Self) -> Self {
        Self {
            rows: self.rows.saturating_sub(before.rows),
            updated: self.updated.saturating_sub(before.updated),
            deleted: self.deleted.saturating_sub(before.deleted),
        }
    }

    fn versions(self) -> RowVersions {
        RowVersions { created: self.rows.saturating_sub(self.deleted), removed: self.updated + self.deleted }
    }
}

/// The rows of one table that statements have returned, and that are therefore *captured*.
#[derive(Debug, Clone, Copy, Default)]
struct Captured {
    rows: u64,
    /// An upper bound on the row versions that they have created and removed.
    versions: RowVersions,
}

/// The tables whose counts are read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CountedTables {
    /// The tables with these OIDs.
    Some(BTreeSet<u32>),
    All,
}

impl Default for CountedTables {
    fn default() -> Self {
        Self::Some(BTreeSet::new())
    }
}

impl CountedTables {
    fn contains(&self, oid: u32) -> bool {
        match self {
            Self::Some(oids) => oids.contains(&oid),
            Self::All => true,
        }
    }

    /// These tables and `more`. `None` if that adds no table.
    pub(crate) fn widened(&self, more: &Self) -> Option<Self> {
        match (self, more) {
            (Self::All, _) => None,
            (Self::Some(_), Self::All) => Some(Self::All),
            (Self::Some(known), Self::Some(more)) if more.is_subset(known) => None,
            (Self::Some(known), Self::Some(more)) => Some(Self::Some(known | more)),
        }
    }
}

/// A baseline query in the pipeline.
#[derive(Debug)]
pub(crate) struct BaselineRequest {
    /// The number of queued writes before it. Its counts include their rows.
    pub earlier_writes: usize,
    /// The tables that had a baseline before it. They keep that one.
    pub counted_before: CountedTables,
    /// The tables that it covers.
    pub tables: CountedTables,
}

/// The counters of the current local transaction.
///
/// A baseline is first `requested`, and `begin` stores it when its reply arrives. `captured` adds each write's returned rows.
/// `check` compares a later reading with both, and makes it the new baseline. `forget` resets all at the end of a transaction.
/// `forget_within` drops the baseline but keeps `versions`, as after `ROLLBACK TO`.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The baseline queries in the pipeline. Each covers more tables than the one before it.
    requested: Vec<BaselineRequest>,
    /// The counts up to which everything is accounted for. `None`: not queried in this transaction.
    baseline: Option<Counts>,
    /// The tables that the baseline covers.
    tables: CountedTables,
    /// The baseline is an assumed zero (`begin_without_baseline`), so the counts may include earlier transactions.
    is_baseline_assumed: bool,
    /// Rows captured since the baseline, by table.
    captured: BTreeMap<u32, Captured>,
    /// An upper bound on the row versions that the transaction has created and removed, by table. It leaves out those in
    /// `captured`.
    versions: BTreeMap<u32, RowVersions>,
    /// Changes to system catalogs are expected in the next comparison.
    ignores_catalogs: bool,
    /// A statement has run whose writes only the counters can reveal.
    relied_on: bool,
    /// The baseline was dropped within a transaction, whose deferred triggers may still fire.
    was_baseline_dropped: bool,
}

/// A table whose count differs from the number of captured rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UncapturedChange {
    pub oid: u32,
    /// The table's name, as `schema.table`.
    pub table: String,
    /// The rows that statements have returned since the baseline.
    pub captured: u64,
    /// The rows that the server has counted since the baseline.
    pub counted: u64,
    /// The versions that the counted rows stand for.
    pub versions: RowVersions,
    /// There was no baseline, so the count may include earlier transactions.
    pub cumulative: bool,
}

impl Counters {
    /// Whether this transaction has a baseline.
    pub(crate) fn known(&self) -> bool {
        self.baseline.is_some()
    }

    /// Whether it will have one once the queue has run.
    pub(crate) fn are_expected(&self) -> bool {
        self.known() || !self.requested.is_empty()
    }

    /// The tables that will have a baseline once the queue has run.
    pub(crate) fn expected_tables(&self) -> &CountedTables {
        self.requested.last().map_or(&self.tables, |request| &request.tables)
    }

    /// A baseline query for these tables has been queued after `earlier_writes` writes.
    pub(crate) fn baseline_requested(&mut self, tables: CountedTables, earlier_writes: usize) {
        let counted_before = self.expected_tables().clone();
        self.requested.push(BaselineRequest { earlier_writes, counted_before, tables });
    }

    /// The queue has run. Returns its baseline queries.
    pub(crate) fn answered(&mut self) -> Vec<BaselineRequest> {
        std::mem::take(&mut self.requested)
    }

    /// Resets for the next transaction. Baseline queries that are still in the queue stay, since their replies will come.
    pub(crate) fn forget(&mut self) {
        *self = Self { requested: std::mem::take(&mut self.requested), ..Self::default() };
    }

    /// Drops the baseline within a transaction.
    pub(crate) fn forget_within(&mut self) {
        let versions = self.take_versions();
        self.forget();
        self.versions = versions;
        self.was_baseline_dropped = true;
    }

    /// Whether `forget_within` has dropped the baseline, and no new one has been read. The commit may need one, to see the writes
    /// of deferred triggers.
    pub(crate) fn are_missing(&self) -> bool {
        self.was_baseline_dropped && self.baseline.is_none()
    }

    /// Records a statement whose writes only the counters can reveal, such as a `CALL`.
    pub(crate) fn rely(&mut self) {
        self.relied_on = true;
    }

    /// Whether such a statement has run.
    pub(crate) fn relied_on(&self) -> bool {
        self.relied_on
    }

    /// A statement has been queued whose changes to system catalogs need no undo, such as the creation of a temporary table.
    pub(crate) fn expect_catalog_changes(&mut self) {
        self.ignores_catalogs = true;
    }

    /// Counts the rows that a write has returned. `table` is the OID of their table.
    pub(crate) fn captured(&mut self, table: u32, rows: u64, write: &Write) {
        // An INSERT with assignments is an upsert, which may update a row and so remove its old version.
        let may_replace_rows = write.verb != Verb::Insert || !write.assigned.is_empty();
        let captured = self.captured.entry(table).or_default();
        captured.rows += rows;
        captured.versions += RowVersions {
            created: if write.verb == Verb::Delete { 0 } else { rows },
            removed: if may_replace_rows { rows } else { 0 },
        };
    }

    /// An upper bound on the row versions that the transaction has created and removed in each table. Call it after the last
    /// comparison.
    pub(crate) fn take_versions(&mut self) -> BTreeMap<u32, RowVersions> {
        self.keep_captured_of(&CountedTables::default());
        std::mem::take(&mut self.versions)
    }

    /// Keeps the captured rows only of the tables `counted`. Those of all other tables go into `versions`.
    ///
    /// Call it when a new baseline has been read, with the tables that keep an older one. For the others, the new baseline
    /// includes the captured rows, which would otherwise explain the same number of later changes. `CountedTables::default()` has
    /// no table, and so keeps none.
    pub(crate) fn keep_captured_of(&mut self, counted: &CountedTables) {
        self.captured.retain(|oid, captured| {
            if !counted.contains(*oid) {
                *self.versions.entry(*oid).or_default() += captured.versions;
            }
            counted.contains(*oid)
        });
    }

    /// Parses the result of [`COUNTS`]. `None` if `track_counts` is off.
    pub(crate) fn read(rows: &[Row]) -> Option<Counts> {
        let mut counts = Counts::new();
        for row in rows {
            let text = |at| text_at(row, at);
            if text(3)? != "on" {
                return None;
            }
            let oid = text(0)?.parse().ok()?;
            let table = text(1)?.to_owned();
            let count = Count::parse(text(2)?)?;
            counts.insert(oid, (table, count));
        }
        Some(counts)
    }

    /// Parses the result of [`BASELINE`], which has no table names. `None` if `track_counts` is off.
    pub(crate) fn read_baseline(rows: &[Row]) -> Option<Counts> {
        let text = |at| text_at(rows.first()?, at);
        if text(1)? != "on" {
            return None;
        }
        let mut counts = Counts::new();
        for item in text(0)?.split(',').filter(|item| !item.is_empty()) {
            let (oid, count) = item.split_once(':')?;
            counts.insert(oid.parse().ok()?, (String::new(), Count::parse(count)?));
        }
        Some(counts)
    }

    /// Whether the transaction has written, which is when the result of [`COUNTS`] has a
    /// transaction id.
    pub(crate) fn has_written(rows: &[Row]) -> bool {
        rows.iter().any(|row| row.get(4).is_some_and(Option::is_some))
    }

    /// Stores the reply of a baseline query for `tables`. A table that has a baseline already keeps that one.
    pub(crate) fn begin(&mut self, tables: CountedTables, mut counts: Counts) {
        let counted_before = std::mem::replace(&mut self.tables, tables);
        counts.retain(|oid, _| !counted_before.contains(*oid));
        self.baseline.get_or_insert_default().append(&mut counts);
        self.keep_captured_of(&counted_before);
    }

    /// Starts without a baseline, so every counted row is assumed to be new. This is for a procedure that may commit, before
    /// which no baseline query may run.
    pub(crate) fn begin_without_baseline(&mut self) {
        self.tables = CountedTables::All;
        self.restart_at(Counts::new());
        self.is_baseline_assumed = true;
    }

    /// Makes these counts the baseline of all counted tables.
    pub(crate) fn restart_at(&mut self, counts: Counts) {
        self.baseline = Some(counts);
        self.is_baseline_assumed = false;
        self.keep_captured_of(&CountedTables::default());
    }

    /// The OID and name of each table that may have changed, with what its count has gained. It is empty without a baseline.
    fn changes_since_baseline(&self, counts: &Counts) -> Vec<(u32, String, Count)> {
        let Some(baseline) = &self.baseline else { return Vec::new() };

        // A table with captured rows but no count was dropped, or never existed. It is listed with a count of zero, so that the
        // comparison notices it.
        let dropped =
            self.captured.keys().filter(|oid| self.tables.contains(**oid) && !counts.contains_key(oid));
        let mut changes =
            Vec::from_iter(dropped.map(|oid| (*oid, format!("number {oid}"), Count::default())));
        for (oid, (table, now)) in counts {
            let earlier = baseline.get(oid).map(|(_, count)| *count).unwrap_or_default();
            changes.push((*oid, table.clone(), now.since(earlier)));
        }
        changes
    }

    /// Returns the tables with uncaptured changes, and makes `counts` the new baseline. `written`: the transaction has an id.
    pub(crate) fn check(&mut self, counts: Counts, written: bool) -> Vec<UncapturedChange> {
        let mut uncaptured = Vec::new();

        // Without a queried baseline, the counts of a transaction that has not written must all be from earlier ones.
        let has_only_earlier_counts = self.is_baseline_assumed && !written;
        if !has_only_earlier_counts {
            let changes = self.changes_since_baseline(&counts);

            // Compare each table's count with its captured rows.
            for (oid, table, count) in changes {
                let captured = self.captured.remove(&oid).unwrap_or_default().rows;
                let versions = count.versions();
                *self.versions.entry(oid).or_default() += versions;
                let is_expected_catalog_change = self.ignores_catalogs && oid < FIRST_USER_OID;
                if count.rows != captured && !is_expected_catalog_change {
                    let cumulative = self.is_baseline_assumed && count.rows > 0;
                    uncaptured.push(UncapturedChange {
                        oid,
                        table,
                        captured,
                        counted: count.rows,
                        versions,
                        cumulative,
                    });
                }
            }
        }
        self.ignores_catalogs = false;
        self.restart_at(counts);
        uncaptured
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(list: &[(u32, u64)]) -> Counts {
        list.iter().map(|(t, n)| (*t, (format!("s.t{t}"), Count { rows: *n, ..Count::default() }))).collect()
    }

    fn insert() -> Write {
        let (table, reference, assigned) = Default::default();
        Write {
            verb: Verb::Insert,
            table,
            reference,
            assigned,
            returning: false,
            end: 0,
            values: true,
            calls: false,
            contained: None,
        }
    }

    #[test]
    fn only_what_was_captured_may_be_counted() {
        let mut counters = Counters::default();
        counters.begin(CountedTables::All, counts(&[(1, 5), (2, 7)]));
        counters.captured(1, 2, &insert());
        let more = counters.check(counts(&[(1, 7), (2, 8)]), true);
        assert_eq!(more.len(), 1);
        assert_eq!((more[0].table.as_str(), more[0].captured, more[0].counted), ("s.t2", 0, 1));
        // Only later changes count from here on.
        assert!(counters.check(counts(&[(1, 7), (2, 8)]), true).is_empty());
        counters.captured(3, 1, &insert());
        assert_eq!(counters.check(counts(&[(1, 7), (2, 8)]), true)[0].counted, 0);
        counters.captured(3, 1, &insert());
        assert!(counters.check(counts(&[(1, 7), (2, 8), (3, 1)]), true).is_empty());
    }

    #[test]
    fn a_wider_baseline_keeps_the_earlier_one_of_each_table() {
        let mut counters = Counters::default();
        counters.begin(CountedTables::Some([1].into()), counts(&[(1, 5)]));
        counters.captured(1, 1, &insert());
        counters.captured(2, 1, &insert());
        // A trigger has written a second row of table 1. Table 2 is not counted yet.
        counters.begin(CountedTables::Some([1, 2].into()), counts(&[(1, 7), (2, 4)]));
        counters.captured(3, 1, &insert());
        let more = counters.check(counts(&[(1, 7), (2, 4)]), true);
        assert_eq!(Vec::from_iter(more.iter().map(|one| (one.oid, one.captured, one.counted))), [(1, 1, 2)]);
    }

    #[test]
    fn old_counts_are_ignored_if_nothing_was_written() {
        let mut counters = Counters::default();
        counters.begin_without_baseline();
        assert!(counters.check(counts(&[(1, 5)]), false).is_empty());
        assert_eq!(counters.check(counts(&[(1, 6)]), true)[0].counted, 1);
        counters.begin_without_baseline();
        assert_eq!(counters.check(counts(&[(1, 5)]), true)[0].counted, 5);
    }

    #[test]
    fn counts_that_are_off_prove_nothing() {
        let row = |words: &[&str]| words.iter().map(|t| Some(t.as_bytes().to_vec())).collect::<Vec<_>>();
        assert!(Counters::read(&[row(&["1259", "pg_catalog.pg_class", "0:0:0", "on"])]).is_some());
        assert!(Counters::read(&[row(&["1259", "pg_catalog.pg_class", "0:0:0", "off"])]).is_none());
        assert_eq!(Counters::read_baseline(&[row(&[",", "on"])]), Some(Counts::new()));
        assert_eq!(
            Counters::read_baseline(&[row(&[",7:1:0:0,9:22:2:3,", "on"])]).map(|c| c[&9].1.versions()),
            Some(RowVersions { created: 19, removed: 5 })
        );
        assert_eq!(Counters::read_baseline(&[row(&[",", "off"])]), None);
        assert_eq!(Counters::read_baseline(&[row(&[",7,", "on"])]), None);
    }

    #[test]
    fn a_failed_proof_names_a_table() {
        let message = "invalid input syntax for type integer: \"changed [s.\"T t\"]\"";
        assert_eq!(disproved(message), Some("s.\"T t\""));
        let german = "ungültige Eingabesyntax für Typ integer: »changed [s.\"T]\"]«";
        assert_eq!(disproved(german), Some("s.\"T]\""));
        assert_eq!(disproved("something else"), None);
        assert!(
            says_uncounted("invalid input syntax for type integer: \"uncounted\"")
                && !says_uncounted(message)
        );
    }
}
