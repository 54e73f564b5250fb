//! Splits a multi-statement query at its semicolons.

use super::lexer::stream;
use crate::token::{Dialect, Token, TokenList};
use crate::unsupported::Unsupported;
use std::ops::Range;

/// The byte range of each statement of a query. `standard` is `standard_conforming_strings`.
pub fn split(sql: &[u8], standard: bool) -> Result<Vec<Range<usize>>, Unsupported> {
    let mut splitter = Splitter::new(sql);
    for token in stream(sql, standard) {
        splitter.push(token.map_err(|error| Unsupported::new(error.to_string()))?);
    }
    Ok(splitter.finish())
}

/// Finds the statements of a query among the tokens of a lexer pass that also serves another purpose.
///
/// Semicolons in an SQL-standard function body (`BEGIN ATOMIC … END`) do not split. Nor do those in parentheses, which separate
/// the actions of a CREATE RULE. A CASE in such a body is counted because it also closes with END.
pub struct Splitter<'a> {
    sql: &'a [u8],
    statements: Vec<Range<usize>>,
    /// The first four tokens of the current statement, which is enough for `CREATE OR REPLACE FUNCTION`.
    head: Vec<Token>,
    /// The last token of the current statement.
    last: Option<Token>,
    /// The depth of parentheses.
    depth: i32,
    /// The depth of BEGIN ATOMIC, and of CASE within it.
    bodies: i32,
}

impl<'a> Splitter<'a> {
    /// A splitter for this text.
    pub fn new(sql: &'a [u8]) -> Self {
        Self { sql, statements: Vec::new(), head: Vec::new(), last: None, depth: 0, bodies: 0 }
    }

    /// Takes the next token.
    pub fn push(&mut self, token: Token) {
        let sql = self.sql;
        let says = |word: &str| token.is_word(sql, word);
        let opens_body = says("ATOMIC") && self.last.is_some_and(|last| last.is_word(sql, "BEGIN"));
        match token.text(sql) {
            b"(" => self.depth += 1,
            b")" => self.depth -= 1,
            _ if opens_body && defines(sql, &self.head) || self.bodies > 0 && says("CASE") => {
                self.bodies += 1
            }
            _ if self.bodies > 0 && says("END") => self.bodies -= 1,
            b";" if self.depth <= 0 && self.bodies == 0 => return self.end_statement(),
            _ => {}
        }
        if self.head.len() < 4 {
            self.head.push(token);
        }
        self.last = Some(token);
    }

    /// Where each statement lies in the text.
    pub fn finish(mut self) -> Vec<Range<usize>> {
        self.end_statement();
        self.statements
    }

    fn end_statement(&mut self) {
        if let Some((first, last)) = self.head.first().zip(self.last.take()) {
            self.statements.push(first.start..last.end);
        }
        self.head.clear();
    }
}

/// Whether a statement begins with CREATE [OR REPLACE] FUNCTION or PROCEDURE.
fn defines(sql: &[u8], head: &[Token]) -> bool {
    let list = TokenList::new(sql, head.to_vec(), Dialect::Postgres);
    list.cursor().is(0, "CREATE") && list.cursor().skip(1).after("OR REPLACE").is(0, "FUNCTION PROCEDURE")
}
