//! The grammar of INSERT and REPLACE, from the column list on.

use super::{
    reader::Reader,
    rows::{Row, Rows},
    write::{Conflict, Write},
};
use crate::{
    Unsupported,
    token::{LISTED, Token},
};

/// Reads one row of VALUES. `params` counts the parameters before it.
pub(super) fn row_of(sql: &[u8], tokens: &[Token], params: &mut usize) -> Option<Row> {
    Reader { sql, tokens, at: 0 }.row(params).ok()
}

impl Reader<'_> {
    pub(super) fn insert(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        if self.take("SET") {
            return self.insert_set(write);
        }
        if self.is_punct(b'(') && !self.is_query() {
            write.rows.columns = Some(self.column_list()?);
            write.rows.columns_end = Some(self.tokens[self.at - 1].start);
        }
        if self.is_query() {
            return self.insert_query(write);
        }
        if !(self.take("VALUES") || self.take("VALUE")) {
            return Err(Unsupported::new(format!(
                "an INSERT without VALUES or SELECT, at '{}'",
                self.rest()
            )));
        }
        let (mut params, first) = (self.params_before(), self.at);
        loop {
            write.rows.kept.push(self.row(&mut params)?);
            write.rows.count += 1;
            if write.rows.count > LISTED {
                write.rows.kept.truncate(1);
            }
            if !self.take_punct(b',') {
                break;
            }
        }
        write.rows.span = Some(self.since(first));
        self.end_of_insert(write)
    }

    pub(super) fn is_on_duplicate(&self) -> bool {
        (self.at..).zip(["ON", "DUPLICATE", "KEY", "UPDATE"]).all(|(at, word)| self.is_at(at, word))
    }

    fn insert_query(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        let first = self.at;
        while !(self.is_done() || self.is_on_duplicate() || self.is("RETURNING")) {
            if self.is("INTO") || self.is_punct(b')') {
                return Err(Unsupported::new(format!("a malformed INSERT … SELECT, at '{}'", self.rest())));
            }
            self.skip();
        }
        write.rows.query = Some(self.since(first));
        write.extended = true;
        self.end_of_insert(write)
    }

    /// `[AS alias [(columns)]] [ON DUPLICATE KEY UPDATE …] [RETURNING …]`
    fn end_of_insert(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        if self.take("AS") {
            write.rows.alias = self.name();
            write.extended = true;
            if self.is_punct(b'(') {
                self.skip();
            }
        }
        if self.is_on_duplicate() && write.conflict != Conflict::Replace {
            self.at += 4;
            (write.conflict, write.extended) = (Conflict::Update, true);
            self.assignments(write, &["RETURNING"])?;
        }
        write.returning = self.is("RETURNING");
        if !(self.is_done() || write.returning) {
            let rest = self.rest();
            return Err(Unsupported::new(format!(
                "an INSERT with an unknown clause after VALUES, at '{rest}'"
            )));
        }
        // A subquery there could lock rows and return them.
        if (self.at..self.tokens.len()).any(|at| self.is_at(at, "SELECT")) {
            return Err(Unsupported::new("INSERT … RETURNING of a subquery"));
        }
        Ok(())
    }

    /// INSERT … SET a = 1, b = 2 is one row.
    fn insert_set(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        let (mut columns, mut row, mut params) = (Vec::new(), Vec::new(), self.params_before());
        loop {
            columns.push(self.assignment_target()?.1);
            let from = self.at;
            self.skip_expression(&["ON", "AS", "RETURNING"]);
            row.push(self.value(from, &mut params)?);
            if !self.take_punct(b',') {
                break;
            }
        }
        write.rows = Rows { columns: Some(columns), count: 1, kept: vec![row], ..Rows::default() };
        self.end_of_insert(write)
    }

    fn column_list(&mut self) -> Result<Vec<String>, Unsupported> {
        self.at += 1;
        let mut columns = Vec::new();
        while !self.take_punct(b')') {
            let wrong = Unsupported::new(format!("a malformed column list, at '{}'", self.rest()));
            let mut name = self.name().ok_or_else(|| wrong.clone())?;
            while self.take_punct(b'.') {
                name = self.name().ok_or_else(|| wrong.clone())?;
            }
            columns.push(name);
            if !self.take_punct(b',') && !self.is_punct(b')') {
                return Err(wrong);
            }
        }
        Ok(columns)
    }

    fn row(&mut self, params: &mut usize) -> Result<Row, Unsupported> {
        // MySQL also writes VALUES ROW(1, 2), in an INSERT as a table value constructor.
        if self.is("ROW") {
            return Err(Unsupported::new("INSERT … VALUES ROW(…)"));
        }
        if !self.take_punct(b'(') {
            return Err(Unsupported::new(format!(
                "an INSERT whose rows are not in parentheses, at '{}'",
                self.rest()
            )));
        }
        let mut row = Vec::new();
        if self.take_punct(b')') {
            return Ok(row);
        }
        loop {
            let from = self.at;
            self.skip_expression(&[]);
            row.push(self.value(from, params)?);
            if self.take_punct(b')') {
                return Ok(row);
            }
            if row.len() == LISTED {
                return Err(Unsupported::new(format!("an INSERT with over {LISTED} values in a row")));
            }
            if !self.take_punct(b',') {
                return Err(Unsupported::new("an INSERT with an unterminated VALUES list"));
            }
        }
    }
}
