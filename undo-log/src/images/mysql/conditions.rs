//! A statement's conditions with numbered markers, and the values that one run has for their operands.
//!
//! A *marker* is the `?` that stands for a value in a statement's template. Numbering them (`?0`, `?1`, …) lets a part of the
//! statement be cut out and still say which values it needs. An *operand* is what a condition compares a column with.
//!
//! An `Outline` is a statement's structure: its tokens, and which of them form its tables, conditions and assignments.
//! `Conditions` is the analysis of an outline that says which rows of each table the statement uses.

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

/// The most digits with which an integer is sure to stay exact when the server compares it as a double.
const EXACT_DIGITS: usize = 15;

/// A copy of the outline with a numbered marker for each `?`, so that `a = ? AND b = ?` becomes `a = ?0 AND b = ?1`. `None` if
/// its text is not UTF-8.
pub fn with_numbered_markers(outline: &Outline<'_>) -> Option<Outline<'static>> {
    let all = outline.cursor();
    let mut text = Vec::with_capacity(all.sql().len());
    let mut tokens = all.tokens().to_vec();
    let mut numbers = 0..;
    let mut copied = 0;

    // Copy the text with a number behind each `?`, and move each token to its place in the copy.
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

    // The outline refers to tokens by their index, and the number of tokens is the same. So `respelled` keeps the structure, and
    // only replaces the text and the tokens.
    Some(outline.respelled(TokenList::new(String::from_utf8(text).ok()?, tokens, Dialect::MySql)))
}

/// The conditions of a statement, with numbered markers. `None` if its text is not UTF-8, or if it may use a table in a way that
/// is not understood, as in a version comment.
pub fn conditions_of(outline: &Outline<'_>) -> Option<Conditions> {
    Conditions::new(Arc::new(with_numbered_markers(outline)?))
}

/// Like [`conditions_of`], for a text. It is also `None` if the text has no outline.
pub fn conditions(sql: &str, mode: SqlMode) -> Option<Conditions> {
    conditions_of(&outline(sql, mode).ok()?)
}

/// Converts the operands that a column is compared with to the form that its row images have, so that the proxy can compare them
/// itself. `literals` are the values for the markers.
///
/// `None` if only the server can tell what an operand equals. It must be a constant whose value in the column's type is certain,
/// such as `7` or `'7'` for an integer column. Even then, a list that the server may compare inexactly gives `None`.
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

        // The proxy can evaluate a few calls. `table.builtins` tells whether the server has `UUID_TO_BIN` built in, since that
        // name could otherwise be a stored function.
        values.push(match kind.is_mysql_text() {
            true => text_of_constant(&sql, table.builtins)?,
            false => image_of_constant(table, column, &sql)?,
        });
    }
    // If a list for a number column has anything but integer literals, such as a string, the server may compare all items as
    // doubles. A long number could then equal its neighbours. The image of a number is its text, so `len()` is at least its
    // number of digits.
    let may_round = *kind == ColumnKind::Number && operands.len() > 1 && has_other_than_integers;
    (!may_round || values.iter().all(|value| value.len() <= EXACT_DIGITS)).then_some(values)
}

/// Splits a list, such as that of an IN, at the commas outside parentheses and strings. `1, f(2, 3)` gives `1` and `f(2, 3)`.
/// `None` if the list cannot be lexed. It is lexed in the default `sql_mode`, so the caller must pass only a list that lexes
/// alike in every mode.
pub fn list_items(list: &str) -> Option<Vec<String>> {
    let tokens = stream(list.as_bytes(), SqlMode::default()).collect::<Result<_, _>>().ok()?;
    let whole = TokenList::new(list, tokens, Dialect::MySql);
    Some(whole.cursor().items().into_iter().map(|item| item.text().to_owned()).collect())
}
