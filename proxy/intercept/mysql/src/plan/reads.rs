//! Makes the queries that run ahead of a write read what the write would read.
//!
//! InnoDB reads the subqueries, derived tables and joined tables of a write with shared locks, and so sees their current
//! rows. Those of a SELECT see the snapshot unless each has a locking clause. No clause reaches into a view's own queries.
//!
//! After the write, the proxy must prove that it has found no other rows than the query. Where locks have fixed the query's
//! result, the server's count of written rows proves that. Otherwise the proxy needs more: each write that the server counts must
//! show as a changed row, or an upsert's query must give the same keys again afterwards.
//!
//! No locking clause reaches a view's subqueries, so a write that reads a view runs unchanged and is captured by comparison.
//!
//! The queries in a single-table UPDATE at READ COMMITTED need no locking clause: the write and the image query both
//! read a fresh snapshot.
//!
//! For example, before `DELETE FROM a WHERE id IN (SELECT id FROM b)` the *image query* reads the rows of `a` with the same
//! condition. Without a locking clause, its subquery would see the snapshot of `b`, while the DELETE sees the current rows.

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
    /// How reliably a query predicts the write, once all its blocks have a locking clause.
    ///
    /// The locks fix the result at REPEATABLE READ, where gap locks keep new rows out. At a lower level they suffice only if the
    /// query is *monotone*: other sessions can add rows to its result, but not remove any.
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
                // A common table expression or a temporary table, unless its schema is hidden from the service account.
                None => Some(schema) != self.settings.schema.as_ref(),
            };
            if is_view {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Refuses a query that the write would evaluate a second time, with another result or effect.
pub(crate) fn refuse_unrepeatable(query: &Selection<'_>) -> Result<(), Unsupported> {
    query.unrepeatable_call().map_or(Ok(()), |call| {
        Err(Unsupported::new(format!(
            "a write whose join or query uses {call} (select the keys first, then write by key)"
        )))
    })
}

/// The two statements that save and restore the user variables which a query assigns, so that they advance only once. `None` if
/// it assigns none.
pub(crate) fn keeping_variables(query: &Selection<'_>) -> Option<[String; 2]> {
    let assignments = query.assigned_variables().into_iter().enumerate().map(|(at, name)| {
        let copy = format!("@`atone {at}`");
        (format!("{copy} = {name}"), format!("{name} = {copy}"))
    });
    let (save, restore): (Vec<_>, Vec<_>) = assignments.unzip();
    (!save.is_empty()).then(|| [save, restore].map(|list| format!("SET {}", list.join(", "))))
}
