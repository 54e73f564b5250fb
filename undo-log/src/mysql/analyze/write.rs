//! Analysis of an INSERT, REPLACE, UPDATE or DELETE: its names, and the byte ranges for image queries.
//!
//! [`super::cross_check`] confirms the names of the basic forms. For the others, which sqlparser knows only in part,
//! the server's count of written rows is the only confirmation.

use super::{
    cross_check,
    forbidden::{refuse_locking_subquery, refuse_session_counters},
    join::Join,
    names::TableName,
    outline::refuse_query_clauses,
    pinned::pinned,
    reader::Reader,
    rows::{self, Rows, Value},
    stability::stable_token,
};
use crate::{
    Unsupported,
    mysql::sql::{SqlMode, tokens},
    token::{Kind, LISTED, Token},
};
use std::ops::Range;

/// The kind of write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// INSERT or REPLACE.
    Insert,
    /// UPDATE.
    Update,
    /// DELETE.
    Delete,
}

/// What an INSERT does to an existing row that has one of its unique values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    /// Nothing: it fails or, with IGNORE, skips the new row.
    Keep,
    /// ON DUPLICATE KEY UPDATE.
    Update,
    /// REPLACE.
    Replace,
}

/// An analyzed write. Positions are byte offsets into the statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// The kind of write.
    pub verb: Verb,
    /// The target table. In a join, the first table.
    pub table: TableName,
    /// The tables with their aliases, partitions, hints and joins, as written: the FROM of an image query.
    pub target: Range<usize>,
    /// The WITH clause before the verb.
    pub with: Option<Range<usize>>,
    /// UPDATE, DELETE: the tables, if there are several.
    pub join: Option<Join>,
    /// It has IGNORE.
    pub ignore: bool,
    /// INSERT: its effect on existing rows.
    pub conflict: Conflict,
    /// UPDATE, ON DUPLICATE KEY UPDATE: the columns assigned, as written.
    pub assigned: Vec<String>,
    /// The table or alias that qualifies each of them.
    pub qualifiers: Vec<Option<String>>,
    /// The assigned values.
    pub values: Vec<Value>,
    /// UPDATE, DELETE: from WHERE, ORDER BY or LIMIT to the end. None if there is no such clause.
    pub tail: Option<Range<usize>>,
    /// UPDATE, DELETE: the ORDER BY clause, without LIMIT.
    pub order: Option<Range<usize>>,
    /// UPDATE, DELETE: where its LIMIT begins.
    pub limit: Option<usize>,
    /// The tail selects the same rows twice in a row: it has no LIMIT, subquery, variable or volatile
    /// function. Otherwise the statement must be run on the keys of the captured rows.
    pub stable: bool,
    /// UPDATE, DELETE: columns that have this value in every matching row.
    pub pinned: Vec<(String, Value)>,
    /// INSERT: the rows.
    pub rows: Rows,
    /// INSERT: it has MariaDB's RETURNING, so the reply is a result set.
    pub returning: bool,
    /// The offsets of the parameters, in order.
    pub params: Vec<usize>,
    /// It contains `:=`.
    pub assigns_variable: bool,
    /// It contains a SELECT or TABLE.
    pub has_query: bool,
    /// It has syntax that sqlparser may not know.
    pub(super) extended: bool,
}

impl Write {
    /// Whether it is an INSERT that may succeed although a row with one of its unique values exists.
    pub fn is_upsert(&self) -> bool {
        self.verb == Verb::Insert && (self.ignore || self.conflict != Conflict::Keep)
    }
}

/// Analyzes a statement that [`super::classify`] classified as a write.
pub fn analyze_write(sql: &[u8], mode: SqlMode) -> Result<Write, Unsupported> {
    let text =
        std::str::from_utf8(sql).map_err(|_| Unsupported::new("a statement that is not valid UTF-8"))?;
    let mut all = tokens(sql, mode).map_err(|e| Unsupported::new(e.to_string()))?;
    while all.last().is_some_and(|t| t.is_punct(sql, b';')) {
        all.pop();
    }
    if all.iter().any(|t| t.is_punct(sql, b';')) {
        return Err(Unsupported::new("a multi-statement query"));
    }
    let mut reader = Reader { sql, tokens: &all, at: 0 };
    let mut write = reader.write()?;
    write.params = all.iter().filter(|t| t.kind == Kind::Param).map(|t| t.start).collect();
    let assigns =
        |w: &[Token]| w[0].is_punct(sql, b':') && w[1].is_punct(sql, b'=') && w[0].end == w[1].start;
    write.assigns_variable = all.windows(2).any(assigns);
    write.has_query = all.iter().any(|t| t.is_word(sql, "SELECT") || t.is_word(sql, "TABLE"));
    if let Some(span) = write.rows.span.clone().filter(|_| write.rows.count > LISTED) {
        // The token list is abridged.
        write.rows.count = rows::count(sql, mode, span);
    }
    refuse_session_counters(sql, &all)?;
    let says = |words: &[u8]| sql.windows(words.len()).any(|w| w.eq_ignore_ascii_case(words));
    if says(b"/*+") && says(b"SET_VAR") {
        // The hint would not apply to the image queries.
        return Err(Unsupported::new("a write with a SET_VAR optimizer hint"));
    }
    match write.extended {
        true => refuse_query_clauses(sql, &all, &write)?,
        false => cross_check::confirm(text, &all, &write)?,
    }
    refuse_locking_subquery(sql, &all, &write)?;
    Ok(write)
}

/// Keywords after the tables of a DELETE.
const AFTER_DELETE: [&str; 4] = ["WHERE", "ORDER", "LIMIT", "RETURNING"];

impl Reader<'_> {
    fn write(&mut self) -> Result<Write, Unsupported> {
        let (with, common) = self.with();
        let conflict = if self.is("REPLACE") { Conflict::Replace } else { Conflict::Keep };
        let verb = if self.take("INSERT") || self.take("REPLACE") {
            Verb::Insert
        } else if self.take("UPDATE") {
            Verb::Update
        } else if self.take("DELETE") {
            Verb::Delete
        } else {
            return Err(Unsupported::new("a statement that is not INSERT, REPLACE, UPDATE or DELETE"));
        };
        let mut write = Write {
            verb,
            table: TableName { schema: None, name: String::new() },
            target: 0..0,
            extended: with.is_some() || conflict == Conflict::Replace,
            with,
            join: None,
            ignore: false,
            conflict,
            assigned: Vec::new(),
            qualifiers: Vec::new(),
            values: Vec::new(),
            tail: None,
            order: None,
            limit: None,
            stable: true,
            pinned: Vec::new(),
            rows: Rows::default(),
            returning: false,
            params: Vec::new(),
            assigns_variable: false,
            has_query: false,
        };
        self.modifiers(&mut write)?;
        match verb {
            Verb::Insert if write.with.is_some() => return Err(Unsupported::new("WITH before INSERT")),
            Verb::Insert => {
                self.take("INTO");
                let from = self.at;
                write.table = self.table("INSERT")?;
                write.target = self.since(from);
                if self.take("PARTITION") {
                    write.extended = true;
                    self.skip();
                }
                self.insert(&mut write)?;
            }
            Verb::Update => self.update(&mut write, &common)?,
            Verb::Delete => self.delete(&mut write, &common)?,
        }
        Ok(write)
    }

    /// The WITH clause, and the names that it defines.
    fn with(&mut self) -> (Option<Range<usize>>, Vec<String>) {
        if !self.take("WITH") {
            return (None, Vec::new());
        }
        self.take("RECURSIVE");
        let mut names = Vec::from_iter(self.name());
        while !(self.is_done() || self.is_any(&["UPDATE", "DELETE", "INSERT", "REPLACE"])) {
            match self.take_punct(b',') {
                true => names.extend(self.name()),
                false => self.skip(),
            }
        }
        (Some(self.since(0)), names)
    }

    fn modifiers(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        loop {
            let deletes = write.verb == Verb::Delete;
            if self.is("DELAYED") {
                return Err(Unsupported::new("INSERT DELAYED (leave out DELAYED)"));
            }
            if deletes && self.is("HISTORY") {
                return Err(Unsupported::new("DELETE HISTORY"));
            }
            if self.take("IGNORE") {
                write.ignore = true;
            } else if !(self.take("LOW_PRIORITY")
                || self.take("HIGH_PRIORITY")
                || deletes && self.take("QUICK"))
            {
                return Ok(());
            }
            write.extended = true;
        }
    }

    fn update(&mut self, write: &mut Write, common: &[String]) -> Result<(), Unsupported> {
        self.tables(write, common, &["SET"])?;
        if !self.take("SET") {
            return Err(Unsupported::new("an UPDATE without SET"));
        }
        self.assignments(write, &["WHERE", "ORDER", "LIMIT", "RETURNING"])?;
        self.tail(write)
    }

    /// `column = value, …`, up to one of these keywords.
    pub(super) fn assignments(&mut self, write: &mut Write, until: &[&str]) -> Result<(), Unsupported> {
        let mut params = self.params_before();
        loop {
            let (qualifier, column) = self.assignment_target()?;
            write.qualifiers.push(qualifier);
            write.assigned.push(column);
            let from = self.at;
            self.skip_expression(until);
            write.values.push(self.value(from, &mut params)?);
            if !self.take_punct(b',') {
                return Ok(());
            }
        }
    }

    /// `FROM table`, `targets FROM tables` or `FROM targets USING tables`, and the tail.
    fn delete(&mut self, write: &mut Write, common: &[String]) -> Result<(), Unsupported> {
        let separator = if self.take("FROM") { "USING" } else { "FROM" };
        let from = self.at;
        let targets = self.delete_targets().filter(|_| self.take(separator));
        if targets.is_none() {
            if separator == "FROM" {
                return Err(Unsupported::new(format!("a malformed DELETE, at '{}'", self.rest())));
            }
            self.at = from;
        }
        write.extended |= targets.is_some();
        self.tables(write, common, &AFTER_DELETE)?;
        if let Some(join) = &mut write.join {
            join.deleted =
                targets.ok_or_else(|| Unsupported::new("a DELETE from a join that names no target"))?;
        }
        self.tail(write)
    }

    /// `[schema.]name[.*], …`, as the names without their schemas.
    fn delete_targets(&mut self) -> Option<Vec<String>> {
        let mut targets = Vec::new();
        loop {
            let mut name = self.name()?;
            while self.take_punct(b'.') && !self.take_punct(b'*') {
                name = self.name()?;
            }
            targets.push(name);
            if !self.take_punct(b',') {
                return Some(targets);
            }
        }
    }

    /// `[WHERE …] [ORDER BY …] [LIMIT …]` to the end.
    fn tail(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        let Some(first) = self.tokens.get(self.at) else { return Ok(()) };
        if !self.is_any(&AFTER_DELETE) {
            return Err(Unsupported::new(format!(
                "a clause that is not WHERE, ORDER BY or LIMIT, at '{}'",
                self.rest()
            )));
        }
        let last = self.tokens[self.tokens.len() - 1];
        write.tail = Some(first.start..last.end);
        let mut depth = 0_i32;
        let mut order = None;
        let mut limit = None;
        for at in self.at..self.tokens.len() {
            self.at = at;
            let token = self.tokens[at];
            match token.text(self.sql) {
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ if depth != 0 => {}
                _ if self.is("RETURNING") => {
                    let what = "RETURNING in an UPDATE or DELETE (read the rows with SELECT … FOR UPDATE)";
                    return Err(Unsupported::new(what));
                }
                _ if self.is("ORDER") && limit.is_some() => {
                    return Err(Unsupported::new("ORDER BY after LIMIT"));
                }
                _ if self.is("ORDER") => order = Some(token.start),
                _ if self.is("LIMIT") => limit = Some(token.start),
                _ => {}
            }
        }
        if depth != 0 {
            return Err(Unsupported::new("a write with unbalanced parentheses"));
        }
        write.order = order.map(|start| start..limit.unwrap_or(last.end));
        write.limit = limit;
        let (before, tail) = self.tokens.split_at(self.tokens.partition_point(|t| t.start < first.start));
        write.stable = limit.is_none()
            && tail.iter().all(|t| stable_token(self.sql, t))
            && !super::functions::calls_unknown(self.sql, tail);
        let params = before.iter().filter(|t| t.kind == Kind::Param).count();
        write.pinned = pinned(self.sql, tail, params);
        Ok(())
    }
}
