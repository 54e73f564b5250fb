//! Follows the procedures and functions that a statement calls, to find out whether they need an undo.
//!
//! No definition is cached, because a routine can be replaced without the proxy and the catalog has no version for it. Each is read
//! by SHOW CREATE, which gives its exact text, its parameters and its `sql_mode`.
//!
//! A routine's writes are not captured. So an *AT branch*, one that commits with an undo record, may call it only if it writes
//! and locks nothing but *excluded* tables, which the configuration exempts from locks and undo.
//!
//! `RoutineEffects` lists the tables and procedure calls in one body, and all its `names`. The text does not show which of those
//! names are stored functions or views. `Writers` tells that: it knows the server's stored functions, and the views that call
//! them or lock rows.

use super::{MySql, definitions::lexer_mode, writers::Writers};
use crate::BackendError;
use atone_protocol::dyn_future;
use atone_proxy_config::WriteRules;
use atone_sql::mysql::{
    analyze::{RoutineEffects, TableName},
    sql::identifier,
};
use mysql_async::{Row, prelude::Queryable};
use std::collections::BTreeSet;

/// The server's errors for an unknown routine or schema.
const UNKNOWN: [u16; 2] = [1305, 1049];

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Routine {
    /// `procedure` or `function`.
    kind: &'static str,
    schema: String,
    name: String,
}

impl Routine {
    /// The routines that a statement or a routine calls. `schema` is its default.
    fn called_by(caller: &RoutineEffects, schema: &str, writers: &Writers) -> Vec<Self> {
        let procedures = caller.procedures.iter().map(|called| Self {
            kind: "procedure",
            schema: called.schema.as_deref().unwrap_or(schema).to_owned(),
            name: called.name.clone(),
        });
        let functions = writers.functions_called(&caller.names, &schema.to_lowercase());
        let functions = functions.into_iter().map(|(schema, name)| Self { kind: "function", schema, name });
        procedures.chain(functions).collect()
    }
}

impl MySql {
    /// The routine that keeps a statement out of an AT branch, with the reason. `None` if all that it calls write and lock only
    /// excluded tables. `schema` is the session's default, and `writers` must just have been read from the server. The text is a
    /// part of an error message, such as `procedure p, which was created under sql_mode ORACLE,`.
    #[dyn_future]
    pub async fn routine_refusal(
        &self,
        statement: &RoutineEffects,
        schema: &str,
        writers: &Writers,
        rules: &WriteRules,
    ) -> Result<Option<String>, BackendError> {
        // `open` has the routines that are still to be examined. `seen` ends a recursion.
        let mut open = Routine::called_by(statement, schema, writers);
        let mut seen = BTreeSet::new();
        while let Some(routine) = open.pop() {
            if !seen.insert(routine.clone()) {
                continue;
            }
            let Routine { kind, schema, name } = &routine;

            let why = match effects_of(self.with_catalog_timeout(self.show_create(&routine)).await?) {
                Ok(effects) => {
                    open.extend(Routine::called_by(&effects, schema, writers));
                    self.own_refusal(&effects, schema, writers, rules).await?
                }
                Err(why) => Some(why.to_owned()),
            };
            if let Some(why) = why {
                return Ok(Some(format!("{kind} {name}, which {why},")));
            }
        }
        Ok(None)
    }

    /// What one routine of this schema does that needs an undo or a global lock, as a text that can follow "which". The routines
    /// that it calls are examined separately.
    async fn own_refusal(
        &self,
        effects: &RoutineEffects,
        schema: &str,
        writers: &Writers,
        rules: &WriteRules,
    ) -> Result<Option<String>, BackendError> {
        // From MariaDB 12.3 on, a routine finds others by its own search path, so an unqualified name may mean any schema.
        if let Some(called) =
            effects.procedures.iter().find(|called| writers.has_paths && called.schema.is_none())
        {
            return Ok(Some(format!("finds {} by its own path (name that procedure's schema)", called.name)));
        }

        // Refuse a view that locks rows, and a view or package that may write. `Routine::called_by` follows only direct calls.
        let lowercase = schema.to_lowercase();
        let locking = writers.locking(&effects.names, Some(&lowercase)).map(str::to_owned);
        if let Some(name) = locking.or_else(|| writers.writing_indirectly(&effects.names, Some(&lowercase))) {
            return Ok(Some(format!("may write or lock rows through {name}")));
        }

        // Each table that it writes or locks must be excluded, and must not pass the write on to another table.
        for (verb, tables) in [("writes", &effects.written), ("locks rows of", &effects.locked)] {
            for TableName { schema: given, name } in tables {
                let entry = self.table(given.as_deref().unwrap_or(schema), name).await?;
                let Some(entry) = entry.filter(|entry| entry.is_excluded(rules)) else {
                    return Ok(Some(format!(
                        "{verb} {name} (add that table to exclude_tables if it needs no undo, or set mode = \"auto\")"
                    )));
                };
                if !entry.writes_only_itself() {
                    return Ok(Some(format!("{verb} {name}, a view or a table with triggers or cascades")));
                }
            }
        }
        Ok(None)
    }

    /// The row of SHOW CREATE for a routine. `None` if the service account sees no such routine, or if neither the call nor the
    /// session names a schema.
    async fn show_create(&self, routine: &Routine) -> Result<Option<Row>, BackendError> {
        let Routine { kind, schema, name } = routine;
        if schema.is_empty() {
            return Ok(None);
        }
        let (mut conn, _) = self.query_connection().await?;
        match conn
            .query_first(format!("SHOW CREATE {kind} {}.{}", identifier(schema), identifier(name)))
            .await
        {
            Err(mysql_async::Error::Server(error)) if UNKNOWN.contains(&error.code) => Ok(None),
            shown => shown.map_err(|error| self.wrap(error)),
        }
    }
}

/// Analyses the result of SHOW CREATE, whose second column is the `sql_mode` and whose third is the definition. The error says
/// why the routine is refused.
fn effects_of(shown: Option<Row>) -> Result<RoutineEffects, &'static str> {
    let shown = shown.ok_or("does not exist or is hidden from the service account")?;
    let text = |at: usize| shown.get_opt::<String, _>(at)?.ok();
    let (Some(modes), Some(definition)) = (text(1), text(2)) else {
        return Err("has a definition that the service account cannot read");
    };
    // A routine in this mode calls others without CALL or parentheses, so its calls cannot be found.
    if modes.contains("ORACLE") {
        return Err("was created under sql_mode ORACLE");
    }
    RoutineEffects::of(definition.as_bytes(), lexer_mode(&modes))
}
