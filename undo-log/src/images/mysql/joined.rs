//! Queries for a multi-table UPDATE or DELETE.
//!
//! The proxy first locks the rows of the join and reads the keys of each *target*, which is a table that the statement may write.
//! It can then restrict the statement to those rows, so that it changes no row without a before image.
//!
//! `Write` is the analysed statement, and a `Source` is one of its tables. `splice` copies a part of the statement with the
//! literals in `params` in place of its parameters. `write.tail` is its WHERE, ORDER BY and LIMIT. `write.target` is not one
//! target, but the whole list of tables with their joins. A source's `reference` is the name or alias that qualifies its columns.
//!
//! A copied part may end in a `--` or `#` comment. So a newline comes before the SQL that is added behind it.

use super::column::MySqlColumn;
use super::{
    Literal,
    query::with_clause,
    query_parts::{ALL_ROWS, splice},
    whole_row::rows_condition,
};
use atone_sql::{
    mysql::{
        analyze::{Source, Write},
        sql::identifier,
    },
    table::{Captured, Table},
};

/// The columns that identify a row: those of its key, or all.
pub fn identifying(table: &Table) -> Vec<usize> {
    match table.is_keyless() {
        true => (0..table.columns.len()).collect(),
        false => table.key.parts.iter().map(|part| part.column).collect(),
    }
}

/// The query that locks the rows of the join, and reads the [`identifying`] columns of each target. `by_table` says that the
/// server has `FOR UPDATE OF`, which MariaDB lacks. The other tables then get only the shared locks that the statement takes
/// itself.
pub fn keys_of_join(
    sql: &str,
    write: &Write,
    params: &[Literal],
    targets: &[(&Source, &Table)],
    by_table: bool,
) -> String {
    // `expression_of` wraps a column so that the server returns its exact bytes.
    let mut list = Vec::new();
    for (source, table) in targets {
        for column in identifying(table).into_iter().map(|at| &table.columns[at]) {
            let name = format!("{}.{}", &sql[source.reference.clone()], identifier(&column.name));
            list.push(column.kind.expression_of(name));
        }
    }

    let lock = if by_table { lock_by_table(sql, write, targets) } else { "FOR UPDATE".to_owned() };
    let part = |part| splice(sql, part, write, params);
    let with = with_clause(sql, write, params);
    let tail = write.tail.clone().map(part).unwrap_or_default();

    // `ALL_ROWS` is a LIMIT that overrides the session's `sql_select_limit`.
    let limit = if write.limit.is_none() { ALL_ROWS } else { "" };
    format!("{with}SELECT {} FROM {} {tail}\n{limit} {lock}", list.join(", "), part(write.target.clone()))
}

/// The clause that locks the targets exclusively, and the other tables in shared mode. It names each table, because a clause
/// without OF would also cover a JSON_TABLE, which MySQL refuses.
fn lock_by_table(sql: &str, write: &Write, targets: &[(&Source, &Table)]) -> String {
    let mut written = Vec::new();
    let mut read = Vec::new();
    for source in write.join.iter().flat_map(|join| &join.sources) {
        let name = &sql[source.reference.clone()];
        if targets.iter().any(|(target, _)| *target == source) {
            written.push(name);
        } else {
            read.push(name);
        }
    }
    let mut clause = format!("FOR UPDATE OF {}", written.join(", "));
    if !read.is_empty() {
        clause += &format!(" FOR SHARE OF {}", read.join(", "));
    }
    clause
}

/// The statement, restricted to these rows of its targets, which must have keys. `None` if a key value is damaged. Each of the
/// `targets` comes with the rows that `keys_of_join` has found.
pub fn join_on_rows(
    sql: &str,
    write: &Write,
    params: &[Literal],
    targets: &[(&Source, &Table, &[Captured])],
) -> Option<String> {
    let part = |part| splice(sql, part, write, params);
    // Keep the statement's own condition, and add one for each target. Its own ends at `end`, the offset of ORDER BY or LIMIT if
    // it has either.
    let tail = write.tail.clone().unwrap_or(sql.len()..sql.len());
    let end = write.order.as_ref().map(|order| order.start).or(write.limit).unwrap_or(tail.end);
    let mut conditions = Vec::new();
    let has_where = end > tail.start;
    if has_where {
        conditions.push(part(tail.start + "WHERE".len()..end));
    }
    for (source, table, rows) in targets {
        let qualifier = format!("{}.", &sql[source.reference.clone()]);
        let listed = rows_condition(table, &qualifier, rows.iter().map(|row| &row.row))?;
        // An outer join may have found no row in this target. Its key is then NULL, and that row of the join must still match.
        // The test is `<=> NULL`, because IS NULL would also match a zero date and, with `sql_auto_is_null`, the last inserted
        // row.
        let key = identifier(&table.columns[table.key.parts.first()?.column].name);
        conditions.push(format!("{listed} OR {qualifier}{key} <=> NULL"));
    }
    Some(format!(
        "{}\nWHERE ({}\n) {}",
        part(0..tail.start),
        conditions.join("\n) AND ("),
        part(end..tail.end)
    ))
}
