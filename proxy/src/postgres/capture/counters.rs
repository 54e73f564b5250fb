//! The server's per-table counts of rows changed in the current transaction. No trigger, cascade, rule or
//! function can change a row without being counted.
//!
//! The counts carry over between transactions until the server flushes them, which it does only between
//! transactions. So only differences within one transaction are meaningful.

use crate::{
    postgres::{pipeline::Pipeline, reply_action::ReplyAction},
    wire::postgres::Bind,
};
use std::collections::BTreeMap;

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

/// The portal for all of these queries.
const PORTAL: &str = "atone counts";

/// The queries that the proxy runs around the client's statements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InternalQuery {
    /// The counts before the first statement. It also stores them in a transaction-local setting.
    Baseline,
    /// The current counts.
    Counts,
    /// Fails with an error that names a table, if anything changed since the baseline.
    Proof,
    /// The isolation settings, before a read.
    Reading,
    /// Like `Reading`, before a locking read whose rows cannot be identified. Its result is always buffered.
    Locking,
    /// The tables that a read has accessed.
    Touched,
    /// The search path.
    Path,
    /// The table that a name means, after a write without counters.
    Target,
    /// Like `Target`, with its schema version.
    VersionedTarget,
    /// Turns `synchronous_commit` on. A crash must not lose a commit that other branches rely on.
    Durable,
    /// The counts of inserted and updated rows before the first statement, where the branch may be prepared.
    MarkBaseline,
    /// Marks the tables in which an XA branch has inserted or updated rows.
    MarkWrites,
    /// Inserts one part of an undo record.
    Undo,
}

impl InternalQuery {
    fn sql(self) -> &'static str {
        match self {
            Self::Baseline => concat!(
                "SELECT pg_catalog.set_config('atone.counts', ',' || coalesce((SELECT \
                 pg_catalog.string_agg(oid || ':' || rows, ',') || ',' FROM (",
                tables!(),
                ") counted WHERE rows > 0), ''), true), pg_catalog.current_setting('track_counts'), \
                 pg_catalog.current_setting('atone.lock_wait', true)"
            ),
            Self::Counts => concat!(
                "SELECT oid::pg_catalog.text, name, rows::pg_catalog.text, pg_catalog.current_setting('track_counts'), \
                 pg_catalog.pg_current_xact_id_if_assigned()::pg_catalog.text, \
                 pg_catalog.current_setting('atone.lock_wait', true) FROM ",
                changed!()
            ),
            Self::Proof => concat!(
                "SELECT (SELECT CASE WHEN pg_catalog.current_setting('track_counts') <> 'on' THEN 'uncounted' \
                 WHEN pg_catalog.count(*) = 0 THEN '0' ELSE 'changed [' || pg_catalog.min(name) || ']' END FROM ",
                changed!(),
                " AND pg_catalog.strpos(pg_catalog.current_setting('atone.counts'), ',' || oid || ':' || rows || ',') = 0)\
                 ::pg_catalog.int4"
            ),
            Self::Reading => crate::postgres::isolation::read_committed::READING,
            Self::Locking => crate::postgres::isolation::read_committed::LOCKING,
            Self::Touched => crate::postgres::isolation::tables_read::TOUCHED,
            Self::Path => crate::postgres::isolation::fenced::PATH,
            Self::MarkBaseline => crate::postgres::missed_rows::prepared_rows::BASELINE,
            Self::MarkWrites => crate::postgres::missed_rows::prepared_rows::MARK,
            Self::Target => {
                "SELECT 'target', pg_catalog.to_regclass($1::pg_catalog.text)::pg_catalog.oid::pg_catalog.text, NULL, \
                 pg_catalog.current_setting('atone.lock_wait', true)"
            }
            Self::VersionedTarget => crate::backend::VERSIONED_TARGET,
            Self::Durable => {
                "SELECT pg_catalog.set_config('synchronous_commit', 'on', true) \
                 WHERE pg_catalog.current_setting('synchronous_commit') = 'off'"
            }
            Self::Undo => {
                "INSERT INTO atone.undo_log (xid, branch_id, part, parts, status, record) VALUES ($1::pg_catalog.text, \
                 $2::pg_catalog.int8, $3::pg_catalog.int2, $4::pg_catalog.int2, 'NORMAL', $5::pg_catalog.bytea)"
            }
        }
    }
}

/// The table named by the error of a failed proof.
pub fn disproved(message: &str) -> Option<&str> {
    // The rest of the message, including its quotes, depends on the server's language.
    Some(message.split_once("changed [")?.1.rsplit_once(']')?.0)
}

/// Whether a proof failed because `track_counts` is off.
pub fn uncounted(message: &str) -> bool {
    message.contains("uncounted")
}

/// Table name and count, by OID.
pub type Counts = BTreeMap<u32, (String, u64)>;

/// The counters of the current local transaction.
#[derive(Debug, Default)]
pub struct Counters {
    /// A query for the counters is in the pipeline.
    pub requested: bool,
    /// The counts up to which everything is accounted for. `None`: not queried in this transaction.
    baseline: Option<Counts>,
    /// The baseline was not queried, so the counts may include earlier transactions.
    old: bool,
    /// Rows captured since the baseline, by table.
    captured: BTreeMap<u32, u64>,
    /// How many queued writes precede the baseline query, and are included in it.
    pub before: usize,
    /// The rows being captured belong to one of those writes.
    pub before_baseline: bool,
    /// Changes to system catalogs are expected in the next comparison.
    pub ignores_catalogs: bool,
    /// A statement has run whose writes only the counters can reveal.
    relied_on: bool,
    /// The baseline was dropped within a transaction, whose deferred triggers may still fire.
    within: bool,
    /// The names under which the queries are prepared.
    statements: BTreeMap<InternalQuery, String>,
    /// Queries first prepared since the last reply. After an error they may not exist.
    fresh: Vec<InternalQuery>,
    /// Statements to close.
    stale: Vec<String>,
    /// The number of statement names used.
    names: u64,
}

/// A table whose count differs from the number of captured rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UncapturedChange {
    pub oid: u32,
    /// `schema.table`
    pub table: String,
    pub captured: u64,
    pub counted: u64,
    /// There was no baseline, so the count may include earlier transactions.
    pub cumulative: bool,
}

impl Counters {
    /// Whether this transaction has a baseline.
    pub fn known(&self) -> bool {
        self.baseline.is_some()
    }

    /// Resets for the next transaction.
    pub fn forget(&mut self) {
        (self.baseline, self.relied_on, self.within) = (None, false, false);
        self.captured.clear();
    }

    /// Drops the baseline within a transaction.
    pub fn forget_within(&mut self) {
        self.forget();
        self.within = true;
    }

    /// Whether a new baseline is needed before the commit.
    pub fn are_missing(&self) -> bool {
        self.within && self.baseline.is_none()
    }

    /// Records a statement whose writes only the counters can reveal.
    pub fn rely(&mut self) {
        self.relied_on = true;
    }

    /// Whether such a statement has run.
    pub fn relied_on(&self) -> bool {
        self.relied_on
    }

    /// The server may have dropped the session's prepared statements.
    pub fn forget_statement(&mut self) {
        self.statements.clear();
    }

    /// The replies have arrived. After an error, newly prepared queries must be prepared again.
    pub fn answered(&mut self, error: bool) {
        for query in std::mem::take(&mut self.fresh) {
            if error {
                self.stale.extend(self.statements.remove(&query));
            }
        }
    }

    /// Counts captured rows.
    pub fn captured(&mut self, table: u32, rows: u64) {
        if !self.before_baseline {
            *self.captured.entry(table).or_default() += rows;
        }
    }

    /// Queues a query, and prepares it on first use. `values` are in binary format.
    pub fn queue(
        &mut self,
        pipeline: &mut Pipeline,
        query: InternalQuery,
        values: Vec<Option<Vec<u8>>>,
        action: ReplyAction,
    ) {
        self.stale.drain(..).for_each(|name| pipeline.close(b'S', &name));
        let name = self.statements.entry(query).or_insert_with(|| {
            self.names += 1;
            let name = format!("atone counts {}", self.names);
            self.fresh.push(query);
            pipeline.parse(&name, query.sql(), &[], ReplyAction::Drop);
            name
        });
        let (statement, formats) = (name.clone().into_bytes(), vec![1; values.len().min(1)]);
        let bind = Bind { portal: PORTAL.into(), statement, formats, values, results: Vec::new() };
        pipeline.bind(&bind, ReplyAction::Drop);
        pipeline.execute(PORTAL, action);
        pipeline.close(b'P', PORTAL);
    }

    /// Has all queries prepared again, after an error that may mean that one is missing.
    pub fn prepare_again(&mut self) {
        self.stale.extend(std::mem::take(&mut self.statements).into_values());
    }

    /// The value of `atone.lock_wait`, which the baseline and count queries also return.
    pub fn lock_wait(rows: &[Vec<Option<Vec<u8>>>]) -> Option<&str> {
        std::str::from_utf8(rows.first()?.last()?.as_deref()?).ok()
    }

    /// Parses the result of [`InternalQuery::Counts`]. `None` if `track_counts` is off.
    pub fn read(rows: &[Vec<Option<Vec<u8>>>]) -> Option<Counts> {
        let mut counts = Counts::new();
        for row in rows {
            let text = |at: usize| std::str::from_utf8(row.get(at)?.as_deref()?).ok();
            if text(3)? != "on" {
                return None;
            }
            counts.insert(text(0)?.parse().ok()?, (text(1)?.to_owned(), text(2)?.parse().ok()?));
        }
        Some(counts)
    }

    /// Parses the result of [`InternalQuery::Baseline`].
    pub fn read_baseline(rows: &[Vec<Option<Vec<u8>>>]) -> Option<Counts> {
        let text = |at: usize| std::str::from_utf8(rows.first()?.get(at)?.as_deref()?).ok();
        if text(1)? != "on" {
            return None;
        }
        let count = |pair: &str| {
            let (table, rows) = pair.split_once(':')?;
            Some((table.parse().ok()?, (String::new(), rows.parse().ok()?)))
        };
        text(0)?.split(',').filter(|pair| !pair.is_empty()).map(count).collect()
    }

    /// Whether the transaction has written, which is when the result of [`InternalQuery::Counts`] has a
    /// transaction id.
    pub fn has_written(rows: &[Vec<Option<Vec<u8>>>]) -> bool {
        rows.iter().any(|row| row.get(4).is_some_and(Option::is_some))
    }

    /// Sets the baseline.
    pub fn begin(&mut self, counts: Counts) {
        self.baseline = Some(counts);
        self.old = false;
        self.captured.clear();
    }

    /// Starts without a baseline, so every counted row is assumed to be new.
    pub fn begin_without_baseline(&mut self) {
        self.begin(Counts::new());
        self.old = true;
    }

    /// Returns the tables with uncaptured changes, and makes `counts` the new baseline. `written`: the
    /// transaction has an id.
    pub fn check(&mut self, counts: Counts, written: bool) -> Vec<UncapturedChange> {
        let mut uncaptured = Vec::new();
        if let Some(before) = self.baseline.as_ref().filter(|_| written || !self.old) {
            for (oid, (table, now)) in &counts {
                let counted = now.saturating_sub(before.get(oid).map_or(0, |b| b.1));
                let captured = self.captured.get(oid).copied().unwrap_or_default();
                if counted != captured {
                    uncaptured.push(UncapturedChange {
                        oid: *oid,
                        table: table.clone(),
                        captured,
                        counted,
                        cumulative: self.old,
                    });
                }
            }
            // A table with captured rows but no count was dropped, or never existed.
            let gone = |(oid, captured): (&u32, &u64)| {
                let gone = *captured > 0 && !counts.contains_key(oid);
                let table = format!("number {oid}");
                gone.then_some(UncapturedChange {
                    oid: *oid,
                    table,
                    captured: *captured,
                    counted: 0,
                    cumulative: false,
                })
            };
            uncaptured.extend(self.captured.iter().filter_map(gone));
        }
        self.begin(counts);
        uncaptured
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(list: &[(u32, u64)]) -> Counts {
        list.iter().map(|(t, n)| (*t, (format!("s.t{t}"), *n))).collect()
    }

    #[test]
    fn only_what_was_captured_may_be_counted() {
        let mut counters = Counters::default();
        counters.begin(counts(&[(1, 5), (2, 7)]));
        counters.captured(1, 2);
        let more = counters.check(counts(&[(1, 7), (2, 8)]), true);
        assert_eq!(more.len(), 1);
        assert_eq!((more[0].table.as_str(), more[0].captured, more[0].counted), ("s.t2", 0, 1));
        // Only later changes count from here on.
        assert!(counters.check(counts(&[(1, 7), (2, 8)]), true).is_empty());
        counters.captured(3, 1);
        assert_eq!(counters.check(counts(&[(1, 7), (2, 8)]), true)[0].counted, 0);
        counters.captured(3, 1);
        assert!(counters.check(counts(&[(1, 7), (2, 8), (3, 1)]), true).is_empty());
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
        assert!(Counters::read(&[row(&["1259", "pg_catalog.pg_class", "0", "on"])]).is_some());
        assert!(Counters::read(&[row(&["1259", "pg_catalog.pg_class", "0", "off"])]).is_none());
        assert_eq!(Counters::read_baseline(&[row(&[",", "on"])]), Some(Counts::new()));
        assert_eq!(Counters::read_baseline(&[row(&[",7:1,9:22,", "on"])]).map(|c| c[&9].1), Some(22));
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
        assert!(uncounted("invalid input syntax for type integer: \"uncounted\"") && !uncounted(message));
    }
}
