//! A statement's conditions with numbered markers, and the values that one run has for their operands.
//!
//! A *marker* is the `?` that stands for a value in a statement's template. Numbering them (`?0`, `?1`, …) lets a part of the
//! statement be cut out and still say which values it needs. An *operand* is what a condition compares a column with.

use super::{
    Fragments, Literal,
    constant::{image_of_constant, text_of_constant},
    fragments::marker_number,
};
use atone_sql::{
    condition::Conditions,
    mysql::sql::{SqlMode, outline, stream},
    outline::Outline,
    table::{ColumnKind, Datum, Table},
    token::{Dialect, Kind, TokenList},
};
use std::{borrow::Cow, sync::Arc};

/// The digits of an integer that stay exact when the server compares it as a double.
const EXACT_DIGITS: usize = 15;

/// The outline with a numbered marker for each `?`. `None` if its text is not UTF-8.
pub fn with_numbered_markers(outline: &Outline<'_>) -> Option<Outline<'static>> {
    let all = outline.cursor();
    let mut text = Vec::with_capacity(all.sql().len());
    let mut tokens = all.tokens().to_vec();
    let mut numbers = 0..;
    let mut copied = 0;
    for token in &mut tokens {
        let original = token.span();
        text.extend(&all.sql()[copied..original.start]);
        copied = original.end;
        token.start = text.len();
        text.extend(&all.sql()[original]);
        if token.kind == Kind::Param {
            text.extend(numbers.next()?.to_string().bytes());
        }
        token.end = text.len();
    }
    Some(outline.respelled(TokenList::new(String::from_utf8(text).ok()?, tokens, Dialect::MySql)))
}

/// The conditions of a statement, with numbered markers.
pub fn conditions_of(outline: &Outline<'_>) -> Option<Conditions> {
    Conditions::new(Arc::new(with_numbered_markers(outline)?))
}

/// Like [`conditions_of`], for a text.
pub fn conditions(sql: &str, mode: SqlMode) -> Option<Conditions> {
    conditions_of(&outline(sql, mode).ok()?)
}

/// Converts the operands that a column is compared with to the form that its row images have. `None` unless each is a constant of
/// the column's own kind. `literals` are the values for the markers.
pub fn operand_values(
    table: &Table,
    column: usize,
    operands: &[&str],
    literals: &[Literal],
) -> Option<Vec<Datum>> {
    let kind = &table.columns[column].kind;
    let mut values = Vec::with_capacity(operands.len());
    let mut has_other_than_integers = false;
    for operand in operands {
        // An operand is one marker, or an expression that may have markers in it, such as `UNHEX(?3)`.
        let sql = match marker_number(operand.as_bytes()) {
            Some(number) => Cow::Borrowed(literals.get(number)?.as_str()),
            None => Cow::Owned(Fragments::of((*operand).to_owned(), SqlMode::default()).fill(literals)),
        };
        has_other_than_integers |= sql.parse::<i128>().is_err();
        values.push(match kind.is_mysql_text() {
            true => text_of_constant(&sql, table.builtins)?,
            false => image_of_constant(table, column, &sql)?,
        });
    }
    // In a list with a string, the server may compare all numbers as doubles.
    let may_round = *kind == ColumnKind::Number && operands.len() > 1 && has_other_than_integers;
    (!may_round || values.iter().all(|value| value.len() <= EXACT_DIGITS)).then_some(values)
}

/// The text of each item of a comma-separated list. The list must lex alike in every `sql_mode`.
pub fn list_items(list: &str) -> Option<Vec<String>> {
    let tokens = stream(list.as_bytes(), SqlMode::default()).collect::<Result<_, _>>().ok()?;
    let whole = TokenList::new(list, tokens, Dialect::MySql);
    Some(whole.cursor().items().into_iter().map(|item| item.text().to_owned()).collect())
}
