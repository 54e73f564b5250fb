//! The knock-on writes of a table: the tables that its triggers and cascading foreign keys may write.
//!
//! The server's row counters reveal such writes. Reading the counters of all tables costs a scan of `pg_class`, so a local write
//! reads only those of the tables found here. A write to a table without triggers, cascades, children or user functions reads
//! none. No query here depends on the number of tables in the database.
//!
//! The bodies of the trigger functions name the tables. If a body builds its SQL, or calls a function that is not
//! understood, all tables are counted.

use super::{Postgres, partition_tree::TREE};
use crate::BackendError;
use atone_protocol::dyn_future;
use atone_sql::postgres::tables_written_by;
use std::{collections::BTreeSet, sync::Arc, time::Instant};
use tokio_postgres::{Error, Row, types::Type};

/// The search gives up after this many tables.
const MAX_TABLES: usize = 64;

/// Compiled trigger functions, from the server and its `contrib` modules, that change only the row at hand.
const ROW_EDITORS: [&str; 5] = [
    "moddatetime",
    "insert_username",
    "suppress_redundant_updates_trigger",
    "tsvector_update_trigger_byid",
    "tsvector_update_trigger_bycolumn",
];

/// For the table and each of its partitions: the OID, the language and source of each trigger function, and the tables to which
/// foreign keys cascade. Those are found by their internal triggers, because `pg_constraint` has no index on the referenced
/// table. The actions `c`, `n` and `d` are CASCADE, SET NULL and SET DEFAULT. `TREE` must precede this query, and defines `tree`
/// as the table `$1` with its partitions.
const TRIGGERS: &str = "SELECT t.oid, l.lanname::text AS language_name, p.prosrc AS source, \
    ARRAY(SELECT k.conrelid FROM pg_trigger i JOIN pg_constraint k ON k.oid = i.tgconstraint WHERE i.tgrelid = t.oid \
        AND k.confrelid = t.oid AND (k.confupdtype IN ('c', 'n', 'd') OR k.confdeltype IN ('c', 'n', 'd'))) AS cascades_to FROM tree t \
    LEFT JOIN pg_trigger g ON g.tgrelid = t.oid AND NOT g.tgisinternal AND g.tgenabled <> 'D' \
    LEFT JOIN pg_proc p ON p.oid = g.tgfoid LEFT JOIN pg_language l ON l.oid = p.prolang";

/// The relations with these names, in any schema.
const NAMED: &str =
    "SELECT oid FROM pg_class WHERE relname = ANY ($1::name[]) AND relkind IN ('r', 'p', 'v', 'f')";

/// What a write to a table may change besides the rows that it returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KnockOn {
    Nothing,
    /// Rows of the tables and partitions with these OIDs. The table itself is among them.
    Tables(Arc<BTreeSet<u32>>),
    /// Rows of any table.
    Anything,
}

/// A row of `TRIGGERS`: the table or one of its partitions, with one of its triggers if it has any.
struct Part {
    oid: u32,
    language: Option<String>,
    source: Option<String>,
    cascades_to: Vec<u32>,
}

impl Postgres {
    /// The knock-on writes of the table with this OID, as of at most a second ago.
    pub async fn knock_on(&self, oid: u32) -> Result<KnockOn, BackendError> {
        if let Some(known) = self.catalog.knock_on.recent(&oid) {
            return Ok(known);
        }
        let asked = Instant::now();
        let found = self.follow_writes(oid).await?;
        self.catalog.knock_on.insert(oid, found.clone(), asked);
        Ok(found)
    }

    /// Follows triggers and cascades from table to table.
    #[dyn_future]
    async fn follow_writes(&self, first: u32) -> Result<KnockOn, BackendError> {
        // `open` has the tables that are still to be examined, and `visited` those that were. `reached` also has their
        // partitions.
        let mut reached = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut open = vec![first];
        let mut has_knock_on = false;

        while let Some(oid) = open.pop() {
            if !visited.insert(oid) {
                continue;
            }
            if visited.len() > MAX_TABLES {
                return Ok(KnockOn::Anything);
            }
            // Only triggers and cascades are followed. Any table may be written through a view, a rule, or a function in a
            // default or constraint. `has_code_only_in_triggers` rules those out.
            if !self.entry(oid).await?.is_some_and(|entry| entry.as_postgres().has_code_only_in_triggers) {
                return Ok(KnockOn::Anything);
            }

            let mut names = BTreeSet::new();
            let mut next = Vec::new();
            for part in self.parts_with_triggers(oid).await? {
                reached.insert(part.oid);
                let Some(written) = self.written_by_trigger(&part) else { return Ok(KnockOn::Anything) };
                names.extend(written);
                next.extend(part.cascades_to);
            }
            next.extend(self.relations_named(names).await?);
            has_knock_on |= !next.is_empty();
            open.extend(next);
        }
        Ok(if has_knock_on { KnockOn::Tables(Arc::new(reached)) } else { KnockOn::Nothing })
    }

    /// The names of the tables that a trigger writes. `None` if they are not known.
    fn written_by_trigger(&self, part: &Part) -> Option<BTreeSet<String>> {
        let Some(source) = part.source.as_deref() else { return Some(BTreeSet::new()) };
        match part.language.as_deref()? {
            "c" | "internal" if ROW_EDITORS.contains(&source) => Some(BTreeSet::new()),
            // The body's own statements show all that it writes only if it names no function or view that may write. `reached_by`
            // looks up the body's words among those objects (`super::side_effects`). Its `local` is the result for a statement
            // outside a global transaction.
            "plpgsql" if !self.side_effects().reached_by(source.as_bytes()).local.writes => {
                tables_written_by(source)
            }
            _ => None,
        }
    }

    async fn parts_with_triggers(&self, oid: u32) -> Result<Vec<Part>, BackendError> {
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(&format!("{TREE}{TRIGGERS}"), &[(&oid, Type::OID)]).await?;
        let part = |row: &Row| {
            Ok::<_, Error>(Part {
                oid: row.try_get("oid")?,
                language: row.try_get("language_name")?,
                source: row.try_get("source")?,
                cascades_to: row.try_get("cascades_to")?,
            })
        };
        session.finish(rows.iter().map(part).collect())
    }

    async fn relations_named(&self, names: BTreeSet<String>) -> Result<Vec<u32>, BackendError> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let names = Vec::from_iter(names);
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(NAMED, &[(&names, Type::TEXT_ARRAY)]).await?;
        session.finish(rows.iter().map(|row| row.try_get(0)).collect())
    }
}
