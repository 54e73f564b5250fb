//! Predicts the key values that an UPDATE will write, and verifies them afterwards.
//!
//! The prediction is a guess, because servers convert stored values in many ways. The proof is exact, and
//! rows that fail it are read.

use super::query::{condition, image_of, literals, splice};
use crate::{
    mysql::{
        analyze::{ValueKind, Write, assigns_itself, check_update_key, keeps_collation},
        sql::{SqlMode, hex, identifier},
    },
    table::{ColumnKind, Storage, Table},
};

/// Rows per proof statement. Its cost is quadratic.
const ROWS_PER_PROOF: usize = 50;

/// Expressions over the old row that predict its after image, for an UPDATE that keeps the row key. None if
/// they might fail, have side effects or differ from what is stored.
pub fn predicted_keys(
    table: &Table,
    sql: &str,
    mode: SqlMode,
    write: &Write,
    params: &[String],
) -> Option<Vec<String>> {
    if table.derived.iter().any(|index| index.follows(&write.assigned)) {
        return None;
    }
    let mut spelled: Vec<String> = table.columns.iter().map(|column| identifier(&column.name)).collect();
    for (at, (name, value)) in write.assigned.iter().zip(&write.values).enumerate() {
        let Some(column) = table.column(name).filter(|_| !assigns_itself(sql, mode, write, at)) else {
            continue;
        };
        check_update_key(sql, mode, write, at).ok()?;
        let kind = &table.columns[column].kind;
        let text = matches!(kind, ColumnKind::Char(_) | ColumnKind::Text(_));
        if value.kind == ValueKind::Default || text && !keeps_collation(sql, mode, value, name) {
            return None;
        }
        let value = splice(sql, value.span.clone(), write, params);
        let storage = table.storage(column);
        spelled[column] = match (storage.cast(), kind) {
            (Some(target), _) => format!("CAST((\n{value}\n) AS {target})"),
            (None, ColumnKind::Labels(full_type)) => number_of_label(&value, full_type)?,
            // Other values may be converted when stored.
            _ if storage != Storage::Plain || kind.computed(&value).is_none() => return None,
            // This gives the value the column's type and collation.
            _ => format!("IF(FALSE, {}, (\n{value}\n))", spelled[column]),
        };
    }
    Some(image_of(table, &|column| spelled[column].clone()))
}

/// The number that an ENUM stores for a label or a number. None for a SET, or if another session might lex
/// the labels differently.
pub(super) fn number_of_label(value: &str, full_type: &str) -> Option<String> {
    let labels = full_type.strip_prefix("enum(")?.strip_suffix(')')?;
    let plain = labels.is_ascii() && !labels.contains('\\');
    plain.then(|| format!("COALESCE(NULLIF(FIELD(CONCAT((\n{value}\n)), {labels}), 0), (\n{value}\n))"))
}

/// Statements of which one fails with error 1690 (out of range) unless the rows match these images. None if a
/// key value is damaged.
pub fn proof(table: &Table, rows: &[Vec<Option<Vec<u8>>>]) -> Option<Vec<String>> {
    let expressions = image_of(table, &|column| identifier(&table.columns[column].name));
    let row = |row: &Vec<Option<Vec<u8>>>| {
        let key: Option<Vec<&[u8]>> =
            table.key.parts.iter().map(|part| row.get(part.column)?.as_deref()).collect();
        let found = condition(table, &[literals(table, &key?)?]);
        let same = expressions.iter().zip(row).map(|(expression, value)| match value {
            Some(value) => format!(" AND {expression} = {}", hex(value)),
            None => format!(" AND {expression} IS NULL"),
        });
        Some(format!("({found}{})", same.collect::<String>()))
    };
    let statement = |rows: &[Vec<Option<Vec<u8>>>]| {
        let count = rows.len();
        let (schema, name, index) =
            (identifier(&table.schema), identifier(&table.name), identifier(&table.key.name));
        let rows = rows.iter().map(row).collect::<Option<Vec<_>>>()?.join(" OR ");
        let found = format!("SELECT COUNT(*) FROM {schema}.{name} FORCE INDEX ({index}) WHERE {rows}");
        Some(format!("SELECT {} + ({count} <> ({found})) LIMIT 1", i64::MAX))
    };
    rows.chunks(ROWS_PER_PROOF).map(statement).collect()
}
