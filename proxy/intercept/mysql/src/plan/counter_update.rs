//! Decides whether a write takes counter locks.
//!
//! A *counter* is a declared column that several global transactions may add to at once, as in `UPDATE stock SET n = n + 1`.

use super::{statement_plan::Plan, values::Values};
use atone_proxy_database::{Backend, Entry};
use atone_sql::{counter::sign_of, mysql::analyze::Verb};

/// Whether this run only adds to the table's counters. That depends on the signs of its values, so each run asks.
pub(crate) fn is_counter_update(backend: &Backend, entry: &Entry, plan: &Plan, values: &Values) -> bool {
    let sign = |at: usize| sign_of(values.literals().get(at)?.as_bytes());
    let assignments = || Some(plan.set_list()?.iter().map(|item| item.assignment(&sign)).collect());
    plan.write().is_ok_and(|write| write.verb == Verb::Update && write.join.is_none())
        && backend.counters().is_counter_update(entry, assignments)
}
