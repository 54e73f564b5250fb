//! [`Planner`]: looks up the tables and functions that a statement names, as the session would resolve them.

use crate::{
    backend::{BackendError, Entry, MySql},
    mysql::{shared::Settings, statement::Scope},
    txn::ClientError,
};
use atone_undo_log::{
    Unsupported,
    mysql::analyze::{TableName, names_in},
    table::Table,
};
use std::sync::Arc;

#[derive(Debug)]
pub enum NoPlan {
    Unsupported(Unsupported),
    /// The table cannot be protected: its name and the reason.
    Table(String, String),
    /// The table's storage engine has no transactions: its name and the reason.
    NonTransactional(String, String),
    /// The catalog has no such table.
    NoTable(TableName),
    /// The INSERT has more rows than this limit.
    TooManyRows(usize),
    /// The catalog query failed.
    Backend(BackendError),
}

impl From<BackendError> for NoPlan {
    fn from(error: BackendError) -> Self {
        Self::Backend(error)
    }
}

impl From<Unsupported> for NoPlan {
    fn from(what: Unsupported) -> Self {
        Self::Unsupported(what)
    }
}

/// Plans writes under one session's settings.
pub struct Planner<'a> {
    pub mysql: &'a MySql,
    pub settings: &'a Settings,
    pub scope: Scope,
}

impl<'a> Planner<'a> {
    /// A planner with the rules of a global transaction.
    pub fn new(mysql: &'a MySql, settings: &'a Settings) -> Self {
        Self { mysql, settings, scope: Scope::Global }
    }

    /// A table's catalog entry, and its definition reduced to key columns. The inner `Err`: it has no usable
    /// key.
    pub async fn keyed(&self, name: &TableName) -> Result<(Arc<Entry>, Result<Table, String>), NoPlan> {
        let entry = Planner::new(self.mysql, self.settings).entry(name).await?;
        // A locking read needs only the row's own key.
        let keys_only = |table: &Table| Table { derived: Vec::new(), ..table.keys_only() };
        let keys = entry.table.as_ref().map(keys_only).map_err(String::clone);
        Ok((entry, keys))
    }

    pub async fn entry(&self, name: &TableName) -> Result<Arc<Entry>, NoPlan> {
        let schema = name.schema.as_ref().or(self.settings.schema.as_ref());
        let schema = schema
            .ok_or_else(|| Unsupported::new(format!("table {name} without a schema (none is selected)")))?;
        if schema.eq_ignore_ascii_case("atone") {
            return Err(NoPlan::Table(name.to_string(), "it is reserved for the proxy".into()));
        }
        let entry = self.mysql.table(schema, &name.name).await?.ok_or_else(|| {
            NoPlan::NoTable(TableName { schema: Some(schema.clone()), name: name.name.clone() })
        })?;
        let foreign =
            |table: &Table| !entry.name.is_ascii() || table.columns.iter().any(|c| !c.name.is_ascii());
        if self.settings.mode.double_byte.is_some() && entry.table.as_ref().is_ok_and(foreign) {
            let why = format!(
                "it has non-ASCII names, and the session uses {} (use utf8mb4)",
                self.settings.charset
            );
            return Err(NoPlan::Table(entry.name.clone(), why));
        }
        Ok(match &entry.table {
            Ok(table) if self.scope == Scope::Local => Arc::new(Entry {
                non_transactional: false,
                name: entry.name.clone(),
                table: Ok(table.keys_only()),
                triggers: entry.triggers.clone(),
                cascades: entry.cascades.clone(),
                parents: entry.parents.clone(),
                quiet: None,
                related_by_check: entry.related_by_check.clone(),
                confirmed: Default::default(),
                mysql: Default::default(),
                postgres: Default::default(),
            }),
            _ => entry,
        })
    }

    /// Refuses stored functions and views that call them, because their writes are not captured.
    pub async fn refuse_writers(&self, sql: &[u8]) -> Result<(), NoPlan> {
        let names = names_in(sql, self.settings.mode);
        let names = names.ok_or_else(|| Unsupported::new("a statement with names that are not UTF-8"))?;
        if !self.settings.is_utf8() && names.all.iter().any(|n| !n.is_ascii()) {
            return Err(Unsupported::new("a non-ASCII name in a session that does not use UTF-8").into());
        }
        // A possible call of a stored function needs a fresh lookup. For views the cache is enough.
        let now = self.scope == Scope::Global && !names.called.is_empty();
        let schema = self.settings.lowercase_schema();
        let writers = self.mysql.writers(&names, schema.as_deref(), now).await?;
        if let Some(view) = writers.locking(&names, schema.as_deref()).filter(|_| self.scope == Scope::Global)
        {
            return Err(Unsupported::new(format!("view {view}, whose definition locks rows,")).into());
        }
        match writers.mentioned(&names, schema.as_deref()) {
            None => Ok(()),
            Some(name) => Err(Unsupported::new(format!(
                "{name}, which is or calls a stored function and may write rows,"
            ))
            .into()),
        }
    }
}

/// The client's error for a write that cannot be planned.
pub fn no_plan_error(no: NoPlan) -> ClientError {
    match no {
        NoPlan::Unsupported(what) => ClientError::unsupported(&what),
        NoPlan::Table(table, why) | NoPlan::NonTransactional(table, why) => ClientError::table(&table, &why),
        NoPlan::NoTable(table) => ClientError::no_table(&table.to_string()),
        NoPlan::TooManyRows(max_rows) => ClientError::too_large(&format!(
            "the local transaction would change over {max_rows} rows (max_rows)"
        )),
        NoPlan::Backend(error) => ClientError::backend(&error),
    }
}
