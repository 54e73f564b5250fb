//! [`ReadPlan`]: the table plan of a locking read, SELECT … FOR UPDATE or FOR SHARE.
//!
//! A *table plan* is the part of a statement's plan that depends on the definitions of its tables. This one has the *key query*,
//! which takes the same row locks as the read and returns the rows' keys.
//!
//! `Locking` is the analysis of the read's text. It has the read's tables and clauses, and these facts:
//!
//! * `single`: it reads one table.
//! * `plain`: it has one result row for each table row or join match.
//! * `skips`: it has SKIP LOCKED.
//! * `nested`: the analysis is that of a derived table within a larger read.
//!
//! `Locks` wraps a `Locking`, or says that the read locks nothing, or that its rows are `Unclear`. A call of an unknown function
//! makes them unclear, and `KnownFunctions` lists those that do not.
//!
//! The *values* of a read are its literals and parameters, numbered from 0 in the order of the text. The key query has a
//! *numbered marker*, such as `?2`, where it needs one of them.

use super::{
    method::PreparedQuery,
    planner::{Keyed, NoPlan, Planner, Scope},
    reservation::Reservation,
    statement_plan::Plan,
    table_plans::Catalog,
    values::Values,
};
use crate::settings::IsolationLevel;
use atone_sql::{
    mysql::{
        analyze::{KnownFunctions, Locking, Locks, nested_locks, with_inner_clause},
        sql::{SqlMode, outline},
    },
    table::{Builtins, ColumnKind, Storage, Table},
};
use atone_undo_log::images::mysql::{ExpectedRows, Fragments, LockingRead, added_columns, numbered_markers};
use std::{collections::BTreeSet, ops::Range, sync::Arc};

/// How a locking read finds and locks its rows.
pub(crate) struct ReadPlan {
    /// The text that `locking` describes. It is the plan's own, unless a LIMIT or a locking clause had to be added.
    pub sql: String,
    /// How that text is split into tokens.
    pub(crate) mode: SqlMode,
    pub(crate) locking: Locking,
    /// The indexes of the values that are the row count and the offset of its LIMIT, such as `1..2` for `WHERE a = ? LIMIT ?`.
    /// Drivers bind any type there, but a LIMIT allows only digits. So these values are converted, and are written as literals
    /// even in a prepared key query.
    pub(crate) counts: Range<usize>,
    /// The read's tables that have no usable key, or cannot be protected for another reason. Their rows never have global locks.
    pub(crate) keyless: BTreeSet<String>,
    /// The read's tables, and how to wait for its rows. `None` if there are `keyless` ones.
    pub(crate) reservation: Option<Reservation>,
    /// The query that locks its rows and reads their keys, with holes for the values of each run. `None` if there are `keyless`
    /// tables.
    pub(crate) key_query: Option<Fragments>,
    /// The columns that make the read return its own keys, if its form allows that. A run that names its row by key then needs no
    /// key query.
    pub added: Option<AddedColumns>,
    /// It reads only one table, which has no YEAR column. See `prepared_keys` for why that matters.
    has_no_year: bool,
}

impl ReadPlan {
    /// The key query as a prepared statement with the client's parameters. `None` if it can run as plain text: it has no
    /// parameter, or literals in their place are proven to choose the same rows. `query` has numbered markers.
    ///
    /// The server may convert a parameter in another way than its literal. For example, MySQL compares a YEAR column with the literal
    /// 25 as with 2025, and with the parameter 25 as with 25.
    pub(crate) fn prepared_keys(&self, query: &Fragments, values: &Values) -> Option<PreparedQuery> {
        // A YEAR column tells two kinds of parameter from their literals. One is a number from 1 to 99. The other is the text
        // `'0'`, `'00'` or `'000'`, which is the year 0000 as a parameter, and 2000 as a literal. All parameters are searched for
        // that text, from `first_value` on.
        let first_value = 0;
        let has_doubtful_year = || values.has_short_year(query) || values.has_zero_as_text(first_value);
        let are_years_alike = self.has_no_year || !has_doubtful_year();
        if are_years_alike && values.compare_as_literals(query) {
            return None;
        }
        values.prepared(query, self.counts.clone())
    }
}

/// The columns with which a locking read identifies its own row. Each text goes before its FROM.
pub(crate) struct AddedColumns {
    /// The columns for the row's key.
    pub key: String,
    /// The columns for the row's whole image, if a write could use that as its before image.
    pub(crate) image: Option<String>,
}

/// Why a locking read has no plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoReadPlan {
    /// The read reads one table, which the catalog does not have. That is a temporary table, or an error.
    NoTable,
    /// The rows that it locks cannot be determined. In a global transaction, the caller refuses the read. Outside one, the read
    /// is *checked by table*: it waits for all transactions that have a global lock on any row of the tables that it may read.
    Unclear,
}

impl<C: Catalog> Planner<'_, C> {
    /// How a locking read finds its rows.
    pub(crate) async fn locking_read(&self, plan: &Plan) -> Result<Arc<ReadPlan>, NoReadPlan> {
        // The plan caches two results: one for local and one for global transactions. Neither depends on the isolation level.
        let slot = &plan.tables.reads[usize::from(self.scope == Scope::Global)];
        if let Some(current) = slot.current(self.catalog, IsolationLevel::Unknown).await {
            return current;
        }
        let built = Box::pin(self.build_locking_read(plan)).await.map(Arc::new);
        self.keep(plan, slot, &built, IsolationLevel::Unknown);
        built
    }

    async fn build_locking_read(&self, plan: &Plan) -> Result<ReadPlan, NoReadPlan> {
        let (sql, locking) = match self.analyze_locks(plan, KnownFunctions::default()) {
            Some(analyzed) => analyzed,
            None => self.analyze_with_functions(plan).await.ok_or(NoReadPlan::Unclear)?,
        };

        // Look up the tables. `keyed` gives a table's entry, and its definition with only the key columns if it has a usable key.
        let mut tables = Vec::new();
        let mut keyless = BTreeSet::new();
        for locked in &locking.tables {
            match self.keyed(&locked.name).await {
                Ok((entry, Some(keys))) => tables.push((entry, keys)),
                Ok((entry, None)) => {
                    keyless.insert(entry.name.clone());
                }
                Err(NoPlan::NoTable(_)) if locking.single && locking.nested.is_none() => {
                    return Err(NoReadPlan::NoTable);
                }
                Err(_) => return Err(NoReadPlan::Unclear),
            }
        }

        // Find the indexes of the values in the LIMIT. `locking.params` has the byte offset of each value. The range ends with
        // the locking clause, because in a `nested` read the later values belong to the outer read.
        let index_of = |offset: usize| locking.params.partition_point(|at| *at < offset);
        let counts =
            locking.limit.as_ref().map_or(0..0, |limit| index_of(limit.start)..index_of(locking.clause.end));

        // With a single query block, no subquery reads a further table.
        let has_one_block = || plan.outline().is_ok_and(|outline| matches!(outline.blocks(), Ok([_])));
        let lacks_year =
            |table: &Table| (0..table.columns.len()).all(|at| table.storage(at) != Storage::Year);
        let has_no_year = locking.single
            && locking.nested.is_none()
            && has_one_block()
            && tables.iter().all(|(entry, _)| entry.table.as_ref().is_ok_and(lacks_year));
        let mut read = ReadPlan {
            sql,
            mode: plan.mode(),
            locking,
            counts,
            keyless,
            reservation: None,
            key_query: None,
            added: None,
            has_no_year,
        };
        if !read.keyless.is_empty() {
            return Ok(read);
        }

        // Build the queries. `&[]` is the list of rows that the key query leaves out. A read with SKIP LOCKED builds another
        // query once it has met rows with global locks.
        let markers = numbered_markers(read.locking.params.len());
        let keys = tables.iter().map(|(_, keys)| keys).collect();
        let queries = LockingRead { sql: &read.sql, locking: &read.locking, params: &markers, tables: keys };
        read.key_query = queries.keys(&[]).map(|query| Fragments::of(query, plan.mode()));
        let rows = ExpectedRows::of_read(&queries, plan.mode());
        read.added = added_to(&read.locking, &tables);
        read.reservation = Some(Reservation::new(tables, rows, markers.len()));
        Ok(read)
    }

    /// Like [`Self::analyze_locks`], for a read with a function that not all servers have, as in `id = UUID_TO_BIN(?)`.
    async fn analyze_with_functions(&self, plan: &Plan) -> Option<(String, Locking)> {
        // In a global transaction, all functions that the read calls count as known. Before each run there, the catalog has shown
        // that none of them writes or locks rows.
        let others = if self.scope == Scope::Global { &plan.names()?.called[..] } else { &[] };
        let analyze = |builtins| self.analyze_locks(plan, KnownFunctions { builtins, others });
        // The first analysis assumes MySQL 8, which has all built-in functions, and serves only to find a table. That table's
        // definition says which functions this server has, and the second analysis uses those. Without a definition, the read
        // stays unclear.
        let (_, assumed) = analyze(Builtins::MySql8)?;
        let (_, keys) = self.keyed(&assumed.tables.first()?.name).await.ok()?;
        analyze(keys?.builtins)
    }

    /// The text whose rows are to be locked, and its analysis. `None` if the read locks nothing, or if its rows cannot be
    /// determined.
    fn analyze_locks(&self, plan: &Plan, known: KnownFunctions<'_>) -> Option<(String, Locking)> {
        let sql = plan.sql().ok()?;
        let select_limit = self.settings.select_limit();
        match (plan.locks_with(known), select_limit) {
            // The session's `sql_select_limit` is written into the read, so that only the rows which it returns are locked.
            (Locks::Of(locking), Some(limit)) if locking.plain && locking.limit.is_none() => {
                let (read, clause) = sql.split_at(locking.clause.start);
                let limited = format!("{read} LIMIT {limit} {clause}");
                let Locks::Of(locking) = Locks::of(&outline(&limited, plan.mode()).ok()?, known) else {
                    return None;
                };
                Some((limited, locking))
            }
            (Locks::Of(locking), _) => Some((sql.to_owned(), locking)),
            // The read may lock rows in a derived table, as in `SELECT … FROM (SELECT … LIMIT 1) a FOR UPDATE`.
            // `with_inner_clause` repeats the locking clause inside that table, where `nested_locks` analyses it. Outside a
            // global transaction that is not needed, since such a read is checked by table (see `NoReadPlan::Unclear`).
            // Under `sql_select_limit` the read stays unclear. That limit cuts the outer read's result, which the analysis of
            // the derived table does not cover.
            (Locks::Unclear, None) if self.scope == Scope::Global => {
                let sql = with_inner_clause(sql.as_bytes(), plan.mode()).unwrap_or_else(|| sql.into());
                let locking = nested_locks(&sql, plan.mode())?;
                Some((String::from_utf8(sql).ok()?, locking))
            }
            (Locks::Unclear | Locks::None, _) => None,
        }
    }
}

/// The columns that make a read return its own keys. That needs one result row for each row of one table. A read with SKIP
/// LOCKED gets none, because it needs the key query, which can leave out the rows that have global locks.
fn added_to(locking: &Locking, tables: &[Keyed]) -> Option<AddedColumns> {
    let [(entry, keys)] = tables else { return None };
    if !locking.single || !locking.plain || locking.skips || locking.nested.is_some() {
        return None;
    }

    // The whole image is added only for FOR UPDATE, and only without a JSON column. The text of a JSON value does not tell a
    // decimal from a double, for example. So before a write overwrites it, `refuse_inexact` must check that the undo could
    // restore it exactly.
    let has_no_json = |table: &&Table| table.columns.iter().all(|column| column.kind != ColumnKind::Json);
    let whole = entry.protectable().ok().filter(|_| locking.exclusive).filter(has_no_json);
    Some(AddedColumns { key: added_columns(keys), image: whole.map(added_columns) })
}
