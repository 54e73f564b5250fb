//! Completes the keys of inserted rows with computed values and AUTO_INCREMENT numbers.
//!
//! Each key part of an INSERT is a `KeyGiven`: a literal, a number that the server generates, or an expression that a query has
//! computed before the INSERT. `resolve` fills in the computed ones. `numbered` fills in the generated ones, once the INSERT has
//! run.

use super::{
    keys::{KeyGiven, is_zero},
    method::RunPlan,
};
use atone_sql::table::{Datum, Table};
use atone_undo_log::images::mysql::MySqlColumn;

/// The key of a row to insert. `None` stands for the part that the server generates.
pub(crate) type Key = Vec<Option<String>>;

/// Returns the distance between generated keys. It is read for each INSERT, because Galera changes it in every session when a
/// node joins or leaves. The CAST keeps the session's character set from changing the digits, and the LIMIT overrides its
/// `sql_select_limit`.
pub(crate) const STEP_QUERY: &str = "SELECT CAST(@@auto_increment_increment AS BINARY) LIMIT 1";

/// Returns the key of each row, with the computed values filled in. `results` has the value of each of the plan's key
/// expressions. `Err` is a reason for the client.
pub(crate) fn resolve(plan: &RunPlan, table: &Table, results: &[Option<Datum>]) -> Result<Vec<Key>, String> {
    let part = |given: &KeyGiven| match given {
        KeyGiven::Literal(literal) => Ok(Some(literal.clone())),
        KeyGiven::Generated => Ok(None),
        KeyGiven::Computed(at) => {
            let Some(expression) = plan.key_expressions.get(*at) else {
                return Err("the result of a key query is missing".to_owned());
            };
            let column = &table.columns[expression.column];

            // In an AUTO_INCREMENT column (`auto`), NULL asks for a generated number. So does 0, unless `NO_AUTO_VALUE_ON_ZERO`
            // is set (`zero_is_zero`).
            match results.get(*at).and_then(Option::as_deref) {
                None if expression.auto => Ok(None),
                None => Err(format!("the INSERT gives no value for its key column {}", column.name)),
                Some(value)
                    if expression.auto && !plan.zero_is_zero && is_zero(&String::from_utf8_lossy(value)) =>
                {
                    Ok(None)
                }
                Some(value) => column.kind.literal(value).map(Some).ok_or_else(|| {
                    format!(
                        "the INSERT computes a value for its key column {} that does not match the \
                             column's type",
                        column.name
                    )
                }),
            }
        }
    };
    let rows: Result<Vec<Key>, String> =
        plan.inserted.iter().map(|row| row.iter().map(part).collect()).collect();
    let rows = rows?;

    // In `VALUES (NULL), (50), (NULL)`, the given number may make the server's counter jump. So the generated numbers cannot be
    // computed from the first one, and must be looked up after the INSERT. The proxy does that only for a key of one column.
    if mixes(&rows) && table.key.parts.len() > 1 {
        return Err("the INSERT mixes given and generated values of the auto-increment part of its key; give all or none"
            .into());
    }
    Ok(rows)
}

/// Whether only some of the rows have generated keys.
pub(crate) fn mixes(rows: &[Key]) -> bool {
    let numbered = generated(rows);
    numbered != 0 && numbered != rows.len()
}

/// The number of rows with generated keys.
pub(crate) fn generated(rows: &[Key]) -> usize {
    rows.iter().filter(|r| r.iter().any(Option::is_none)).count()
}

/// Fills in the generated numbers, in the order in which the server assigns them. `None` if there are too few `numbers`.
pub(crate) fn numbered(
    rows: Vec<Key>,
    mut numbers: impl Iterator<Item = String>,
) -> Option<Vec<Vec<String>>> {
    rows.into_iter()
        .map(|row| row.into_iter().map(|part| part.or_else(|| numbers.next())).collect())
        .collect()
}
