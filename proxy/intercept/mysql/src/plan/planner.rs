//! [`Planner`]: builds table plans. It looks up the tables that a statement names, as the session would resolve them.
//!
//! A *table plan* is the part of a statement's plan that depends on the definitions of its tables. `super::table_plans` says how
//! long it is valid.
//!
//! An `Entry` is a table's definition in the catalog. *Excluded* tables are those in the setting `exclude_tables`, which Atone
//! does not protect.

use super::{
    sql::Plans,
    statement_plan::Plan,
    table_plans::{Catalog, Slot, UsedTable},
};
use crate::{
    error,
    settings::{IsolationLevel, Settings},
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::WriteRules;
use atone_proxy_database::{BackendError, DialectEntry, Entry, MySql, MySqlEntry};
use atone_sql::{
    Unsupported,
    mysql::analyze::{Names, RoutineEffects, TableName},
    table::Table,
};
use std::sync::{Arc, Mutex, PoisonError};

/// The kind of transaction that a statement runs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The statement's writes are captured as row images, for a branch.
    Global,
    /// Only the keys of the statement's writes are needed, for the lock check.
    Local,
}

/// A table's entry, and its definition with only the key columns.
pub(crate) type Keyed = (Arc<Entry>, Table);

/// What the stored routines of a statement may do, once `check_calls` has accepted them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Calls {
    OnlyRead,
    /// They may write tables in `exclude_tables`, and no others.
    MayWriteExcluded,
}

/// Why a write cannot be captured.
#[derive(Debug, Clone)]
pub(crate) enum NoPlan {
    Unsupported(Unsupported),
    /// The table cannot be protected: its name and the reason.
    Table(String, String),
    /// The table's storage engine has no transactions: its name and the reason.
    NonTransactional(String, String),
    /// The catalog has no such table.
    NoTable(TableName),
    /// The write is a local INSERT into a table without a key of any kind ([`Table::takes_any_row`]), so no global lock can
    /// concern it.
    NeedsNoCheck,
    /// The INSERT has more rows than this limit.
    TooManyRows(usize),
    /// The catalog query failed.
    Backend(Arc<BackendError>),
}

impl From<BackendError> for NoPlan {
    fn from(error: BackendError) -> Self {
        Self::Backend(Arc::new(error))
    }
}

impl From<Unsupported> for NoPlan {
    fn from(what: Unsupported) -> Self {
        Self::Unsupported(what)
    }
}

/// Finds or builds the table plans of statements, under one session's settings.
pub(crate) struct Planner<'a, C = MySql> {
    pub(super) catalog: &'a C,
    plans: &'a Plans,
    pub(super) settings: &'a Settings,
    pub(super) scope: Scope,
    /// Set if stored routines may write the tables that these rules exclude.
    routine_rules: Option<&'a WriteRules>,
    /// The lookups for the table plan that is being built. `None` after one has failed.
    used: Mutex<Option<Vec<UsedTable>>>,
}

impl<'a, C: Catalog> Planner<'a, C> {
    pub(crate) fn new(catalog: &'a C, plans: &'a Plans, settings: &'a Settings, scope: Scope) -> Self {
        Self { catalog, plans, settings, scope, routine_rules: None, used: Mutex::new(Some(Vec::new())) }
    }

    /// Accepts stored routines that write only excluded tables. Call it only if none of the proxy's own queries evaluates those
    /// calls too, which would repeat their writes.
    pub(crate) fn accept_routines(&mut self, rules: &'a WriteRules) {
        self.routine_rules = Some(rules);
    }

    /// Caches the table plan `built` in its `slot` of the statement's `plan`. It is stored with the entries that `look_up` has
    /// returned for it, and with the isolation `level` that it assumes. It is not cached if a lookup has failed. `tables_planned`
    /// tells the cache that the plan has grown.
    pub(super) fn keep<T: Clone>(&self, plan: &Plan, slot: &Slot<T>, built: &T, level: IsolationLevel) {
        debug_assert_eq!(plan.context(), Some(self.settings.plan_context()));
        let used = self.used.lock().unwrap_or_else(PoisonError::into_inner).replace(Vec::new());
        if let Some(used) = used {
            slot.store(built.clone(), used, level);
            self.plans.tables_planned(plan);
        }
    }

    /// Looks a table up, and records the result for `keep`.
    pub(super) async fn look_up(&self, schema: &str, name: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        let found = self.catalog.table(schema, name).await;
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        match (&found, &mut *used) {
            (Ok(entry), Some(used)) => {
                used.push(UsedTable {
                    schema: schema.to_owned(),
                    name: name.to_owned(),
                    entry: entry.clone(),
                });
            }
            (Ok(_), None) => {}
            (Err(_), used) => *used = None,
        }
        found
    }

    /// A table's entry, and its definition reduced to the columns of its own keys. That is `None` if it has no usable key. Keys
    /// on expressions and generated columns (`derived`) are left out.
    pub(super) async fn keyed(&self, name: &TableName) -> Result<(Arc<Entry>, Option<Table>), NoPlan> {
        let entry = self.entry(name).await?;
        let keys = entry.table.as_ref().ok().map(|table| Table { derived: Vec::new(), ..table.keys_only() });
        Ok((entry, keys))
    }

    /// The entry of a table that a statement names.
    pub(crate) async fn entry(&self, name: &TableName) -> Result<Arc<Entry>, NoPlan> {
        let schema = name.schema.as_ref().or(self.settings.schema.as_ref());
        let schema = schema
            .ok_or_else(|| Unsupported::new(format!("table {name} without a schema (none is selected)")))?;
        if schema.eq_ignore_ascii_case("atone") {
            return Err(NoPlan::Table(name.to_string(), "it is reserved for the proxy".into()));
        }
        let entry = self.look_up(schema, &name.name).await?.ok_or_else(|| {
            NoPlan::NoTable(TableName { schema: Some(schema.clone()), name: name.name.clone() })
        })?;

        // The proxy's queries spell names in UTF-8, which a session in a double-byte character set would misread.
        let has_non_ascii_name =
            |table: &Table| !entry.name.is_ascii() || table.columns.iter().any(|c| !c.name.is_ascii());
        if self.settings.mode.double_byte.is_some() && entry.table.as_ref().is_ok_and(has_non_ascii_name) {
            let why = format!(
                "it has non-ASCII names, and the session uses {} (use utf8mb4)",
                self.settings.charset
            );
            return Err(NoPlan::Table(entry.name.clone(), why));
        }
        Ok(entry)
    }

    /// The entry of a table that a write changes. Outside a global transaction it is a reduced copy with only the key columns,
    /// because the write needs a lock check and no undo. The copy keeps what decides which rows and keys the write reaches:
    /// triggers and foreign keys. It drops what only an undo needs, and so also whatever would refuse the table for a global
    /// write.
    pub(super) async fn written_entry(&self, name: &TableName) -> Result<Arc<Entry>, NoPlan> {
        let entry = self.entry(name).await?;
        Ok(match &entry.table {
            Ok(table) if self.scope == Scope::Local => Arc::new(Entry {
                non_transactional: false,
                name: entry.name.clone(),
                table: Ok(table.keys_only()),
                triggers: entry.triggers.clone(),
                cascades: entry.cascades.clone(),
                parents: entry.parents.clone(),
                suppressible_foreign_keys: None,
                related_by_check: entry.related_by_check.clone(),
                confirmed: Default::default(),
                shape: Default::default(),
                specific: DialectEntry::MySql(MySqlEntry {
                    triggers: entry.as_mysql().triggers.clone(),
                    ..MySqlEntry::default()
                }),
            }),
            _ => entry,
        })
    }
}

impl Planner<'_> {
    /// Refuses stored functions that may write, and views that call them, because those writes are not captured. `names` are the
    /// identifiers in a statement, or `None` if they are not UTF-8. The result is not kept in a table plan, because the catalog
    /// has no version for its list of functions. So each run of the statement calls this.
    pub(crate) async fn refuse_writers(&self, names: Option<&Names>) -> Result<(), NoPlan> {
        self.check_calls(names, &[]).await.map(drop)
    }

    /// Like [`Self::refuse_writers`], for a statement that also calls these procedures. After `accept_routines`, it accepts
    /// routines that write only excluded tables, and the result says so.
    pub(crate) async fn check_calls(
        &self,
        names: Option<&Names>,
        procedures: &[TableName],
    ) -> Result<Calls, NoPlan> {
        let names = names.ok_or_else(|| Unsupported::new("a statement with names that are not UTF-8"))?;
        if !self.settings.is_utf8() && names.all.iter().any(|n| !n.is_ascii()) {
            return Err(Unsupported::new("a non-ASCII name in a session that does not use UTF-8").into());
        }
        // The catalog's `writers` are the stored functions, and the views that call one or lock rows. In a global transaction, a
        // possible call of a stored routine needs a fresh lookup of those, since no undo would cover the writes of a function
        // that the cache lacks. For views the cache is enough.
        let is_global = self.scope == Scope::Global;
        let may_call_routine = !names.called.is_empty() || !procedures.is_empty();
        let needs_fresh_lookup = is_global && may_call_routine;
        let schema = self.settings.lowercase_schema();
        let writers = self.catalog.writers(names, schema, needs_fresh_lookup).await?;
        // The proxy cannot identify the rows that a view locks, so they would get no global locks.
        if is_global && let Some(view) = writers.locking(names, schema) {
            return Err(Unsupported::new(format!("view {view}, whose definition locks rows,")).into());
        }

        // `writer` is a name in the statement that is a stored function which may write, or that calls one, as a view can.
        let refusal = |writer| {
            let what = match writer {
                Some(name) => format!("{name}, which is or calls a stored function and may write rows,"),
                None => "CALL of a procedure".to_owned(),
            };
            NoPlan::from(Unsupported::new(what))
        };
        let writer = writers.writing(names, schema);
        if writer.is_none() && procedures.is_empty() {
            return Ok(Calls::OnlyRead);
        }
        let Some(rules) = self.routine_rules else { return Err(refusal(writer)) };

        // Only the routines that the statement itself calls can be analysed, and not those behind a view or in a package.
        let indirect_writer = writers.writing_indirectly(names, schema);
        if indirect_writer.is_some() {
            return Err(refusal(indirect_writer));
        }

        // Analyse their bodies. `routine_refusal` names one that writes or locks a table which is not excluded.
        let calls =
            RoutineEffects { names: names.clone(), procedures: procedures.to_vec(), ..Default::default() };
        let schema = self.settings.schema.as_deref().unwrap_or_default();
        match self.catalog.routine_refusal(&calls, schema, &writers, rules).await? {
            None => Ok(Calls::MayWriteExcluded),
            Some(what) => Err(Unsupported::new(what).into()),
        }
    }
}

/// The client's error for a write that cannot be planned.
pub(crate) fn no_plan_error(no: NoPlan) -> ClientError {
    match no {
        NoPlan::Unsupported(what) => ClientError::unsupported(&what),
        NoPlan::Table(table, why) | NoPlan::NonTransactional(table, why) => ClientError::table(&table, &why),
        NoPlan::NeedsNoCheck => ClientError::unsupported(&Unsupported::new("an INSERT without keys")),
        NoPlan::NoTable(table) => error::no_table(&table.to_string()),
        NoPlan::TooManyRows(max_rows) => ClientError::too_large(&format!(
            "the local transaction would change over {max_rows} rows (max_rows)"
        )),
        NoPlan::Backend(error) => ClientError::backend(&error),
    }
}
