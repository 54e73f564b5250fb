//! [`Reservation`]: the table plan by which a write or locking read finds the rows to wait for, before it runs.
//!
//! A statement *reserves* its keys: it takes a place in the queue for their global locks, before it takes any row lock. A *table
//! plan* is the part of a statement's plan that depends on the definitions of its tables.
//!
//! `ExpectedRows` has the keys that the text gives, as in `WHERE id = ?`. For other conditions it has a query, which the service
//! account runs without locks to find the rows.

use super::{
    planner::{Keyed, Planner},
    statement_plan::Plan,
    table_plans::Catalog,
};
use crate::settings::IsolationLevel;
use atone_proxy_isolation::{cascades::Cascading, reservations::MAX_KEYS, table_uses::TableUses};
use atone_sql::{
    mysql::{
        analyze::{Selection, Source, TableName, Write, names_in},
        sql::SqlMode,
    },
    table::Table,
};
use atone_undo_log::images::mysql::{ExpectedRows, ProposedKeys, RestrictedQuery, conditions, matching_rows};
use std::sync::Arc;
use std::sync::OnceLock;

/// How a statement finds the keys to reserve: from its own values, or by queries.
pub(crate) struct Reservation {
    /// The tables whose rows it locks, each as its catalog entry and a definition with only the key columns. There is at least
    /// one.
    pub tables: Vec<Keyed>,
    /// The keys that its text gives, or the query that finds its rows.
    pub(crate) rows: ExpectedRows,
    /// The names in the query of `rows`. The service account runs it, so the client's account must be allowed to read them too.
    /// `None` if there is no such query, or if its names cannot be determined. No query runs then.
    pub(crate) query_names: Option<QueryNames>,
    /// For a write: the query by which the server computes the new unique values that the text does not give, such as those of an
    /// index on `lower(email)`.
    pub(crate) proposed: Option<ProposedKeys>,
    /// For a write that may set off cascades: the query for its own rows.
    pub(crate) cascading: Option<CascadingRows>,
    /// The statement's conditions on `tables`, built on first use. They serve the check for *hidden* rows, which met a condition
    /// until an undecided change.
    conditions: OnceLock<TableUses>,
}

/// What is needed to follow the cascades of an UPDATE or DELETE.
pub(crate) struct CascadingRows {
    /// The query for all columns of the rows that it matches.
    pub(crate) matching: RestrictedQuery,
    /// The columns that it assigns.
    pub(crate) assigned: Vec<String>,
}

/// The names in a query of the service account.
pub(crate) struct QueryNames {
    pub tables: Vec<TableName>,
    /// The names of those tables, and all other names in the query.
    pub all: Arc<[String]>,
}

impl QueryNames {
    /// `None` if the query may use a table in a way that is not understood. The caller must pass a query that lexes alike under
    /// every `sql_mode`.
    pub(crate) fn of(query: &str) -> Option<Self> {
        let tables: Vec<TableName> = Selection::of(query, SqlMode::default()).tables()?.cloned().collect();
        let names = names_in(query.as_bytes(), SqlMode::default())?;
        let all = tables.iter().map(ToString::to_string).chain(names.all).collect();
        Some(Self { tables, all })
    }
}

impl Reservation {
    /// `value_count` is the number of the statement's values.
    pub(super) fn new(tables: Vec<Keyed>, rows: ExpectedRows, value_count: usize) -> Self {
        // The query is filled in only to find its names. Values hold no names, so any will do.
        let query = rows.query().and_then(|query| query.fill(&vec!["0".into(); value_count]));
        let query_names = query.and_then(|query| QueryNames::of(&query));
        Self { tables, rows, query_names, proposed: None, cascading: None, conditions: OnceLock::new() }
    }

    /// The statement's conditions. Each `?` in them is replaced by a numbered marker, so they serve every run. `sql` is the text
    /// that this reservation was planned from.
    pub(crate) fn conditions(&self, sql: &str, mode: SqlMode) -> &TableUses {
        let is_use_of = |path: &[String], table: &Table| {
            path.last().is_some_and(|name| name.eq_ignore_ascii_case(&table.name))
        };
        let locked = self.tables.iter().map(|(entry, _)| entry);
        self.conditions.get_or_init(|| TableUses::locked(conditions(sql, mode).as_ref(), locked, is_use_of))
    }
}

impl<C: Catalog> Planner<'_, C> {
    /// How a write finds the rows to wait for. `None` if it cannot. The write then runs without a wait, and only the check at its
    /// commit looks for global locks.
    pub(crate) async fn reservation(&self, plan: &Plan) -> Option<Arc<Reservation>> {
        // Reuse the cached table plan while its tables are unchanged. It is the same for every isolation level, so it is stored
        // under `Unknown`.
        let slot = &plan.tables.reservation;
        if let Some(current) = slot.current(self.catalog, IsolationLevel::Unknown).await {
            return current;
        }
        let built = Box::pin(self.build_reservation(plan)).await.map(Arc::new);
        self.keep(plan, slot, &built, IsolationLevel::Unknown);
        built
    }

    async fn build_reservation(&self, plan: &Plan) -> Option<Reservation> {
        let sql = plan.sql().ok()?;
        let write = plan.write().ok()?;

        // Find the tables that it changes. `keyed` gives a table's entry, and its definition with only the key columns. A table
        // whose rows cannot be captured has no such definition, and is left out. `references` has the name or alias of each in a
        // join. A write to one table has the single source `None`.
        let mut tables = Vec::new();
        let mut references = Vec::new();
        let sources = write.join.as_ref().map_or(vec![None], |join| join.sources.iter().map(Some).collect());
        for source in sources {
            let name = source.map_or(&write.table, |source| &source.name);
            // A failed lookup is repeated for the capture, which reports it.
            let Ok((entry, Some(keys))) = self.keyed(name).await else { continue };

            // In a join, only the tables that the write changes count.
            let is_written = match (source, &entry.table) {
                (Some(source), Ok(whole)) => is_join_target(write, source, Some(whole)),
                (None, _) | (_, Err(_)) => true,
            };
            if is_written {
                tables.push((entry, keys));
                references.push(source.map(|source| &sql[source.reference.clone()]));
            }
        }
        if tables.is_empty() {
            return None;
        }

        // Plan how to find its rows, the unique values that it gives them, and the rows that its cascades reach. At most
        // `MAX_KEYS` rows of an INSERT are looked at. The unique values and the cascades are planned only for a write without a
        // join, so the first table is its only one.
        let qualified: Vec<_> = tables.iter().map(|(_, keys)| keys).zip(references).collect();
        let rows = ExpectedRows::of_write(sql, plan.mode(), write, &qualified, MAX_KEYS);
        let mut reservation = Reservation::new(tables, rows, write.params.len());
        let entry = reservation.tables[0].0.clone();
        if let Ok(table) = &entry.table {
            reservation.proposed =
                ProposedKeys::of(sql, plan.mode(), write, table, &entry.as_mysql().generated);
        }

        // This value only answers whether the write sets off a foreign key's action, which does not depend on the xid.
        let cascading = Cascading {
            table: &entry,
            intent: reservation.rows.intent,
            assigned: &write.assigned,
            xid: None,
        };
        if cascading.has_cascades() {
            let matching = matching_rows(sql, plan.mode(), write, reservation.tables[0].1.builtins);
            reservation.cascading =
                matching.map(|matching| CascadingRows { matching, assigned: write.assigned.clone() });
        }
        Some(reservation)
    }
}

/// Whether a multi-table write changes this table of its join.
///
/// It does if a DELETE lists the table, or if an UPDATE assigns one of its columns. A column with a qualifier, as in
/// `SET o.n = 1`, belongs to the table with that alias. One without belongs to any table that has a column of that name. It
/// may belong to a `table` whose definition is unknown, too.
pub(crate) fn is_join_target(write: &Write, source: &Source, table: Option<&Table>) -> bool {
    let is_named = |name: &String| name.eq_ignore_ascii_case(&source.alias);
    let mut assigned = write.assigned.iter().zip(&write.qualifiers);
    write.join.iter().flat_map(|join| &join.deleted).any(is_named)
        || assigned.any(|(column, qualifier)| {
            qualifier
                .as_ref()
                .map_or_else(|| table.is_none_or(|table| table.column(column).is_some()), is_named)
        })
}
