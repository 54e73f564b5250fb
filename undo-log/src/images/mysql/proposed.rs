//! Has the server compute the unique keys of the rows that a write is about to store.
//!
//! The statement's text gives a key only if it has a plain value for each of the key's columns. It does not give an index on
//! `lower(email)` or on a generated column, a key such as `CURRENT_DATE`, or a key of which an UPDATE assigns one part.
//!
//! The proxy wants those keys in advance, to wait for their global locks before the write takes its row locks. That wait only
//! avoids errors, so keys may be left out: the write's rows are checked for global locks after it has run.
//!
//! The query has two layers. The inner one (`values_query`) evaluates the client's expressions. The outer one (`wrapping`) gives
//! the values their columns' types, computes the generated columns, and selects the result as a row image with its collation
//! weights. A string's *weight* is the bytes by which its collation compares it, so equal strings get the same lock key.
//!
//! A `RestrictedQuery` is client SQL that was checked and rewritten so that the service account may run it. A `Derived` that is
//! `Locked::WithRow` is a unique index on generated columns or expressions. A *marker* holds the place of one of the statement's
//! values, so that one query serves all runs of the statement.
//!
//! `Write` is the analysed statement. An UPDATE has its columns in `assigned`, their new `values`, and its WHERE, ORDER BY and
//! LIMIT in `tail`. An INSERT has its column list and its rows or query in `rows`. Without a list, the table's `insert_order`
//! applies. `splice` copies a part of the statement, here with markers for its values.

use super::derived;
use super::{
    constant::is_conversion,
    fragments::numbered_markers,
    key::canonical,
    query::image_of,
    query_parts::{name_of, splice},
    restricted::RestrictedQuery,
};
use crate::images::Compared;
use atone_sql::{
    mysql::{
        analyze::{Value, ValueKind, Verb, Write},
        sql::{SqlMode, identifier},
    },
    table::{Canonical, ColumnDefault, Datum, Key, Locked, Row, Table},
};
use std::collections::BTreeSet;

/// The most rows of an INSERT whose keys are computed.
const MAX_ROWS: usize = 200;

/// The query for those keys.
#[derive(Debug)]
pub struct ProposedKeys {
    /// The table with only the columns from which its unique keys follow.
    table: Table,
    /// The values of those columns. This part has the client's text, and reads the table only for an UPDATE or `INSERT … SELECT`.
    pub rows: RestrictedQuery,
    outer: OuterLayer,
}

/// The text of the query's outer layer, around [`ProposedKeys::rows`].
#[derive(Debug)]
struct OuterLayer {
    before: String,
    after: String,
}

impl ProposedKeys {
    /// Builds the query for a write. `whole` is its table, with all stored columns. `generated` are its generated columns in
    /// their order, each with its expression. `None` if the statement's text gives all keys that it may change. It is also `None`
    /// for a write with a join or WITH, and if `RestrictedQuery` does not allow the expressions.
    pub fn of(
        sql: &str,
        mode: SqlMode,
        write: &Write,
        whole: &Table,
        generated: &[(String, String)],
    ) -> Option<Self> {
        // Decide whether the server is needed. An *input* is a column from which a derived unique index is computed.
        let derived =
            Vec::from_iter(whole.derived.iter().filter(|index| index.locked == Locked::WithRow).cloned());
        let is_input = |name: &str| derived.iter().any(|index| index.from.contains(&name.to_lowercase()));
        let is_needed = match write.verb {
            Verb::Insert => !derived.is_empty() || computes_key(sql, mode, write, whole),
            Verb::Update => {
                write.assigned.iter().any(|name| is_input(name))
                    || whole.uniques.iter().any(|key| is_incomplete(whole, key, write))
            }
            Verb::Delete => false,
        };
        if !is_needed || write.join.is_some() || write.with.is_some() {
            return None;
        }

        // Reduce the table to the columns from which its unique keys follow, and build the query for those.
        let in_keys = std::iter::once(&whole.key)
            .chain(&whole.uniques)
            .flat_map(|key| &key.parts)
            .map(|part| part.column);
        let inputs = (0..whole.columns.len()).filter(|at| is_input(&whole.columns[*at].name));
        let used = Vec::from_iter(BTreeSet::from_iter(in_keys.chain(inputs)));
        let generated = Vec::from_iter(generated.iter().filter(|(name, _)| is_input(name)));
        let table = Table { derived, referenced: Vec::new(), parents: Vec::new(), ..whole.project(&used) };
        let rows = RestrictedQuery::of(&values_query(sql, mode, write, &table)?, mode, table.builtins)?;
        let outer = wrapping(&table, &generated);
        Some(Self { table, rows, outer })
    }

    /// The whole query, given the text of [`Self::rows`] with the statement's values in place of its markers.
    pub fn query(&self, rows: &str) -> String {
        format!("{}{rows}{}", self.outer.before, self.outer.after)
    }

    /// The keys in one row of its result. A key is left out if one of its values is NULL, such as a number that is yet to be generated.
    pub fn keys(&self, mut values: Vec<Option<Datum>>) -> Vec<Canonical> {
        let table = &self.table;

        // The row's columns are followed by the collation weights of its strings, which the keys consume in order.
        if values.len() < table.columns.len() {
            return Vec::new();
        }
        let weights = values.split_off(table.columns.len());
        let mut weights = weights.iter();
        let row = Row(values);
        let mut keys = Vec::new();
        for key in table.keys() {
            // The key of a table without one has no parts.
            if !key.parts.is_empty() {
                keys.extend(canonical(table, key, &row, &mut weights, Compared::WithinTable));
            }
        }
        keys.extend(table.derived.iter().filter_map(|index| derived::canonical(index, &mut weights)));
        keys
    }
}

/// Whether an INSERT gives a unique key an expression that only the server can evaluate. A key with an AUTO_INCREMENT column is
/// ignored, since its generated number is new. So is a mere conversion of a constant (`is_conversion`), which `super::constant`
/// evaluates.
fn computes_key(sql: &str, mode: SqlMode, write: &Write, table: &Table) -> bool {
    let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
    let keys = table.unique_keys();
    let given = keys.filter(|key| key.parts.iter().all(|part| table.auto_increment != Some(part.column)));
    let columns = Vec::from_iter(given.flat_map(|key| &key.parts).map(|part| part.column));
    write.rows.iter(sql.as_bytes(), mode).take(MAX_ROWS).any(|row| {
        let mut values = columns.iter().filter_map(|column| value_for(table, *column, names, &row));
        values.any(|value| {
            value.kind == ValueKind::Expression && !is_conversion(&sql[value.span.clone()], mode)
        })
    })
}

/// Whether an UPDATE changes a key without giving a plain value for each of its columns.
fn is_incomplete(table: &Table, key: &Key, write: &Write) -> bool {
    let values = Vec::from_iter(
        key.parts.iter().map(|part| value_for(table, part.column, &write.assigned, &write.values)),
    );
    let changes_key = values.iter().any(Option::is_some);
    let has_unknown_part =
        values.iter().any(|value| value.is_none_or(|value| value.kind == ValueKind::Expression));
    changes_key && has_unknown_part
}

/// The value that a column gets, where `names` has the column of each of the `values`. If it is assigned twice, the last counts.
fn value_for<'v>(table: &Table, column: usize, names: &[String], values: &'v [Value]) -> Option<&'v Value> {
    values.get(names.iter().rposition(|name| table.column(name) == Some(column))?)
}

/// The query for the values of the table's columns, which it names `c0`, `c1` and so on. It has numbered markers.
fn values_query(sql: &str, mode: SqlMode, write: &Write, table: &Table) -> Option<String> {
    let markers = numbered_markers(write.params.len());
    let text_of = |span| splice(sql, span, write, &markers);

    // A default that is an expression is not evaluated. Its column gets NULL, which gives no key.
    let default = |column: usize| match table.defaults.get(column) {
        Some(Some(ColumnDefault::Literal(default))) => default.clone(),
        Some(Some(ColumnDefault::Expression(_)) | None) | None => "NULL".to_owned(),
    };
    let given = |column: usize, value: &Value| {
        if value.kind == ValueKind::Default { default(column) } else { text_of(value.span.clone()) }
    };
    let select_list = |value_of: &dyn Fn(usize) -> String| {
        Vec::from_iter((0..table.columns.len()).map(|at| format!("{} AS c{at}", value_of(at)))).join(", ")
    };

    // An UPDATE selects the assigned values, and the other columns, from the rows that it matches.
    if write.verb == Verb::Update {
        let values = select_list(&|column| match value_for(table, column, &write.assigned, &write.values) {
            Some(value) => given(column, value),
            None => identifier(&table.columns[column].name),
        });
        let tail = write.tail.clone().map(text_of).unwrap_or_default();
        return Some(format!("SELECT {values} FROM {} {tail}", text_of(write.target.clone())));
    }

    // An INSERT selects its given values, and the defaults of the other columns. The AUTO_INCREMENT number is not known yet.
    let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
    let place_of = |column: usize| {
        if table.auto_increment == Some(column) {
            return None;
        }
        names.iter().position(|name| table.column(name) == Some(column))
    };
    if let Some(source) = write.rows.query.clone() {
        // The query's columns may have any names. An empty first operand of a union names them `s0`, `s1` and so on.
        let aliases = Vec::from_iter((0..names.len()).map(|at| format!("NULL AS s{at}"))).join(", ");
        let values =
            select_list(&|column| place_of(column).map_or_else(|| default(column), |at| format!("s{at}")));
        return Some(format!(
            "SELECT {values} FROM ((SELECT {aliases} LIMIT 0) UNION ALL ({})) s",
            text_of(source)
        ));
    }
    let mut selects = Vec::new();
    for row in write.rows.iter(sql.as_bytes(), mode).take(MAX_ROWS) {
        let value_of = |column| match place_of(column).and_then(|at| row.get(at)) {
            Some(value) => given(column, value),
            None => default(column),
        };
        selects.push(format!("SELECT {}", select_list(&value_of)));
    }
    if selects.is_empty() { None } else { Some(selects.join(" UNION ALL ")) }
}

/// The text before and after the values. It gives each value its column's name, type and collation, computes the generated columns,
/// and selects the image.
fn wrapping(table: &Table, generated: &[&(String, String)]) -> OuterLayer {
    let stored = Vec::from_iter(table.columns.iter().map(|column| identifier(&column.name)));
    // `IF(FALSE, t.column, value)` always yields the value, but with the column's type and collation. `t` has no rows.
    let mut typed = Vec::from_iter(
        stored.iter().enumerate().map(|(at, name)| format!("IF(FALSE, t.{name}, v.c{at}) AS {name}")),
    );

    // For each generated column, pass on a NULL of its type as `atone type N`. The loop below uses it to type the expression.
    let mut all_columns = stored;
    for (at, (name, _)) in generated.iter().enumerate() {
        typed.push(format!("t.{} AS `atone type {at}`", identifier(name)));
        all_columns.push(identifier(name));
    }
    let mut before = format!("SELECT {} FROM (", typed.join(", "));
    let mut after = format!(
        ") v LEFT JOIN (SELECT {} FROM {} LIMIT 0) t ON FALSE",
        all_columns.join(", "),
        name_of(table)
    );

    // A generated column may use those before it.
    for (at, (name, expression)) in generated.iter().enumerate() {
        before = format!(
            "SELECT x.*, IF(FALSE, `atone type {at}`, {expression}) AS {} FROM ({before}",
            identifier(name)
        );
        after += ") x";
    }
    let image = image_of(table, &|column| identifier(&table.columns[column].name)).join(", ");
    OuterLayer { before: format!("SELECT {image} FROM ({before}"), after: after + ") x" }
}
