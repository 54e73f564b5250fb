//! Splits a text into statements, and removes what is wrapped around a query or write.
//!
//! Such wrappers are opening parentheses, a WITH clause, and MariaDB's `SET STATEMENT … FOR`.
//!
//! A `Cursor` is a run of tokens, which its methods index from 0. `span` gives its place among the tokens of the whole text.
//! `inside(at)` is what the parenthesis at `at` encloses, and `next(at)` is the index after that whole group. A list of words, as
//! in `is(at, "A B")`, means any one of them.

use crate::token::{Cursor, Dialect, Kind, Span, Token};

/// The first keywords of a query.
pub(super) const QUERIES: &str = "SELECT TABLE VALUES";
/// The first keywords of a write.
pub(super) const WRITES: &str = "INSERT REPLACE UPDATE DELETE MERGE";

/// The variables that MariaDB's drivers set for one statement: its timeout, and its limit of rows. Any other variable, such as
/// `sql_mode` or `foreign_key_checks`, could make the statement mean something else than the proxy's queries about it.
const STATEMENT_VARIABLES: [&str; 2] = ["max_statement_time", "sql_select_limit"];

/// One statement of a text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// Its tokens, without a `SET STATEMENT … FOR` that [`statement_options`] accepts.
    pub span: Span,
    /// The index of its first keyword after opening parentheses and a WITH clause. `None` if it has none, or if that clause
    /// cannot be read.
    pub verb: Option<usize>,
    /// What that keyword begins.
    pub kind: StatementKind,
}

/// What a statement is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatementKind {
    /// A query, which on PostgreSQL may have writes in its WITH clause.
    Query,
    /// INSERT, REPLACE, UPDATE, DELETE or MERGE.
    Write,
    /// Any other statement.
    Command,
}

pub(super) fn statements(all: Cursor<'_>) -> Vec<Statement> {
    let all = all.without_semicolons();
    if all.is_empty() {
        return Vec::new();
    }
    all.statements().into_iter().map(statement).collect()
}

/// Finds the verb of one statement, behind its parentheses and its WITH clause.
fn statement(mut tokens: Cursor<'_>) -> Statement {
    if tokens.dialect() == Dialect::MySql {
        tokens = tokens.skip(statement_options(tokens.sql(), tokens.tokens().iter().copied()).unwrap_or(0));
    }
    // `rest` becomes `None` if a WITH clause cannot be read. The statement then counts as a query without a verb.
    let mut rest = Some(tokens);
    while let Some(wrapped) = rest.filter(|rest| rest.is_punct(0, b'(') || rest.is(0, "WITH")) {
        rest = if wrapped.is(0, "WITH") {
            with_clause(wrapped).map(|clause| clause.rest)
        } else {
            Some(wrapped.skip(1))
        };
    }
    let kind = match rest {
        Some(rest) if rest.is(0, WRITES) => StatementKind::Write,
        Some(rest) if !rest.is(0, QUERIES) => StatementKind::Command,
        Some(_) | None => StatementKind::Query,
    };
    let verb = rest.filter(|rest| rest.kind(0) == Some(Kind::Word)).map(|rest| rest.span().start);
    Statement { span: tokens.span(), verb, kind }
}

/// Counts the tokens of MariaDB's prefix `SET STATEMENT max_statement_time = 5, sql_select_limit = 10 FOR` before a query, a
/// write or a CALL. `None` if the tokens begin in another way, set another variable, or give a value that is not a number.
///
/// It takes at most one token more than that from `tokens`.
pub fn statement_options(sql: &[u8], tokens: impl Iterator<Item = Token>) -> Option<usize> {
    // A server may skip the tokens of a version comment (`/*! … */`), so the options must have none.
    let mut tokens = tokens.take_while(|token| !token.conditional);
    if !tokens.next()?.is_word(sql, "SET") || !tokens.next()?.is_word(sql, "STATEMENT") {
        return None;
    }
    let mut count = 2;
    loop {
        let variable = tokens.next()?;
        let is_accepted = STATEMENT_VARIABLES.iter().any(|name| variable.is_word(sql, name))
            && tokens.next()?.is_punct(sql, b'=')
            && tokens.next()?.text(sql).iter().all(|byte| byte.is_ascii_digit() || *byte == b'.');
        if !is_accepted {
            return None;
        }
        // The variable, `=`, the number, and the comma or FOR.
        count += 4;
        match tokens.next()? {
            comma if comma.is_punct(sql, b',') => {}
            word if word.is_word(sql, "FOR") => break,
            _ => return None,
        }
    }
    let first = tokens.next()?;
    let mut verbs = [QUERIES, WRITES, "WITH CALL"].into_iter().flat_map(|verbs| verbs.split(' '));
    (first.is_punct(sql, b'(') || verbs.any(|verb| first.is_word(sql, verb))).then_some(count)
}

/// A WITH clause.
pub(super) struct WithClause<'a> {
    /// Each common table expression: the index of its name in the whole text, and its statement.
    pub tables: Vec<(usize, Cursor<'a>)>,
    /// The tokens after the clause.
    pub rest: Cursor<'a>,
}

/// Reads `WITH [RECURSIVE] name [(columns)] AS [[NOT] MATERIALIZED] (statement) [SEARCH …] [CYCLE …], …`.
pub(super) fn with_clause(tokens: Cursor<'_>) -> Option<WithClause<'_>> {
    // If `name [(columns)] AS` begins at this index, this returns the index after the AS.
    let after_head = |name: usize| {
        let after = if tokens.is_punct(name + 1, b'(') { tokens.next(name + 1) } else { name + 1 };
        (tokens.is_name(name) && tokens.is(after, "AS")).then_some(after + 1)
    };
    let mut tables = Vec::new();
    // A common table expression may itself be named `recursive`.
    let is_recursive = tokens.is(1, "RECURSIVE") && after_head(1).is_none();
    let mut name = if is_recursive { 2 } else { 1 };
    loop {
        let mut at = after_head(name)?;
        while tokens.is(at, "NOT MATERIALIZED") {
            at += 1;
        }
        tables.push((tokens.span().start + name, tokens.inside(at)?));
        at = tokens.next(at);
        if tokens.is(at, "SEARCH CYCLE") {
            // Skip these clauses, up to the next common table expression or the main statement.
            let ends = |at: &usize| {
                tokens.is_punct(*at, b',') && after_head(at + 1).is_some()
                    || tokens.is_punct(*at, b'(')
                    || tokens.is(*at, QUERIES)
                    || tokens.is(*at, WRITES)
            };
            at = (at..tokens.len()).find(ends)?;
        }
        if !tokens.is_punct(at, b',') {
            return Some(WithClause { tables, rest: tokens.skip(at) });
        }
        name = at + 1;
    }
}

/// Whether every supported server runs the version comment that this token is in. `previous` is the offset at which the token
/// before it ends.
///
/// The comment's opening, such as `/*!40001`, is in the gap between the two. A later token of the same comment has only
/// whitespace there, and passes.
pub(super) fn runs_everywhere(sql: &[u8], previous: usize, token: &Token) -> bool {
    // MariaDB skips the comments for MySQL 5.7 and later, and MySQL skips those that begin with `/*M!`.
    const FIRST_SKIPPED: u32 = 50_700;
    let gap = sql[previous..token.start].trim_ascii_end();
    let digits = gap.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let (opening, version) = gap.split_at(gap.len() - digits);
    let is_old = || {
        digits == 5
            && String::from_utf8_lossy(version).parse().is_ok_and(|number: u32| number < FIRST_SKIPPED)
    };
    gap.is_empty() || opening.ends_with(b"/*!") && (digits == 0 || is_old())
}
