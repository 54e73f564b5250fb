//! The rows of an INSERT, and the values that statements assign.
//!
//! A `Range` or an offset counts bytes of the statement's text. A VALUES list of over `LISTED` rows is *abridged*: the token list
//! then lacks some of its rows (`crate::token`), so they are lexed again when needed.

use crate::{
    mysql::sql::{SqlMode, stream},
    outline::{Insert, InsertedRows, Outline},
    token::{Cursor, Dialect, Kind, LISTED, Token, TokenList},
    unsupported::Unsupported,
};
use std::{borrow::Cow, ops::Range};

/// The rows of an INSERT.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rows {
    /// The column list, when written.
    pub columns: Option<Vec<String>>,
    /// The number of rows.
    pub count: usize,
    /// The rows, or only the first if there are over `LISTED`. Keeping all of so many would take several times the memory of the
    /// statement's text.
    pub(super) kept: Vec<Row>,
    /// The text of all rows, if they follow VALUES.
    pub span: Option<Range<usize>>,
    /// The offset of the parenthesis that ends the column list.
    pub columns_end: Option<usize>,
    /// INSERT … SELECT: the query that gives the rows. `count` is then 0.
    pub query: Option<Range<usize>>,
    /// MySQL's alias for the new row.
    pub(super) alias: Option<String>,
}

impl Rows {
    /// Reads the rows of `insert`, which is a part of the parsed statement `outline`. `params` are the offsets of the statement's
    /// parameters.
    pub(super) fn of(
        outline: &Outline<'_>,
        insert: &Insert,
        params: &[usize],
        mode: SqlMode,
    ) -> Result<Self, Unsupported> {
        let mut rows =
            Self { alias: insert.alias.and_then(|at| outline.cursor().name(at)), ..Self::default() };
        if insert.columns.is_some() || matches!(insert.rows, InsertedRows::Assigned(_)) {
            let malformed = || Unsupported::new("an INSERT with a malformed column list");
            rows.columns = Some(outline.inserted_columns(insert).ok_or_else(malformed)?);
            rows.columns_end = insert.columns.as_ref().map(|list| outline.bytes(list).end - 1);
        }
        match &insert.rows {
            InsertedRows::Values(list) => {
                let list = outline.part(list);
                rows.kept =
                    list.items().into_iter().map(|row| row_of(row, params)).collect::<Result<_, _>>()?;
                rows.count = rows.kept.len();
                rows.span = Some(list.bytes());
                if rows.count > LISTED {
                    // The token list may lack rows, so count them in the statement's text.
                    rows.kept.truncate(1);
                    rows.count = tokens_of_rows(list.sql(), mode, list.bytes()).count();
                }
            }
            InsertedRows::Assigned(list) => {
                rows.kept =
                    vec![list.iter().map(|one| Value::of(outline.part(&one.value), params)).collect()];
                rows.count = 1;
            }
            InsertedRows::Query(query) if outline.part(query).is(0, "VALUES") => {
                return Err(Unsupported::new("an INSERT with ORDER BY, LIMIT or UNION after its VALUES"));
            }
            InsertedRows::Query(query) => rows.query = Some(outline.bytes(query)),
            InsertedRows::Defaults => return Err(Unsupported::new("an INSERT without VALUES or SELECT")),
        }
        Ok(rows)
    }

    /// The rows of the analyzed statement, in order. Those that were not kept are lexed again.
    pub fn iter<'a>(&'a self, sql: &'a [u8], mode: SqlMode) -> Box<dyn Iterator<Item = Cow<'a, Row>> + 'a> {
        let Some(span) = self.span.clone().filter(|_| self.kept.len() < self.count) else {
            return Box::new(self.kept.iter().map(Cow::Borrowed));
        };
        let mut params = Vec::new();
        Box::new(tokens_of_rows(sql, mode, span).map_while(move |tokens| {
            params.extend(tokens.iter().filter(|token| token.kind == Kind::Param).map(|token| token.start));
            row_of(TokenList::new(sql, tokens, Dialect::MySql).cursor(), &params).ok().map(Cow::Owned)
        }))
    }
}

/// Reads one row of a VALUES list, with its parentheses. `params` are the offsets of the parameters, at least up to that row.
fn row_of(row: Cursor<'_>, params: &[usize]) -> Result<Row, Unsupported> {
    // MySQL also accepts the form `INSERT … VALUES ROW(1, 2)`, which is not supported here.
    if row.is(0, "ROW") {
        return Err(Unsupported::new("INSERT … VALUES ROW(…)"));
    }
    let values = row.enclosed().map(|inner| if inner.is_empty() { Vec::new() } else { inner.items() });
    let values = values.filter(|values| !values.iter().any(|value| value.is_empty()));
    let values = values.ok_or_else(|| Unsupported::new("an INSERT with a malformed VALUES list"))?;
    if values.len() > LISTED {
        return Err(Unsupported::new(format!("an INSERT with over {LISTED} values in a row")));
    }
    Ok(values.into_iter().map(|value| Value::of(value, params)).collect())
}

/// The tokens of each row in this part of a statement, straight from the lexer.
fn tokens_of_rows(sql: &[u8], mode: SqlMode, span: Range<usize>) -> impl Iterator<Item = Vec<Token>> {
    let mut tokens = stream(&sql[..span.end], mode)
        .map_while(Result::ok)
        .skip_while(move |token| token.start < span.start);
    std::iter::from_fn(move || {
        let mut row = Vec::new();
        let mut depth = 0;
        for token in tokens.by_ref().skip_while(|token| token.is_punct(sql, b',')) {
            row.push(token);
            depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
            if depth == 0 {
                return Some(row);
            }
        }
        None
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

impl Value {
    /// `params` are the offsets of the statement's parameters.
    pub(super) fn of(tokens: Cursor<'_>, params: &[usize]) -> Self {
        let span = tokens.bytes();
        let kind = match (tokens.len(), tokens.kind(0)) {
            (1, Some(Kind::Number)) => ValueKind::Number,
            (1, Some(Kind::String)) => ValueKind::Text,
            (1, Some(Kind::Param)) => ValueKind::Param(params.partition_point(|offset| *offset < span.start)),
            (1, _) if tokens.is(0, "NULL") => ValueKind::Null,
            (1, _) if tokens.is(0, "DEFAULT") => ValueKind::Default,
            (2, _) if tokens.is_any_punct(0, b"+-") && tokens.kind(1) == Some(Kind::Number) => {
                ValueKind::Number
            }
            _ => ValueKind::Expression,
        };
        Self { span, kind }
    }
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
