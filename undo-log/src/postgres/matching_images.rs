//! Has the server evaluate a statement's condition on row images, in the client's session.
//!
//! The images are binary parameters in a union with the table itself, which gives each value its column's collation.

use super::{
    analyze::Tokens,
    layout::{quote, target},
    lexer::tokens,
    on_conflict::renumbered,
};
use crate::{
    condition::{Conditions, Restriction, Syntax},
    table::{ColumnKind, Table},
    token::Token,
};

/// The column that numbers the images.
const NUMBER: &str = "\"atone image\"";
/// The number of a row that is returned whenever the condition was evaluated.
pub const EVALUATED: &str = "-2";

struct Postgres {
    standard: bool,
}

impl Syntax for Postgres {
    fn name(&self, sql: &[u8], token: &Token) -> Option<String> {
        Tokens { sql, tokens: std::slice::from_ref(token) }.name(0)
    }

    fn is_column(&self, name: &str, column: &str) -> bool {
        name == column
    }

    fn may_evaluate(&self, expression: &str, _: &Table, _: &[usize], _: bool) -> bool {
        let sql = expression.as_bytes();
        tokens(sql, self.standard)
            .is_ok_and(|all| (0..all.len()).all(|at| Tokens { sql, tokens: &all }.may_run_twice(at)))
    }
}

/// The conditions of a statement.
pub fn conditions(sql: &str, standard: bool) -> Option<Conditions> {
    Conditions::new(sql.to_owned(), tokens(sql.as_bytes(), standard).ok()?, Box::new(Postgres { standard }))
}

/// The query for the indexes of those of `count` images that a restriction chooses, and the indexes of the statement's
/// parameters in it. The values of the restriction's columns follow those, image after image.
///
/// With a limit the images compete with the table's rows, which show as -1. Under row security nothing is evaluated,
/// because the client must not see the images.
pub fn matching_images(
    table: &Table,
    restriction: &Restriction,
    count: usize,
    standard: bool,
) -> Option<(String, Vec<usize>)> {
    let Restriction { filter, first, columns, .. } = restriction;
    let clauses =
        format!("WHERE {} {}", filter.as_deref().unwrap_or("true"), first.as_deref().unwrap_or_default());
    let mut params = Vec::new();
    let clauses = renumbered(&clauses, &tokens(clauses.as_bytes(), standard).ok()?, &mut params)?;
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
    Some((sql, params))
}
