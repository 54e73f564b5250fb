//! [`ReadTables`]: the table plan that says which rows a query reads, for the check of `read_committed`.
//!
//! A *table plan* is the part of a statement's plan that depends on the definitions of its tables (`super::table_plans`).
//!
//! A *use* is one place where the statement names a table, with its conditions on that table. `TableUses` collects them, each as
//! a `Restricted`. By those conditions the check can prove that an undecided change does not affect the result.

use super::{
    planner::{NoPlan, Planner},
    statement_plan::Plan,
    table_plans::Catalog,
};
use crate::settings::IsolationLevel;
use atone_proxy_database::Reach;
use atone_proxy_isolation::{restricted::Restricted, table_uses::TableUses};
use atone_sql::{
    mysql::{analyze::TableName, sql::identifier},
    table::Table,
};
use std::sync::Arc;

/// The schemas whose tables the server computes, and which no transaction can write.
const SERVER_SCHEMAS: [&str; 2] = ["information_schema", "performance_schema"];

/// The base tables that a statement reads besides the rows that it writes.
pub(crate) struct ReadTables {
    /// The tables with the statement's conditions, which have numbered markers in place of its values.
    pub uses: Arc<TableUses>,
    /// The names of those tables.
    pub reach: Arc<Reach>,
    /// The [`query_of_compared_columns`] for each table in `uses`, which tests whether the client may read those columns. If it
    /// may not, the check ignores the table's condition. Otherwise a wait would reveal the values of those columns.
    pub compared_queries: Vec<Option<String>>,
}

/// The query `SELECT list FROM table`.
pub(crate) fn query_of_list(table: &Table, list: &str) -> String {
    format!("SELECT {list} FROM {}.{}", identifier(&table.schema), identifier(&table.name))
}

/// The query that selects the columns which a condition compares. `None` if it compares none.
pub(crate) fn query_of_compared_columns(rows: &Restricted) -> Option<String> {
    let columns = Vec::from_iter(rows.compared_columns().into_iter().map(identifier));
    if columns.is_empty() {
        return None;
    }
    Some(query_of_list(rows.table()?, &columns.join(", ")))
}

impl<C: Catalog> Planner<'_, C> {
    /// The tables that a statement reads. `None` if it may use a view, or if its conditions are not understood.
    pub(crate) async fn read_tables(&self, plan: &Plan) -> Option<Arc<ReadTables>> {
        // Use the cached table plan if its tables are unchanged. Otherwise build it, and `keep` it in the slot. This plan does
        // not depend on the isolation level, so it is always stored under `Unknown`.
        let slot = &plan.tables.read_tables;
        if let Some(current) = slot.current(self.catalog, IsolationLevel::Unknown).await {
            return current;
        }
        let built = Box::pin(self.build_read_tables(plan)).await.map(Arc::new);
        self.keep(plan, slot, &built, IsolationLevel::Unknown);
        built
    }

    async fn build_read_tables(&self, plan: &Plan) -> Option<ReadTables> {
        let mut uses = Vec::new();
        for place in plan.conditions()?.uses() {
            // A table that the statement writes has a check of its own. SKIP LOCKED skips the undecided rows of the tables that
            // it locks.
            if !place.is_only_read() || place.skips_locked() && place.is_locked() {
                continue;
            }

            // The path is the parts of the name as it is written, as in `shop.stock`.
            let mut path = place.path();
            let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
            let is_servers = |schema: &str| SERVER_SCHEMAS.iter().any(|own| schema.eq_ignore_ascii_case(own));
            if name.schema.as_deref().is_some_and(is_servers) {
                continue;
            }
            match self.entry(&name).await {
                Ok(entry) if !entry.is_view() => uses.push((place, entry)),
                // The name is that of a common table expression, whose own tables are uses too.
                Err(NoPlan::NoTable(_)) if place.may_be_common_table() => {}
                // A view, or a failed lookup. The caller then checks all rows of the tables that the statement can reach.
                Ok(_) | Err(_) => return None,
            }
        }
        let reach = Reach::only(uses.iter().map(|(_, entry)| entry.name.clone()).collect());
        let uses = TableUses::read(uses);
        let compared_queries = uses.restricted().map(query_of_compared_columns).collect();
        Some(ReadTables { uses: Arc::new(uses), reach: Arc::new(reach), compared_queries })
    }
}
