//! The query that gives a table's [committed rows](crate::images::committed). Images are parameters, so each keeps its type.
//!
//! ```sql
//! SELECT due FROM (
//!     SELECT due, id AS "atone 0" FROM bill UNION ALL (SELECT * FROM (VALUES ($1::int4, NULL::int4)) v OFFSET 0)
//! ) u WHERE (("atone 0") IN (VALUES ($2::int4))) IS NOT TRUE
//! ```
//!
//! Committed rows are the table's rows, with those of undecided transactions replaced by their before images. In the example,
//! `$2` is the key of an undecided row, and `$1` is its old `due`. The filter removes the table's own version of that row. The
//! image has NULL in place of its key, and so passes.
//!
//! Two details change no result, but let the planner pass a join's condition into the UNION, and so use the table's indexes. The
//! filter stands outside the UNION, and `OFFSET 0` keeps the images a subquery of their own. Without them, a join with this query
//! would scan the whole table.

use crate::images::committed::OldRow;
use atone_sql::{
    postgres::quote,
    table::{ColumnKind, Datum, Table},
};

/// The parameters that are added to those of a client's statement. Each is in binary format.
#[derive(Debug, Default)]
pub struct AddedParameters {
    /// How many parameters the client's statement has. The added ones are numbered after those.
    pub first: usize,
    /// The added values.
    pub values: Vec<Option<Datum>>,
}

/// The query for these `columns`, which are indexes into the table's. `rows` are the undecided rows, whose keys and images are
/// appended to `added`. `None` if a key column's type is not built in, because the session's `search_path` could then decide
/// which `=` compares it.
pub fn committed_rows(
    table: &Table,
    columns: &[usize],
    rows: &[OldRow],
    added: &mut AddedParameters,
) -> Option<String> {
    let type_of = |column: usize| {
        if let ColumnKind::Postgres(name) = &table.columns[column].kind { Some(name) } else { None }
    };
    let mut parameter = |column: usize, value: Option<&Datum>| {
        added.values.push(value.cloned());
        Some(format!("${}::{}", added.first + added.values.len(), type_of(column)?))
    };
    let key = Vec::from_iter(table.key.parts.iter().map(|part| part.column));
    if !key.iter().all(|column| type_of(*column).is_some_and(|name| name.starts_with("pg_catalog."))) {
        return None;
    }

    // Collect the key of each undecided row, and its before image. A row that was inserted has none. An image has NULL in the
    // added key columns, so that it passes the filter.
    let mut keys = Vec::new();
    let mut images = Vec::new();
    for row in rows {
        let parts = key.iter().zip(&row.key).map(|(column, value)| parameter(*column, Some(value)));
        keys.push(format!("({})", parts.collect::<Option<Vec<_>>>()?.join(", ")));
        if let Some(image) = &row.image {
            let values = columns.iter().map(|column| parameter(*column, image.0[*column].as_ref()));
            let no_key = key.iter().map(|column| Some(format!("NULL::{}", type_of(*column)?)));
            images.push(format!("({})", values.chain(no_key).collect::<Option<Vec<_>>>()?.join(", ")));
        }
    }

    // Put the query together. The key is selected once more under the names `atone 0`, `atone 1` and so on, for the filter.
    let name = |column: &usize| quote(&table.columns[*column].name);
    let key_names = Vec::from_iter((0..key.len()).map(|at| format!("\"atone {at}\"")));
    let renamed_key =
        key.iter().zip(&key_names).map(|(column, alias)| format!("{} AS {alias}", name(column)));
    let mut all = format!(
        "SELECT {} FROM {}.{}",
        Vec::from_iter(columns.iter().map(name).chain(renamed_key)).join(", "),
        quote(&table.schema),
        quote(&table.name)
    );
    if !images.is_empty() {
        all += &format!(" UNION ALL (SELECT * FROM (VALUES {}) v OFFSET 0)", images.join(", "));
    }
    Some(format!(
        "SELECT {} FROM ({all}) u WHERE (({}) IN (VALUES {})) IS NOT TRUE",
        Vec::from_iter(columns.iter().map(name)).join(", "),
        key_names.join(", "),
        keys.join(", ")
    ))
}
