//! Computes from row images what a table's indexes on expressions and virtual columns hold for them.
//!
//! The server stores such a value only in its index, and computes it again to find the entry. An undo that computed another value would
//! corrupt the index. So the writer's session and a session like the undo's run the same queries, and their results must be equal.
//!
//! The queries read no table. They select the images' values as literals, in a derived table with the columns' names. For an
//! index on a virtual column `day`, a query is roughly:
//!
//! ```text
//! SELECT BIT_XOR(digest of day and the row's number)
//! FROM (SELECT v.*, CAST(DATE(paid) AS date) AS day FROM (SELECT 0 AS `atone row`, … AS paid UNION ALL SELECT 1, …) v) v
//! ```

use crate::{
    Entry,
    catalog::expressions::{Role, ZonedExpression},
};
use atone_sql::{
    mysql::sql::identifier,
    table::{Column, ColumnKind, Row},
};
use atone_undo_log::images::mysql::MySqlColumn;
use std::collections::BTreeSet;

const ROWS_PER_QUERY: usize = 200;

/// Queries that each return one digest of the indexed values of some of these rows. `entry` is the catalog's description of their
/// table. `None` if an image does not match its table.
pub fn index_value_queries(entry: &Entry, rows: &[&Row]) -> Option<Vec<String>> {
    let table = entry.table.as_ref().ok()?;
    let mysql = entry.as_mysql();

    // `zoned` lists the table's expressions whose results may depend on the session, such as on its time zone. Those in an index
    // are compared, and virtual columns that subtract are only evaluated. `(NULL)` stands for an expression that no query can
    // evaluate, that of a multi-valued index. It is left out.
    let is_compared = |one: &&ZonedExpression| {
        matches!(one.role, Role::Indexed | Role::Virtual { subtracts: true, .. }) && one.sql != "(NULL)"
    };
    let indexed = Vec::from_iter(mysql.zoned.iter().filter(is_compared));
    if indexed.is_empty() {
        return Some(Vec::new());
    }

    // List the values to compare: an index's expression, or the name of an indexed virtual column.
    let is_column = |name: &str| mysql.generated.iter().any(|(column, _)| identifier(column) == name);
    let mut values = Vec::from_iter(indexed.iter().map(|one| match one.role {
        Role::Virtual { .. } => can_be_computed(&one.name),
        _ if is_column(&one.name) => one.name.clone(),
        _ => one.sql.clone(),
    }));

    // Define the generated columns that those read. A generated column may read earlier ones, so go backwards. Each is cast to
    // its column's type, because the index has the value as that type stores it. `needed` is all the SQL so far, which is
    // searched for a column's quoted name. `char` is only the fallback for the other types, whose values stay as they are.
    let mut needed = values.concat();
    let mut generated = Vec::new();
    for (name, expression) in mysql.generated.iter().rev() {
        if needed.contains(&identifier(name)) {
            needed += expression;
            let full_type = entry.column_limits(&name.to_lowercase())?.full_type();
            let cast_type = cast_type(full_type);
            let value = if cast_type == "char" {
                expression.clone()
            } else if is_unsigned_integer(full_type) {
                format!("CAST(CAST({expression} AS {cast_type}) AS UNSIGNED)")
            } else {
                format!("CAST({expression} AS {cast_type})")
            };
            generated.push(format!("{value} AS {}", identifier(name)));
        }
    }

    // The row's number keeps two equal digests from cancelling each other in the XOR.
    values.push("`atone row`".to_owned());

    // Write each row's `inputs`, the stored columns that the expressions read, as literals. Rows with the same inputs have the
    // same results, so the set keeps only one of them.
    let inputs = BTreeSet::from_iter(indexed.iter().flat_map(|one| &one.inputs));
    let mut selected = BTreeSet::new();
    for row in rows {
        let own = table.columns.iter().zip(&row.0).filter(|(column, _)| inputs.contains(&column.name));
        let typed = |(column, value): (&Column, &Option<_>)| {
            Some(format!(
                ", {} AS {}",
                typed_literal(entry, column, value.as_deref())?,
                identifier(&column.name)
            ))
        };
        selected.insert(own.map(typed).collect::<Option<String>>()?);
    }
    let selects = Vec::from_iter(
        selected.iter().enumerate().map(|(at, list)| format!("SELECT {at} AS `atone row`{list}")),
    );

    // Each generated column wraps the derived table once more, so that later ones can read it. The digests are combined by XOR.
    let query = |selects: &[String]| {
        let mut source = format!("({}) v", selects.join(" UNION ALL "));
        for column in generated.iter().rev() {
            source = format!("(SELECT v.*, {column} FROM {source}) v");
        }
        format!("SELECT CAST(BIT_XOR({}) AS BINARY) FROM {source} LIMIT 1", digest(&values))
    };
    Some(selects.chunks(ROWS_PER_QUERY).map(query).collect())
}

/// A value as SQL that has its column's type, and that a session reads as it reads the column.
fn typed_literal(entry: &Entry, column: &Column, value: Option<&[u8]>) -> Option<String> {
    let full_type = entry.column_limits(&column.name.to_lowercase())?.full_type();
    let Some(value) = value else { return Some("NULL".to_owned()) };
    let literal = column.kind.literal(value)?;
    let collated = || Some(format!("{literal} COLLATE {}", entry.as_mysql().collations.get(&column.name)?));
    Some(match &column.kind {
        ColumnKind::Temporal | ColumnKind::Timestamp => {
            format!("CAST({literal} AS {})", cast_type(full_type))
        }
        ColumnKind::Number | ColumnKind::Ordinal if is_unsigned_integer(full_type) => {
            format!("CAST({literal} AS UNSIGNED)")
        }
        ColumnKind::Text(_) => collated()?,
        ColumnKind::Char(_) => {
            // A session reads a CHAR with its padding only under this `sql_mode`.
            let length = full_type.split(['(', ')']).nth(1)?;
            format!(
                "IF(LOCATE('PAD_CHAR_TO_FULL_LENGTH', @@sql_mode), RPAD({0}, {length}, ' '), {0})",
                collated()?
            )
        }
        _ => literal,
    })
}

/// Whether arithmetic takes a column of this type for an unsigned integer.
fn is_unsigned_integer(full_type: &str) -> bool {
    (full_type.contains("int") && full_type.contains("unsigned"))
        || full_type.starts_with("year")
        || full_type.starts_with("bit")
}

/// The CAST type that converts a value as a column of this type does. It is `char` for any type that is not listed. Integers
/// become `decimal(65)`, which rounds a fraction and holds signed and unsigned values alike.
pub(super) fn cast_type(column_type: &str) -> String {
    let column_type = column_type.split(' ').next().unwrap_or_default();
    match column_type.split('(').next().unwrap_or_default() {
        "date" | "datetime" | "time" | "decimal" => column_type.to_owned(),
        "timestamp" => column_type.replace("timestamp", "datetime"),
        "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "year" | "bit" => "decimal(65)".to_owned(),
        "float" | "double" => column_type.split('(').take(1).collect(),
        "vector" => "binary".to_owned(),
        _ => "char".to_owned(),
    }
}

/// A condition that is true whatever the value is, but makes the server compute it. So the query fails if that fails.
pub(super) fn can_be_computed(value: &str) -> String {
    format!("IFNULL(OCTET_LENGTH({value}), 0) >= 0")
}

/// A 64-bit digest of these values, as SQL.
pub(super) fn digest(values: &[String]) -> String {
    let texts = Vec::from_iter(
        values.iter().map(|value| format!(", IFNULL(SHA2(CAST({value} AS BINARY), 256), '-')")),
    );
    format!("CAST(CONV(LEFT(SHA2(CONCAT(''{}), 256), 16), 16, 10) AS UNSIGNED)", texts.concat())
}
