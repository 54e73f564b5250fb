//! Analysis of a single-table INSERT, UPDATE or DELETE.
//!
//! It finds the names, which [`super::cross_check`] must confirm, and the byte ranges for image queries.
//! Modifiers (IGNORE, QUICK, PARTITION …) are refused here, before a parser can mistake them for a table
//! name.

use super::{
    cross_check,
    forbidden::{refuse_locking_subquery, refuse_session_counters},
    names::{self, TableName},
    pinned::pinned,
    rows::{self, Row, Rows, Value, ValueKind},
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
    /// INSERT … VALUES or INSERT … SET.
    Insert,
    /// UPDATE of one table.
    Update,
    /// DELETE from one table.
    Delete,
}

/// An analyzed write. Positions are byte offsets into the statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// The kind of write.
    pub verb: Verb,
    /// The target table.
    pub table: TableName,
    /// The table and its alias, as written: the FROM of an image query.
    pub target: Range<usize>,
    /// UPDATE: the columns assigned, as written.
    pub assigned: Vec<String>,
    /// UPDATE: the assigned values.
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
}

/// Analyzes a statement that [`super::classify`] classified as a write.
pub fn analyze_write(sql: &[u8], mode: SqlMode) -> Result<Write, Unsupported> {
    let text =
        std::str::from_utf8(sql).map_err(|_| Unsupported::new("a statement that is not valid UTF-8"))?;
    let mut all = tokens(sql, mode).map_err(|e| Unsupported::new(e.to_string()))?;
    while all.last().is_some_and(|t| t.is_punct(sql, b';')) {
        all.pop();
    }
    let mut reader = Reader { sql, tokens: &all, at: 0 };
    let mut write = reader.write()?;
    write.params = all.iter().filter(|t| t.kind == Kind::Param).map(|t| t.start).collect();
    let assigns =
        |w: &[Token]| w[0].is_punct(sql, b':') && w[1].is_punct(sql, b'=') && w[0].end == w[1].start;
    write.assigns_variable = all.windows(2).any(assigns);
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
    cross_check::confirm(text, &all, &write)?;
    refuse_locking_subquery(sql, &all, &write)?;
    Ok(write)
}

/// Reads one row of VALUES. `params` counts the parameters before it.
pub(super) fn row_of(sql: &[u8], tokens: &[Token], params: &mut usize) -> Option<Row> {
    Reader { sql, tokens, at: 0 }.row(params).ok()
}

struct Reader<'a> {
    sql: &'a [u8],
    tokens: &'a [Token],
    at: usize,
}

const MODIFIERS: [&str; 8] =
    ["IGNORE", "LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "QUICK", "ONLY", "HISTORY", "PARTITION"];

impl Reader<'_> {
    fn is(&self, word: &str) -> bool {
        self.tokens.get(self.at).is_some_and(|t| t.is_word(self.sql, word))
    }

    fn is_punct(&self, sign: u8) -> bool {
        self.tokens.get(self.at).is_some_and(|t| t.is_punct(self.sql, sign))
    }

    fn take(&mut self, word: &str) -> bool {
        let found = self.is(word);
        self.at += usize::from(found);
        found
    }

    fn take_punct(&mut self, sign: u8) -> bool {
        let found = self.is_punct(sign);
        self.at += usize::from(found);
        found
    }

    fn rest(&self) -> String {
        match self.tokens.get(self.at) {
            Some(t) => String::from_utf8_lossy(t.text(self.sql)).chars().take(40).collect(),
            None => "the end".into(),
        }
    }

    fn write(&mut self) -> Result<Write, Unsupported> {
        let verb = if self.take("INSERT") {
            Verb::Insert
        } else if self.take("UPDATE") {
            Verb::Update
        } else if self.take("DELETE") {
            Verb::Delete
        } else {
            return Err(Unsupported::new("a statement that is not INSERT, UPDATE or DELETE"));
        };
        let name = format!("{verb:?}").to_ascii_uppercase();
        if let Some(modifier) = MODIFIERS.iter().find(|m| self.is(m) && !self.names_a_table(verb)) {
            return Err(Unsupported::new(format!("{name} {modifier}")));
        }
        match verb {
            Verb::Insert => self.take("INTO"),
            Verb::Delete if !self.take("FROM") => {
                return Err(Unsupported::new("a multi-table DELETE"));
            }
            Verb::Update | Verb::Delete => true,
        };
        let start = self.tokens.get(self.at).map_or(self.sql.len(), |t| t.start);
        let table = self.table(&name)?;
        if self.is("PARTITION") {
            return Err(Unsupported::new(format!("{name} … PARTITION")));
        }
        let mut write = Write {
            verb,
            table,
            target: start..start,
            assigned: Vec::new(),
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
        };
        match verb {
            Verb::Insert => self.insert(&mut write)?,
            Verb::Update => self.update(&mut write, start)?,
            Verb::Delete => self.delete(&mut write, start)?,
        }
        Ok(write)
    }

    /// `quick`, `only` and `history` are not reserved: `UPDATE only SET …` means a table of that name.
    fn names_a_table(&self, verb: Verb) -> bool {
        let next = self.tokens.get(self.at + 1);
        verb == Verb::Update && next.is_some_and(|t| t.is_word(self.sql, "SET"))
    }

    fn name(&mut self) -> Option<String> {
        let name = names::name(self.sql, self.tokens.get(self.at)?)?;
        self.at += 1;
        Some(name)
    }

    fn table(&mut self, verb: &str) -> Result<TableName, Unsupported> {
        let wrong = |r: &Self| {
            Unsupported::new(format!("{verb} of something other than one table, at '{}'", r.rest()))
        };
        let first = self.name().ok_or_else(|| wrong(self))?;
        if !self.take_punct(b'.') {
            return Ok(TableName { schema: None, name: first });
        }
        let name = self.name().ok_or_else(|| wrong(self))?;
        Ok(TableName { schema: Some(first), name })
    }

    /// `[AS] alias`, up to one of `followers`. The target ends after it.
    fn alias(&mut self, write: &mut Write, start: usize, followers: &[&str]) -> Result<(), Unsupported> {
        if self.take("AS") || !(self.at == self.tokens.len() || followers.iter().any(|w| self.is(w))) {
            let rest = self.rest();
            self.name()
                .ok_or_else(|| Unsupported::new(format!("a multi-table UPDATE or DELETE, at '{rest}'")))?;
        }
        if !(self.at == self.tokens.len() || followers.iter().any(|w| self.is(w))) {
            return Err(Unsupported::new(format!(
                "a multi-table UPDATE or DELETE, or an unknown clause, at '{}'",
                self.rest()
            )));
        }
        write.target = start..self.tokens[self.at - 1].end;
        Ok(())
    }

    fn update(&mut self, write: &mut Write, start: usize) -> Result<(), Unsupported> {
        self.alias(write, start, &["SET"])?;
        if !self.take("SET") {
            return Err(Unsupported::new("an UPDATE without SET"));
        }
        let mut params = self.params_before();
        loop {
            write.assigned.push(self.assignment_target()?);
            let from = self.at;
            self.skip_expression(&["WHERE", "ORDER", "LIMIT"]);
            write.values.push(self.value(from, &mut params)?);
            if !self.take_punct(b',') {
                break;
            }
        }
        self.tail(write)
    }

    fn delete(&mut self, write: &mut Write, start: usize) -> Result<(), Unsupported> {
        self.alias(write, start, &["WHERE", "ORDER", "LIMIT", "RETURNING"])?;
        self.tail(write)
    }

    /// `[[schema.]table.]column =`
    fn assignment_target(&mut self) -> Result<String, Unsupported> {
        let wrong = |r: &Self| {
            Unsupported::new(format!("an assignment that is not column = value, at '{}'", r.rest()))
        };
        let mut column = self.name().ok_or_else(|| wrong(self))?;
        while self.take_punct(b'.') {
            column = self.name().ok_or_else(|| wrong(self))?;
        }
        self.take_punct(b':');
        if self.take_punct(b'=') { Ok(column) } else { Err(wrong(self)) }
    }

    /// Skips an expression, up to a comma or one of these keywords outside parentheses.
    fn skip_expression(&mut self, until: &[&str]) {
        let mut depth = 0_i32;
        while let Some(token) = self.tokens.get(self.at) {
            let text = token.text(self.sql);
            let stops = text == b"," || text == b")" || until.iter().any(|w| self.is(w));
            match text {
                _ if depth == 0 && stops => return,
                b"(" => depth += 1,
                b")" => depth -= 1,
                _ => {}
            }
            self.at += 1;
        }
    }

    /// `[WHERE …] [ORDER BY …] [LIMIT …]` to the end.
    fn tail(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        let Some(first) = self.tokens.get(self.at) else { return Ok(()) };
        if !["WHERE", "ORDER", "LIMIT"].iter().any(|w| self.is(w)) {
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
                _ if self.is("RETURNING") => return Err(Unsupported::new("DELETE … RETURNING")),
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

    fn insert(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        write.target = write.target.start..self.tokens[self.at - 1].end;
        if self.take("SET") {
            return self.insert_set(write);
        }
        if self.is_punct(b'(') && !self.tokens.get(self.at + 1).is_some_and(|t| t.is_word(self.sql, "SELECT"))
        {
            write.rows.columns = Some(self.column_list()?);
        }
        if !(self.take("VALUES") || self.take("VALUE")) {
            return Err(Unsupported::new(format!(
                "INSERT … SELECT, or another INSERT without VALUES, at '{}'",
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
        write.rows.span = Some(self.tokens[first].start..self.tokens[self.at - 1].end);
        self.end_of_insert(write)
    }

    fn end_of_insert(&self, write: &mut Write) -> Result<(), Unsupported> {
        write.returning = self.is("RETURNING");
        let has = |word| self.tokens[self.at..].iter().any(|t| t.is_word(self.sql, word));
        match self.at == self.tokens.len() || write.returning {
            // A subquery there could lock rows and return them.
            true if has("SELECT") => Err(Unsupported::new("INSERT … RETURNING of a subquery")),
            true => Ok(()),
            false if self.is("ON") || has("DUPLICATE") => {
                Err(Unsupported::new("INSERT … ON DUPLICATE KEY UPDATE"))
            }
            false => Err(Unsupported::new(format!(
                "an INSERT with an unknown clause after VALUES, at '{}'",
                self.rest()
            ))),
        }
    }

    /// INSERT … SET a = 1, b = 2 is one row.
    fn insert_set(&mut self, write: &mut Write) -> Result<(), Unsupported> {
        let (mut columns, mut row, mut params) = (Vec::new(), Vec::new(), self.params_before());
        loop {
            columns.push(self.assignment_target()?);
            let from = self.at;
            self.skip_expression(&["ON", "AS", "RETURNING"]);
            row.push(self.value(from, &mut params)?);
            if !self.take_punct(b',') {
                break;
            }
        }
        write.rows = Rows { columns: Some(columns), count: 1, kept: vec![row], span: None };
        self.end_of_insert(write)
    }

    fn params_before(&self) -> usize {
        self.tokens[..self.at].iter().filter(|t| t.kind == Kind::Param).count()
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

    fn value(&self, from: usize, params: &mut usize) -> Result<Value, Unsupported> {
        let found = &self.tokens[from..self.at];
        let (Some(first), Some(last)) = (found.first(), found.last()) else {
            return Err(Unsupported::new(format!("an empty value, at '{}'", self.rest())));
        };
        let kind = match found {
            [one] => match one.kind {
                Kind::Number => ValueKind::Number,
                Kind::String => ValueKind::Text,
                Kind::Param => ValueKind::Param(*params),
                Kind::Word if one.is_word(self.sql, "NULL") => ValueKind::Null,
                Kind::Word if one.is_word(self.sql, "DEFAULT") => ValueKind::Default,
                Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => ValueKind::Expression,
            },
            [sign, number] if number.kind == Kind::Number && matches!(sign.text(self.sql), b"-" | b"+") => {
                ValueKind::Number
            }
            _ => ValueKind::Expression,
        };
        *params += found.iter().filter(|t| t.kind == Kind::Param).count();
        Ok(Value { span: first.start..last.end, kind })
    }
}
