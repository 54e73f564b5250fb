//! The rows of an INSERT, and the values that statements assign.

use super::insert::row_of;
use crate::{
    mysql::sql::{SqlMode, stream},
    token::Token,
};
use std::{borrow::Cow, ops::Range};

/// The rows of an INSERT.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rows {
    /// The column list, when written.
    pub columns: Option<Vec<String>>,
    /// The number of rows.
    pub count: usize,
    /// The rows, or only the first if there are very many. They would need several times the statement's memory.
    pub(super) kept: Vec<Row>,
    /// The text of all rows, if they follow VALUES.
    pub(crate) span: Option<Range<usize>>,
    /// The offset of the parenthesis that ends the column list.
    pub(crate) columns_end: Option<usize>,
    /// INSERT … SELECT: the query that gives the rows. `count` is then 0.
    pub query: Option<Range<usize>>,
    /// MySQL's alias for the new row.
    pub(super) alias: Option<String>,
}

impl Rows {
    /// The rows of the analyzed statement, in order. Those that were not kept are lexed again.
    pub fn iter<'a>(&'a self, sql: &'a [u8], mode: SqlMode) -> Box<dyn Iterator<Item = Cow<'a, Row>> + 'a> {
        let Some(span) = self.span.clone().filter(|_| self.kept.len() < self.count) else {
            return Box::new(self.kept.iter().map(Cow::Borrowed));
        };
        let (mut tokens, mut params, mut row) = (tokens_in(sql, mode, span), 0, Vec::new());
        Box::new(std::iter::from_fn(move || {
            row.clear();
            for (token, depth) in tokens.by_ref().skip_while(|(token, _)| token.is_punct(sql, b',')) {
                row.push(token);
                if depth == 0 {
                    break;
                }
            }
            row_of(sql, &row, &mut params).map(Cow::Owned)
        }))
    }
}

/// The number of rows in this part of a statement.
pub(super) fn count(sql: &[u8], mode: SqlMode, span: Range<usize>) -> usize {
    tokens_in(sql, mode, span).filter(|(token, depth)| *depth == 0 && token.is_punct(sql, b')')).count()
}

/// The tokens in this part of a statement, each with the parenthesis depth after it.
fn tokens_in(sql: &[u8], mode: SqlMode, span: Range<usize>) -> impl Iterator<Item = (Token, i32)> {
    let within = stream(&sql[..span.end], mode)
        .map_while(Result::ok)
        .skip_while(move |token| token.start < span.start);
    within.scan(0, |depth, token| {
        *depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
        Some((token, *depth))
    })
}

/// One row of VALUES.
pub type Row = Vec<Value>;

/// One value of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// Its text.
    pub span: Range<usize>,
    /// Its kind.
    pub kind: ValueKind,
}

/// The kind of a value's expression. Only simple ones can be used directly as a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueKind {
    /// A number, perhaps signed.
    Number,
    /// A string literal.
    Text,
    /// The n-th parameter, from 0.
    Param(usize),
    /// NULL.
    Null,
    /// DEFAULT.
    Default,
    /// Anything else.
    Expression,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::analyze::analyze_write;

    #[test]
    fn every_row_of_a_long_insert_is_found() {
        let value =
            |n: usize| if n % 9_000 == 8_999 { "?".to_owned() } else { format!("CONCAT('),(', {n})") };
        let rows: Vec<String> = (0..20_000).map(|n| format!("({n}, {})", value(n))).collect();
        let sql = format!("INSERT INTO t (a, b) VALUES {} RETURNING a", rows.join(", "));
        let write = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap();
        assert_eq!((write.rows.count, write.rows.kept.len(), write.params.len()), (20_000, 1, 2));
        let found: Vec<_> = write.rows.iter(sql.as_bytes(), SqlMode::default()).collect();
        assert_eq!(found.len(), 20_000);
        for (n, row) in found.iter().enumerate() {
            assert_eq!((&sql[row[0].span.clone()], &sql[row[1].span.clone()]), (&*n.to_string(), &*value(n)));
        }
        assert_eq!(found[17_999][1].kind, ValueKind::Param(1));
    }
}
