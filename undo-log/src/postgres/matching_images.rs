//! Has the server evaluate a statement's condition on row images, in the client's session.
//!
//! The images are binary parameters in a union with the table itself, which gives each value its column's collation.

use super::{
    fragment::{Filled, Fragment, Values},
    functions::may_run_twice,
    layout::{quote, target},
    lexer::{outline, tokens},
};
use crate::{
    condition::{Conditions, Restriction, Syntax},
    outline::Outline,
    table::{ColumnKind, Table},
    token::Cursor,
};
use std::sync::Arc;

/// The column that numbers the images.
const NUMBER: &str = "\"atone image\"";
/// The number of a row that is returned whenever the condition was evaluated.
pub const EVALUATED: &str = "-2";

struct Postgres;

impl Syntax for Postgres {
    fn quote(&self, name: &str) -> String {
        super::quote(name)
    }

    fn may_run_twice(&self, expression: Cursor<'_>) -> bool {
        may_run_twice(expression)
    }

    fn may_evaluate(&self, _: &str, _: &Table, _: &[usize], _: bool) -> bool {
        true
    }
}

/// The conditions of a statement.
pub fn conditions_of(outline: Arc<Outline<'static>>) -> Option<Conditions> {
    Conditions::new(outline, Box::new(Postgres))
}

/// Like [`conditions_of`], for a text.
pub fn conditions(sql: &str, standard: bool) -> Option<Conditions> {
    conditions_of(Arc::new(outline(sql.to_owned(), standard).ok()?))
}

/// The query for the indexes of those of `count` images that a restriction chooses. The values of the
/// restriction's columns follow its other parameters, image after image.
///
/// With a limit the images compete with the table's rows, which show as -1. Under row security nothing is evaluated,
/// because the client must not see the images.
pub fn matching_images(
    table: &Table,
    restriction: &Restriction,
    count: usize,
    given: Values<'_>,
    standard: bool,
) -> Option<Filled> {
    let Restriction { filter, first, columns, .. } = restriction;
    let clauses =
        format!("WHERE {} {}", filter.as_deref().unwrap_or("true"), first.as_deref().unwrap_or_default());
    let mut params = Vec::new();
    let clauses =
        Fragment::of(&clauses, &tokens(clauses.as_bytes(), standard).ok()?)?.fill(given, &mut params)?;
    let mut next = params.len()..;
    let mut image = |at: usize| {
        let values = columns.iter().map(|column| {
            let ColumnKind::Postgres(kind) = &table.columns[*column].kind else { return None };
            // Without a length, `bit` would keep one bit.
            let kind = if kind == "pg_catalog.bit" { "pg_catalog.varbit" } else { kind };
            Some(format!(", ${}::{kind}", next.next()? + 1))
        });
        Some(format!("({at}{})", values.collect::<Option<String>>()?))
    };
    let images = (0..count).map(&mut image).collect::<Option<Vec<_>>>()?.join(", ");
    let names =
        String::from_iter(columns.iter().map(|column| format!(", {}", quote(&table.columns[*column].name))));
    let own = if first.is_some() { &clauses } else { "WHERE false" };
    let name = format!("{}.{}", quote(&table.schema), quote(&table.name));
    if name.contains("$atone$") {
        return None;
    }
    let is_open = format!("NOT pg_catalog.row_security_active($atone${name}$atone$::pg_catalog.text)");
    let sql = format!(
        "(SELECT {NUMBER} FROM ((SELECT -1 AS {NUMBER}{names} FROM {} {own}) UNION ALL \
         (SELECT * FROM (VALUES {images}) v WHERE {is_open} OFFSET 0)) t {clauses}) UNION ALL SELECT {EVALUATED} WHERE {is_open}",
        target(table)
    );
    Some(Filled { sql, params })
}
