//! The queries that ask the server whether a trigger would change a stored row, if an undo wrote that row again.
//!
//! The table gets the alias `NEW`. The trigger's expressions then read its columns with their own types and collations.
//!
//! For example, a BEFORE trigger has `SET NEW.code = UPPER(NEW.code)`. An undo cannot restore a row that holds `'abc'`, since the
//! trigger would store `'ABC'`. A `NewAssignment` is one such `SET NEW.column = value`, with the condition under which it runs.

use super::column::MySqlColumn;
use super::column::cast_type;
use super::rows_condition;
use atone_sql::{
    mysql::{
        analyze::trigger::NewAssignment,
        sql::{SqlMode, identifier, stream},
    },
    table::{ColumnKind, Row, Table},
};

const ROWS_PER_QUERY: usize = 1_000;

/// The condition under which an assignment changes the value of its column, which has this index.
pub fn changes_column(table: &Table, column: usize, assignment: &NewAssignment) -> String {
    let NewAssignment { value, condition, .. } = assignment;
    let kind = &table.columns[column].kind;
    let stored = format!("NEW.{}", identifier(&table.columns[column].name));
    // Convert the value as storing it would, and compare it with the stored one. A CAST does that for DECIMAL, BINARY(n), dates
    // and times. An integer column rounds. A float or a BIT (`Ordinal`) is compared as a number. Anything else is compared as
    // bytes, so that a collation cannot hide a change of case. `computed` gives the bytes that the column would hold, for example
    // after a conversion to its character set, and `expression_of` those that it holds. Kinds such as JSON have no `computed`.
    let is_same = match (kind, cast_type(table.storage(column))) {
        (_, Some(cast)) => format!("CAST(({value}) AS {cast}) <=> {stored}"),
        (ColumnKind::Number, None) => format!("ROUND({value}) <=> {stored}"),
        (ColumnKind::Float | ColumnKind::Ordinal, None) => format!("({value}) <=> {stored}"),
        (_, None) => match kind.computed(value) {
            Some(image) => format!("{image} <=> {}", kind.expression_of(stored)),
            None => format!("CAST(({value}) AS BINARY) <=> CAST({stored} AS BINARY)"),
        },
    };
    format!("{condition} AND ({is_same}) IS FALSE")
}

/// Queries that return a row if one of these rows meets a trigger's condition. They lock nothing. `None` if a key is damaged.
pub fn any_row_meets(table: &Table, rows: &[&Row], condition: &str, mode: SqlMode) -> Option<Vec<String>> {
    // An alias is case-sensitive, and a trigger's NEW is not.
    let mut aliased = condition.to_owned();
    for token in stream(condition.as_bytes(), mode) {
        let span = token.ok()?.span();
        if condition[span.clone()].trim_matches(['`', '"']).eq_ignore_ascii_case("NEW")
            && condition[span.end..].trim_start().starts_with('.')
        {
            aliased[span].make_ascii_uppercase();
        }
    }
    let name = format!("{}.{}", identifier(&table.schema), identifier(&table.name));
    let query = |rows: &[&Row]| {
        let keys = rows_condition(table, "", rows.iter().copied())?;
        Some(format!("SELECT 1 FROM {name} AS NEW WHERE ({keys}) AND ({aliased}) LIMIT 1"))
    };
    rows.chunks(ROWS_PER_QUERY).map(query).collect()
}
