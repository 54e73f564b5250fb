//! Finds the rows of a write whose keys are not literals: an UPDATE of key columns, or an INSERT that computes its keys or mixes
//! given and generated ones. The rows are read right after the statement. Any mismatch rolls the local transaction back, which
//! `WriteError::Aborted` stands for. `WriteError::Refused` is for a write that has had no effect.
//!
//! Computed keys are verified, not trusted. No other row may have them before the statement. Afterwards, exactly as many rows
//! must have them as the statement has written. This holds under any `sql_mode` or conversion.
//!
//! Generated keys of a mixed `INSERT` are the numbers from the first generated one that were not given explicitly. If another
//! session's row falls among them, the statement fails. With MariaDB's `RETURNING`, the reply lacks the first generated number,
//! so `SELECT LAST_INSERT_ID()` is sent together with the INSERT.
//!
//! A row *moves* if an UPDATE changes its key, as in `SET id = id + 100`. The query for the before images then also evaluates the
//! new values, which gives one `Computed` for each row. `KeyChange` builds the new keys from those. A `Key` is the key of an
//! inserted row as literals, with `None` for a part that the server generates. `Ran` is the server's reply to the write.
//!
//! | write | before it | after it |
//! |---|---|---|
//! | an UPDATE that moves rows | `plan_move` | `read_moved` |
//! | an INSERT | `resolved_keys`, `keys_are_taken` | `with_generated_keys`, `read_inserted` |

use super::{
    images,
    job::Ran,
    write_error::{WriteError, aborted, refused},
};
use crate::{
    error,
    link::{Diagnostics, NO_ROWS, QueryResult, ServerConnection},
    plan::{Key, RunPlan, auto_increment},
};
use atone_proxy_branch::ClientError;
use atone_sql::table::{Captured, Table};
use atone_undo_log::images::mysql::MySqlColumn;
use atone_undo_log::images::{
    mysql as mysql_images,
    mysql::{Computed, KeyChange},
};
use std::{collections::BTreeSet, io};

/// A planned UPDATE of key columns.
pub(crate) struct Moving {
    /// Which columns the UPDATE assigns, and how old and new rows are paired.
    change: KeyChange,
    /// The distinct new keys, each as SQL literals.
    wanted: Vec<Vec<String>>,
    /// Other rows already have some of these keys, so the UPDATE should fail as a duplicate. If it succeeds, the keys were
    /// computed wrongly.
    occupied: bool,
}

/// Computes the new keys of an UPDATE before it runs. `captured` has the rows' before images, and `computed` the new values of
/// each. `None` if every row keeps its key.
pub(crate) async fn plan_move(
    server: &mut ServerConnection,
    table: &Table,
    plan: &RunPlan,
    captured: &[Captured],
    computed: &[Computed],
) -> Result<Option<Moving>, WriteError> {
    let Some(change) = &plan.key_change else { return Ok(None) };
    let mut rows = captured.iter().zip(computed);
    if rows.clone().all(|(row, computed)| change.keeps(table, &row.row, computed)) {
        return Ok(None);
    }
    let wanted: Option<Vec<_>> = rows.try_fold(Vec::new(), |mut all, (row, computed)| {
        all.push(change.wanted(table, &row.row, computed)?);
        Some(all)
    });
    let Some(wanted) = wanted.map(distinct) else {
        let why = "the statement assigns its key a NULL or a value that is not of the column's type";
        return Err(refused(&plan.entry.name, why));
    };
    let mut occupied = false;

    // With `plain`, each assigned value is a literal or parameter that finds a row only if the column stores exactly that value.
    // Any other value might find a wrong row. So note whether other rows have one of the new keys already.
    if !change.plain {
        let there = images::read_keys(server, table, &wanted).await;
        let ours: BTreeSet<&[u8]> = captured.iter().map(|c| c.key.bytes.as_slice()).collect();
        occupied = there?.iter().any(|row| !ours.contains(row.key.bytes.as_slice()));
    }
    // Old and new rows are paired by the columns that keep their values. A trigger may change further columns, so those are
    // counted as assigned too.
    let mut change = change.clone();
    let set_by_triggers = plan
        .entry
        .as_mysql()
        .triggers
        .iter()
        .flat_map(|trigger| &trigger.effects)
        .flat_map(|effects| &effects.new_columns);
    change.assigned.extend(set_by_triggers.filter_map(|name| table.column(name)));
    Ok(Some(Moving { change, wanted, occupied }))
}

/// Whether rows already exist at the keys that an INSERT computes by expressions. The INSERT should then fail as a duplicate. If
/// it succeeds, the keys were computed wrongly.
pub(crate) async fn keys_are_taken(
    server: &mut ServerConnection,
    table: &Table,
    plan: &RunPlan,
    keys: &[Key],
) -> Result<bool, WriteError> {
    if plan.key_expressions.is_empty() {
        return Ok(false);
    }

    // A key with a part that is yet to be generated cannot be looked up.
    let known: Vec<Vec<String>> = keys.iter().filter_map(|key| key.iter().cloned().collect()).collect();
    let there = images::read_keys(server, table, &distinct(known)).await;
    Ok(!there?.is_empty())
}

/// After the UPDATE, reads the rows at their new keys and pairs them with their before images. Any mismatch aborts the local
/// transaction.
pub(crate) async fn read_moved(
    server: &mut ServerConnection,
    table: &Table,
    moving: Moving,
    captured: Vec<Captured>,
    computed: &[Computed],
) -> Result<Vec<(Captured, Captured)>, WriteError> {
    let name = table.full_name();
    let expected = captured.len();
    let found = read_at_keys(server, table, &moving.wanted).await?;

    // Rows at keys that were occupied prove nothing, so the error then reports that none was found.
    let unverified_error =
        error::moved_rows_not_found(&name, expected, if moving.occupied { 0 } else { found.len() });
    if moving.occupied || found.len() != expected {
        return Err(WriteError::Aborted(unverified_error));
    }
    let pairs = moving.change.pair(table, captured, computed, found);
    pairs.ok_or(WriteError::Aborted(unverified_error))
}

/// Reads the distinct rows at these keys, after the statement that wrote them.
async fn read_at_keys(
    server: &mut ServerConnection,
    table: &Table,
    keys: &[Vec<String>],
) -> Result<Vec<Captured>, WriteError> {
    let found =
        images::read_keys(server, table, keys).await.map_err(|error| abort_after_write(error.into()))?;
    let mut seen = BTreeSet::new();
    Ok(found.into_iter().filter(|row| seen.insert(row.key.bytes.clone())).collect())
}

/// Reads the rows of an INSERT with computed keys at once, before a later statement can hide a wrong computation. `occupied` says
/// that rows had some of these keys before the INSERT, which fails the check.
pub(crate) async fn read_inserted(
    server: &mut ServerConnection,
    table: &Table,
    keys: &[Vec<String>],
    occupied: bool,
) -> Result<Vec<Captured>, WriteError> {
    let found = read_at_keys(server, table, keys).await?;
    if occupied || found.len() != keys.len() {
        let found = if occupied { 0 } else { found.len() };
        let failure = ClientError::inserted_rows_not_found(&table.full_name(), keys.len(), found);
        return Err(WriteError::Aborted(failure));
    }
    Ok(found)
}

/// Completes the keys of an INSERT with the numbers that it has generated.
pub(crate) async fn with_generated_keys(
    server: &mut ServerConnection,
    table: &Table,
    keys: Vec<Key>,
    ran: &Ran,
) -> Result<Vec<Vec<String>>, WriteError> {
    let first = ran.ok.last_insert_id;
    let count = auto_increment::generated(&keys);
    let unverified_error = || WriteError::Aborted(error::ambiguous_generated_keys(&table.full_name()));

    // If all rows get numbers, these start at `last_insert_id` and are `auto_increment_increment` apart, which is the `step`.
    if !auto_increment::mixes(&keys) {
        let step = match ran.step {
            None if count > 1 => return Err(aborted("its generated keys are not known")),
            step => step.unwrap_or_default(),
        };
        let number = |at: u64| first.saturating_add(step.saturating_mul(at)).to_string();
        return auto_increment::numbered(keys, (0..).map(number)).ok_or_else(unverified_error);
    }

    // Only some rows get numbers, as in `VALUES (NULL), (50), (NULL)`, and a given number may make the counter jump. The
    // generated ones ascend from the first. They are identified if the table has exactly `count` keys from there on that were not
    // given. The key has only this column, because `auto_increment::resolve` refuses a mixed INSERT with a longer one. A `first`
    // of 0 means that the server has reported no generated number.
    let column = table.auto_increment.ok_or_else(unverified_error)?;
    let given: Vec<String> = keys.iter().flatten().flatten().cloned().collect();
    let query = mysql_images::generated_keys(table, column, first, &given, count);
    let numbers: Option<Vec<String>> = match server.query_one(&query).await? {
        QueryResult::Rows(rows) if rows.len() == count && first > 0 => {
            rows.into_iter().map(|row| table.columns[column].kind.literal(row.first()?.as_deref()?)).collect()
        }
        QueryResult::Rows(_) | QueryResult::Ok(..) | QueryResult::Error(_) | QueryResult::TooMany => None,
    };
    let keys = auto_increment::numbered(keys, numbers.ok_or_else(unverified_error)?.into_iter());
    keys.ok_or_else(unverified_error)
}

/// Saves a statement's diagnostics before the proxy's next query clears them.
pub(crate) async fn save_diagnostics(server: &mut ServerConnection, ran: &Ran) -> io::Result<Diagnostics> {
    // This is the statement's ROW_COUNT(), which is -1 after a result set such as that of RETURNING.
    let rows = if ran.returned.is_some() { NO_ROWS } else { ran.ok.affected.cast_signed() };
    Diagnostics::keep(server, rows, ran.ok.warnings > 0).await
}

fn distinct(keys: Vec<Vec<String>>) -> Vec<Vec<String>> {
    keys.into_iter().collect::<BTreeSet<_>>().into_iter().collect()
}

/// The keys of an INSERT's rows. `reply` has the results of the queries that have evaluated its key expressions ahead of it, one
/// row for each query.
pub(crate) fn resolved_keys(
    plan: &RunPlan,
    table: &Table,
    reply: Vec<QueryResult>,
) -> Result<Vec<Key>, WriteError> {
    let refuse = |why: &str| refused(&plan.entry.name, why);
    let mut values = Vec::new();
    for result in reply {
        match result {
            QueryResult::Rows(rows) => values.extend(rows.into_iter().next().unwrap_or_default()),
            QueryResult::Error(error) => {
                let why = format!(
                    "the INSERT computes its key with an expression that cannot be evaluated in \
                         advance ({}); give a plain value",
                    error.message()
                );
                return Err(refuse(&why));
            }
            QueryResult::Ok(..) | QueryResult::TooMany => {
                return Err(refuse("its key's value is too large"));
            }
        }
    }
    auto_increment::resolve(plan, table, &values).map_err(|why| refuse(&why))
}

/// Turns an error that follows the write into one that aborts the transaction. The write's rows would otherwise stay uncaptured.
pub(crate) fn abort_after_write(error: WriteError) -> WriteError {
    match error {
        WriteError::Server(error) => aborted(&error.message()),
        WriteError::Refused(failure) => WriteError::Aborted(failure),
        other => other,
    }
}
