//! Describes what an XA branch writes, and fails a read that may miss a prepared branch of its own global transaction.
//!
//! An XA branch stays prepared until the decision, so another connection does not see its writes, even in the same global
//! transaction. A later read there would silently return the old rows. So each branch describes the rows that it has written, and
//! a read fails unless its conditions exclude them.
//!
//! `WrittenRows` is that description. For each table it has either all rows, or the values that a write's condition gives to some
//! columns. For example, after `UPDATE t SET n = 1 WHERE id = 5`, a read of `t` with `WHERE id = 6` passes. One with
//! `WHERE id = 5` or without a condition fails.

use crate::{
    link::{End, Link, Stop},
    plan::{Plan, Role, Scope, Values},
    reach::reach_by,
    settings::Settings,
    statement::{Statement, WriteInput},
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, Constant, WrittenRows};
use atone_proxy_database::Reach;
use atone_sql::mysql::analyze::{TableName, Value, ValueKind};
use atone_undo_log::images::mysql::KeyValue;
use std::sync::Arc;

/// Adds to `written` the rows that a statement of an XA branch may change, if the proxy runs it without capturing row images.
/// `reach` are the tables that it may change, including those behind its triggers and routines.
pub(crate) async fn describe_write(
    link: &mut Link,
    statement: &Statement,
    settings: &Arc<Settings>,
    reach: &Reach,
    written: &mut WrittenRows,
) {
    let input = WriteInput::new(link, statement, settings.clone());
    let plan = &*input.sql.plan;
    if plan.is_read() && plan.calls_only_built_ins() {
        return;
    }

    // A write to one table that runs no stored code is described by its condition. Any other counts for all rows of each table
    // that it may reach. `constant` gives the values that this run has in the condition.
    if let (Some(target), Ok(write), Ok(values)) = (plan.sole_target(), plan.write(), &input.values)
        && plan.calls_only_built_ins()
        && let Ok(entry) = link.frontend.planner(settings, Scope::Global).entry(target).await
        && entry.writes_only_itself()
    {
        let conditions = plan.conditions();
        return written.add_write(&entry.name, conditions, &write.assigned, &|operand| {
            constant(values, settings, operand)
        });
    }
    match reach {
        Reach::Tables(tables) => tables.written.iter().for_each(|table| written.add_table(table)),
        Reach::Everything => written.add_anything(),
    }
}

/// Whether a statement may read rows without waiting for their locks. That holds for a read of a table, a read that calls a
/// stored function, and a CALL. A write needs no such check, because it meets the prepared branch's row locks. Where an UPDATE
/// would skip the locked rows instead, `super::prepared_rows` makes it fail.
fn may_read(plan: &Plan) -> bool {
    let may_call_stored_function = || plan.may_call() && !plan.calls_only_built_ins();
    let reads_rows = plan.role() == Role::Read && (plan.may_read_table() || may_call_stored_function());
    reads_rows || plan.starts_with(&["CALL"])
}

/// Fails a read that may concern rows which a prepared branch of its own global transaction has written.
pub(crate) async fn check_read(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), Stop> {
    // SHOW, DESCRIBE and EXPLAIN return no rows of the tables that they name. In an `aborted` transaction, the statement gets
    // that transaction's error anyway.
    if !may_read(statement.plan())
        || statement.plan().starts_with(&["SHOW", "DESC", "DESCRIBE", "EXPLAIN"])
        || link.state.aborted().is_some()
    {
        return Ok(());
    }

    // `written` describes the rows of all prepared branches of this global transaction. `None` means that none can be missed.
    let Some(written) = tx.binding.prepared_writes().await? else { return Ok(()) };
    let settings = link.settings().await?;

    // Find the tables that the read may use, also through views and routines. They are in `reached.written`, despite that name.
    // If they are not known, the read fails.
    let Reach::Tables(reached) = reach_by(link, &settings, statement).await else {
        return Err(ClientError::missed_own_write(None).into());
    };
    let Some(table) = reached.written.iter().find(|table| written.has_table(table)) else { return Ok(()) };
    match concerns_other_rows(link, statement, &settings, &written).await? {
        true => Ok(()),
        false => Err(ClientError::missed_own_write(Some(table)).into()),
    }
}

/// Whether a read names only base tables, and its conditions exclude their written rows.
async fn concerns_other_rows(
    link: &mut Link,
    statement: &Statement,
    settings: &Arc<Settings>,
    written: &WrittenRows,
) -> Result<bool, End> {
    // The values are not used under settings that the proxy cannot handle (`unreadable`), such as `sql_mode = ORACLE`.
    let sql = link.frontend.plans.in_utf8(&statement.sql, settings);
    let plan = &*sql.plan;
    let params = link.params_of(&statement.command).filter(|_| settings.unreadable.is_none());

    // `0..0`: none of the values is treated as a count of LIMIT.
    let values = params.map(|params| Values::of(&sql, params, 0..0, settings));

    // Nothing can be proved unless the read's values, all its tables and its conditions are known.
    let Some(Ok(values)) = &values else { return Ok(false) };
    if plan.tables_read().is_none() {
        return Ok(false);
    }
    let Some(conditions) = plan.conditions() else { return Ok(false) };

    // Each `place` is one use of a table in the read, with the values that its condition gives to columns. Its path ends with the
    // table's name, which a schema may precede.
    for place in conditions.uses() {
        let mut path = place.path();
        let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
        // A table that cannot be looked up counts as one with written rows, so the read fails.
        let Ok(entry) = link.frontend.planner(settings, Scope::Global).entry(&name).await else {
            return Ok(false);
        };

        // Without a usable definition, the conditions cannot be compared. A view may then show any written row.
        let may_match = match &entry.table {
            Ok(table) => {
                written.may_match(table, place.constants(), &|operand| constant(values, settings, operand))
            }
            Err(_) => entry.is_view() || written.has_table(&entry.name),
        };
        if may_match {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The value of an operand of a condition, which is a number or a marker such as `?3`. A marker has the index of one of the
/// statement's `values`. The default `Constant` stands for an unknown value.
fn constant(values: &Values, settings: &Settings, operand: &str) -> Constant {
    let Some(index) = operand.strip_prefix('?').and_then(|index| index.parse().ok()) else {
        return Constant::of_integer(operand.parse().ok());
    };

    // A parameter needs neither the statement's text nor a span in it, so both are empty.
    match values.key_value("", &Value { kind: ValueKind::Param(index), span: 0..0 }, &settings.charset) {
        Some(KeyValue::Number(digits)) => Constant::of_integer(digits.parse().ok()),
        Some(KeyValue::String { text: Some(text), .. }) => Constant::of_text(text.as_bytes()),
        Some(KeyValue::String { text: None, .. }) | None => Constant::default(),
    }
}
