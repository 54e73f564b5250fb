//! What an UPDATE will give to the keys of its rows, asked before it, and the proof behind it that it has.
//!
//! The one is a guess: servers convert what they store in many ways. The other is exact, and what is not proved is read.

use super::query::{condition, image_of, literals, splice};
use crate::{
    mysql::{
        analyze::{ValueKind, Write, assigns_itself, keeps_collation, refuse_uncomputable},
        sql::{SqlMode, hex, identifier},
    },
    table::{ColumnKind, Storage, Table},
};

/// Rows that one statement proves: it compares each with all of them.
const ROWS_PER_PROOF: usize = 50;

/// An image of each row as an UPDATE that leaves its key alone will have changed it, in expressions over the row before. None where they
/// might fail, do something, or tell something else than is stored.
pub fn foreseen(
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
        refuse_uncomputable(sql, mode, write, at).ok()?;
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
            // Other values are not surely stored as they are given.
            _ if storage != Storage::Plain || kind.computed(&value).is_none() => return None,
            // So it has the type and the collation of its column.
            _ => format!("IF(FALSE, {}, (\n{value}\n))", spelled[column]),
        };
    }
    Some(image_of(table, &|column| spelled[column].clone()))
}

/// The number that an ENUM keeps of a value: a label's, or itself. None where labels might be read otherwise in another
/// session, and for a SET.
fn number_of_label(value: &str, full_type: &str) -> Option<String> {
    let labels = full_type.strip_prefix("enum(")?.strip_suffix(')')?;
    let plain = labels.is_ascii() && !labels.contains('\\');
    plain.then(|| format!("COALESCE(NULLIF(FIELD(CONCAT((\n{value}\n)), {labels}), 0), (\n{value}\n))"))
}

/// Statements of which one fails (1690, a number out of range) unless these rows, given as images, are there as they are given. None when a key's value is
/// damaged.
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
        Some(format!("SELECT {} + ({count} <> ({found}))", i64::MAX))
    };
    rows.chunks(ROWS_PER_PROOF).map(statement).collect()
}
