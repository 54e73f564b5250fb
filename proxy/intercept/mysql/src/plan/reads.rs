//! Makes the queries that run ahead of a write read what the write would read, and says how far their results can be trusted.
//!
//! For example, before `DELETE FROM a WHERE id IN (SELECT id FROM b)` the *image query* reads the rows of `a` with the same
//! condition. InnoDB reads the subqueries, derived tables and joined tables of a write with shared locks, so the DELETE sees the
//! current rows of `b`. In a SELECT, they see the snapshot unless each has a locking clause. So the proxy adds those clauses.
//!
//! There are two exceptions:
//!
//! * A single-table UPDATE at READ COMMITTED needs no such clause. The write and the image query both read a fresh snapshot.
//! * No locking clause reaches the queries within a view. So a write that reads a view runs unchanged, and is captured *by
//!   comparison*: a wider set of rows is read before and after it.
//!
//! After the write, the proxy must prove that the write has found no other rows than the query. Where locks have fixed the
//! query's result, the server's count of written rows proves that. Otherwise the write may have skipped one row and taken
//! another, with the same count. So each row that the server counts must then be a captured row that has changed. The query of an
//! upsert runs again after the write instead, and must give the same keys.
//!
//! A `Selection` is the analysis of such a query's text.

use super::{
    planner::{NoPlan, Planner},
    table_plans::Catalog,
};
use crate::settings::IsolationLevel;
use atone_sql::{Unsupported, mysql::analyze::Selection};

/// How far the result of a query that runs ahead of a write predicts that write. Later variants promise less.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Prediction {
    /// The write will find the same rows, and perhaps new ones. An equal count proves that it found no others.
    #[default]
    Locked,
    /// The result was current, but a new row or the clock may change it before the write runs.
    Current,
    /// The result was current, but may depend on RAND().
    Random,
    /// The result may come from an old snapshot.
    Stale,
}

impl<C: Catalog> Planner<'_, C> {
    /// How reliably a query predicts the write, once each SELECT in it has a locking clause.
    ///
    /// The locks fix the result at REPEATABLE READ, where gap locks keep new rows out. At a lower level they suffice only if the
    /// query is *monotone*: other sessions can add rows to its result, but not remove any, so any difference shows in the
    /// count. No lock fixes the result of a *volatile* query, which reads the clock, calls a random function or assigns a
    /// variable.
    pub(super) async fn prediction(
        &self,
        query: &Selection<'_>,
        level: IsolationLevel,
    ) -> Result<Prediction, NoPlan> {
        Ok(if self.may_read_view(query).await? {
            Prediction::Stale
        } else if query.calls_rand() {
            Prediction::Random
        } else if !query.is_volatile() && (level == IsolationLevel::RepeatableRead || query.is_monotone()) {
            Prediction::Locked
        } else {
            Prediction::Current
        })
    }

    /// Whether the query may read a view. That is also assumed if its tables are not all known.
    async fn may_read_view(&self, query: &Selection<'_>) -> Result<bool, NoPlan> {
        let Some(tables) = query.tables() else { return Ok(true) };
        for table in Vec::from_iter(tables) {
            let Some(schema) = table.schema.as_ref().or(self.settings.schema.as_ref()) else { continue };
            let is_view = match self.look_up(schema, &table.name).await? {
                Some(entry) => entry.is_view(),
                // In the session's default schema, an unknown name is a common table expression or a temporary table. Another
                // schema may be hidden from the service account, so a name there may be a view.
                None => Some(schema) != self.settings.schema.as_ref(),
            };
            if is_view {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Refuses a query that calls a function which chooses rows at random or has a side effect. The write evaluates the query a
/// second time, and would get other rows or repeat the effect.
pub(crate) fn refuse_unrepeatable(query: &Selection<'_>) -> Result<(), Unsupported> {
    query.unrepeatable_call().map_or(Ok(()), |call| {
        Err(Unsupported::new(format!(
            "a write whose join or query uses {call} (select the keys first, then write by key)"
        )))
    })
}

/// The two statements that save and restore the user variables which a query assigns. `None` if it assigns none.
///
/// Without them, `@n := @n + 1` would advance twice: in the query that runs ahead, and in the write.
pub(crate) fn keeping_variables(query: &Selection<'_>) -> Option<[String; 2]> {
    let assignments = query.assigned_variables().into_iter().enumerate().map(|(at, name)| {
        let copy = format!("@`atone {at}`");
        (format!("{copy} = {name}"), format!("{name} = {copy}"))
    });
    let (save, restore): (Vec<_>, Vec<_>) = assignments.unzip();
    (!save.is_empty()).then(|| [save, restore].map(|list| format!("SET {}", list.join(", "))))
}
