//! [`WriteInput`]: a write's text, settings and values, from which the proxy plans and runs its capture.

use super::command::Statement;
use crate::{
    link::Link,
    plan::{NoPlan, Plan, RunPlan, Scope, Sql, Values},
    settings::{IsolationLevel, Settings},
};
use atone_sql::{Unsupported, mysql::analyze::names_in};
use std::sync::Arc;

/// A write, lexed under the session's `sql_mode` and character set.
pub(crate) struct WriteInput {
    /// In UTF-8, if it can be converted.
    pub sql: Sql,
    /// The session's settings. Outside a global transaction they may be predicted ones, which the server confirms with the write.
    pub settings: Arc<Settings>,
    /// The statement's values, or the reason why the write cannot be analysed.
    pub values: Result<Values, Unsupported>,
}

impl WriteInput {
    pub(crate) fn new(link: &mut Link, statement: &Statement, settings: Arc<Settings>) -> Self {
        let sql = link.frontend.plans.in_utf8(&statement.sql, &settings);
        let values = match (&settings.unreadable, link.params_of(&statement.command)) {
            (Some(what), _) => Err(what.clone()),
            (None, Some(params)) => Values::of_write(&sql, params, &settings),
            (None, None) => Err(Unsupported::new("a statement whose parameters the proxy has not seen")),
        };
        Self { sql, settings, values }
    }

    /// Plans how to capture the write with these values. `scope` says whether it runs in a global transaction.
    pub(crate) async fn plan(&self, link: &mut Link, scope: Scope) -> Result<RunPlan, NoPlan> {
        let values = self.values.as_ref().map_err(Clone::clone)?;
        let mut level = IsolationLevel::Unknown;
        if scope == Scope::Global && self.sql.plan.needs_isolation_level() {
            // The capture of a write that reads other rows depends on the isolation level. An error is ignored here, because a
            // broken connection fails the next query too.
            level = link.isolation_level(&self.settings).await.unwrap_or(level);
        }
        let mut planner = link.frontend.planner(&self.settings, scope);
        if scope == Scope::Global && calls_only_in_values(&self.sql.plan) {
            // The proxy's own queries do not repeat such calls. So the planner may accept a routine that writes, provided it
            // writes only tables that Atone never undoes (`exclude_tables`), as an id generator does.
            planner.accept_routines(&link.resource.rules);
        }
        planner.write(&self.sql.plan, values, level, &link.resource).await
    }
}

/// Whether a write calls stored functions, but only for the values that it stores. A call anywhere else would run twice, because
/// the proxy's own queries repeat the write's condition, joins and subqueries.
fn calls_only_in_values(plan: &Plan) -> bool {
    let (Ok(write), Ok(sql)) = (plan.write(), plan.sql()) else { return false };
    if plan.calls_only_built_ins() || write.has_query || write.rows.query.is_some() || write.join.is_some() {
        return false;
    }

    // The `tail` of an UPDATE or DELETE is its WHERE, ORDER BY and LIMIT.
    let tail = write.tail.clone().map_or("", |tail| &sql[tail]);
    names_in(tail.as_bytes(), plan.mode()).is_some_and(|names| names.called.is_empty())
}
