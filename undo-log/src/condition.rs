//! The conditions by which a statement chooses the rows of each of its tables, for both dialects.
//!
//! A row that fails a conjunct about its own table alone cannot affect the statement, whatever the other tables hold. The
//! proxy has the server evaluate those conjuncts on row images, to find the undecided rows that matter. Everything here
//! errs on one side: a conjunct that is not understood is left out, and so counts as true.

mod blocks;
mod constants;
mod keys;
mod searches;

use crate::{
    table::Table,
    token::{Kind, Token},
};
use blocks::Block;
use std::ops::Range;

pub use constants::ColumnValues;
pub use keys::Naming;
pub use searches::{Routine, Search};

/// The reserved words in a condition.
const RESERVED: &str = "ALL AND ANY ARRAY AS ASC ASYMMETRIC BETWEEN BINARY BOTH CASE COLLATE CURRENT_DATE CURRENT_TIMESTAMP \
    DESC DISTINCT ELSE END FALSE FROM ILIKE IN IS ISNULL LIKE LOCALTIMESTAMP NOT NOTNULL NULL OR SIMILAR SOME SYMMETRIC THEN TO \
    TRUE WHEN WITH _BINARY _LATIN1 _UTF8 _UTF8MB3 _UTF8MB4";
/// Keywords that may also name a column of another table.
const UNRESERVED: &str = "AT DATE DAY DIV EPOCH ESCAPE FIRST HOUR INTERVAL LAST MICROSECOND MINUTE MOD MONTH NULLS PRECISION REGEXP \
    SECOND TIME TIMESTAMP TIMESTAMPTZ VARYING WEEK WITHOUT XOR YEAR ZONE";

/// What differs between the dialects.
pub(crate) trait Syntax {
    /// The name that a token spells, in the form in which names are compared.
    fn name(&self, sql: &[u8], token: &Token) -> Option<String>;

    /// Whether a column of the catalog has this name, which came from [`Self::name`].
    fn is_column(&self, name: &str, column: &str) -> bool;

    /// Whether the tokens of an expression show nothing that forbids a second evaluation. This test needs no table.
    fn may_run_twice(&self, _sql: &[u8], _expression: &[Token]) -> bool {
        true
    }

    /// Whether the proxy may have an expression evaluated, given that it uses these columns of the table.
    fn may_evaluate(&self, expression: &str, table: &Table, columns: &[usize], is_order: bool) -> bool;
}

/// The tables that a statement reads, updates or deletes from, and its conditions on them.
pub struct Conditions {
    sql: String,
    tokens: Vec<Token>,
    syntax: Box<dyn Syntax + Send + Sync>,
    blocks: Vec<Block>,
}

/// One place in which a statement names a table, view or common table expression.
#[derive(Clone, Copy)]
pub struct TableUse<'a> {
    conditions: &'a Conditions,
    block: &'a Block,
    source: &'a blocks::Source,
}

/// What a statement says of one table's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restriction {
    /// The conjuncts that concern only this table, with unqualified columns. `None`: any row may matter.
    pub filter: Option<String>,
    /// Its ORDER BY and LIMIT, if it takes the first rows that pass the filter.
    pub first: Option<String>,
    /// The columns in both, as indexes into [`Table::columns`].
    pub columns: Vec<usize>,
    /// Nothing was left out, so the statement would choose the same rows.
    pub is_exact: bool,
    /// All columns on which its choice of rows depends. `None` if they are not known.
    pub depends_on: Option<Vec<String>>,
    /// The conjuncts of the filter that equate a column with a constant. The proxy can test most of those without the server.
    pub equalities: Vec<Equality>,
    /// The filter has no other conjuncts.
    pub has_only_equalities: bool,
}

/// A conjunct `column = constant`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Equality {
    /// The index into [`Table::columns`].
    pub column: usize,
    /// The constant as it stands in the filter: a literal, a marker or the call of a built-in function, perhaps with a cast.
    pub value: String,
}

impl Restriction {
    /// All its pieces of SQL, in a fixed order. Each may have markers for the statement's values.
    pub fn texts_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let values = self.equalities.iter_mut().map(|equality| &mut equality.value);
        self.filter.iter_mut().chain(&mut self.first).chain(values)
    }
}

/// The tokens of a statement.
#[derive(Clone, Copy)]
struct Words<'a> {
    sql: &'a [u8],
    tokens: &'a [Token],
}

impl Words<'_> {
    /// Whether the token is one of these keywords. A qualified name never is.
    fn is(&self, at: usize, words: &str) -> bool {
        let Some(token) = self.tokens.get(at).filter(|token| token.kind == Kind::Word) else { return false };
        words.split_ascii_whitespace().any(|word| token.is_word(self.sql, word)) && !self.follows(at, b'.')
    }

    fn is_punct(&self, at: usize, sign: u8) -> bool {
        self.tokens.get(at).is_some_and(|token| token.is_punct(self.sql, sign))
    }

    fn follows(&self, at: usize, sign: u8) -> bool {
        at > 0 && self.is_punct(at - 1, sign)
    }

    fn is_kind(&self, at: usize, kinds: &[Kind]) -> bool {
        self.tokens.get(at).is_some_and(|token| kinds.contains(&token.kind))
    }

    fn is_name(&self, at: usize) -> bool {
        self.is_kind(at, &[Kind::Word, Kind::Quoted])
    }

    /// Whether a word in a condition is certainly no name: it is reserved, or stands next to an operand.
    fn is_keyword(&self, at: usize) -> bool {
        let is_value = |at| self.is_kind(at, &[Kind::Number, Kind::String, Kind::Param]);
        let ends_operand = |at| {
            is_value(at)
                || self.is_punct(at, b')')
                || self.is_name(at) && !self.is(at, RESERVED) && !self.is(at, "WHERE ON BY")
        };
        let is_beside_operand = is_value(at + 1)
            || self.is(at + 1, "FROM")
            || ends_operand(at - 1)
            || self.is(at - 1, "WITH ASC DESC");
        self.is(at, RESERVED) || self.is(at, UNRESERVED) && is_beside_operand
    }

    /// The token after this one, or after its closing parenthesis or bracket.
    fn next(&self, at: usize) -> usize {
        let mut depth = 0_usize;
        for at in at..self.tokens.len() {
            depth += usize::from(self.is_punct(at, b'(') || self.is_punct(at, b'['));
            depth = depth.saturating_sub(usize::from(self.is_punct(at, b')') || self.is_punct(at, b']')));
            if depth == 0 {
                return at + 1;
            }
        }
        self.tokens.len().max(at + 1)
    }

    /// The tokens of a range that are not inside parentheses.
    fn top_level(&self, range: Range<usize>) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(range.start), |at| Some(self.next(*at)))
            .take_while(move |at| *at < range.end)
    }

    /// The last token of the dotted name that starts here.
    fn end_of_name(&self, mut at: usize) -> usize {
        while self.is_punct(at + 1, b'.') && self.is_name(at + 2) {
            at += 2;
        }
        at
    }

    /// For a conjunct `column = operand` or `operand = column`: the operand. `is_column` gets the last token of a name.
    fn equated_operand(
        &self,
        conjunct: Range<usize>,
        is_column: impl Fn(usize) -> bool,
    ) -> Option<Range<usize>> {
        let sign = self.top_level(conjunct.clone()).find(|at| self.is_punct(*at, b'='))?;
        let names_column = |side: &Range<usize>| {
            self.is_name(side.start)
                && self.end_of_name(side.start) + 1 == side.end
                && is_column(side.end - 1)
        };
        let left = conjunct.start..sign;
        let right = sign + 1..conjunct.end;
        if names_column(&left) && self.is_operand(right.clone()) {
            return Some(right);
        }
        (names_column(&right) && self.is_operand(left.clone())).then_some(left)
    }

    /// Whether these tokens are one value, call or parenthesis, perhaps with a sign and casts.
    fn is_operand(&self, range: Range<usize>) -> bool {
        let belongs = |at: usize| {
            let is_prefix = self.is_name(at) && !self.is(at, "ANY SOME ALL NOT") || self.is_punct(at, b'-');
            self.is_kind(at, &[Kind::Number, Kind::String, Kind::Param])
                || self.is_punct(at, b'(')
                || self.is_punct(at, b':')
                || self.is_name(at) && self.follows(at, b':')
                || at == range.start && is_prefix
        };
        !range.is_empty() && self.top_level(range.clone()).all(belongs)
    }

    /// The operands of a condition's AND operators.
    fn conjuncts(&self, condition: Range<usize>) -> Vec<Range<usize>> {
        let (mut pending, mut found) = (vec![condition], Vec::new());
        while let Some(range) = pending.pop() {
            let is_enclosed = self.is_punct(range.start, b'(') && self.next(range.start) == range.end;
            if is_enclosed && range.len() > 2 && !self.is(range.start + 1, "SELECT WITH VALUES") {
                pending.push(range.start + 1..range.end - 1);
                continue;
            }
            let (mut parts, mut start, mut cases, mut betweens) = (Vec::new(), range.start, 0_usize, 0);
            let mut is_conjunction = true;
            for at in self.top_level(range.clone()) {
                cases = (cases + usize::from(self.is(at, "CASE")))
                    .saturating_sub(usize::from(self.is(at, "END")));
                if cases > 0 {
                    continue;
                }
                // These bind less tightly than AND. In MySQL `||` is OR.
                is_conjunction &= !self.is(at, "OR XOR") && !self.is_punct(at, b'|');
                is_conjunction &= !(self.is_punct(at, b':') && self.is_punct(at + 1, b'='));
                betweens += usize::from(self.is(at, "BETWEEN"));
                if self.is(at, "AND") && betweens > 0 {
                    betweens -= 1;
                } else if self.is(at, "AND") {
                    parts.push(std::mem::replace(&mut start, at + 1)..at);
                }
            }
            if is_conjunction && !parts.is_empty() {
                pending.extend(parts.into_iter().chain(std::iter::once(start..range.end)).rev());
            } else {
                found.push(range);
            }
        }
        found
    }
}

impl Conditions {
    /// `None` if the statement may use a table in a way that is not understood.
    pub(crate) fn new(
        sql: String,
        tokens: Vec<Token>,
        syntax: Box<dyn Syntax + Send + Sync>,
    ) -> Option<Self> {
        let blocks = blocks::all(Words { sql: sql.as_bytes(), tokens: &tokens })?;
        Some(Self { sql, tokens, syntax, blocks })
    }

    /// Each use of a table, in the order of the text. The target of an INSERT is none.
    pub fn uses(&self) -> impl Iterator<Item = TableUse<'_>> {
        self.blocks
            .iter()
            .flat_map(|block| block.sources.iter().map(|source| TableUse { conditions: self, block, source }))
    }

    /// The names of its tables, in lower case and without their schemas.
    pub fn table_names(&self) -> Vec<String> {
        self.uses().filter_map(|one| Some(one.path().pop()?.to_lowercase())).collect()
    }

    /// Whether the statement skips locked rows anywhere.
    pub fn skips_locked(&self) -> bool {
        self.blocks.iter().any(|block| block.skips_locked)
    }

    /// Whether it has a limit anywhere, so that other rows may take the place of those that it would choose now.
    pub fn has_limit(&self) -> bool {
        (0..self.tokens.len()).any(|at| self.words().is(at, "LIMIT FETCH"))
    }

    fn words(&self) -> Words<'_> {
        Words { sql: self.sql.as_bytes(), tokens: &self.tokens }
    }

    fn name(&self, at: usize) -> Option<String> {
        self.syntax.name(self.sql.as_bytes(), self.tokens.get(at)?)
    }

    fn text(&self, tokens: Range<usize>) -> &str {
        &self.sql[self.tokens[tokens.start].start..self.tokens[tokens.end - 1].end]
    }

    fn column(&self, at: usize, table: &Table) -> Option<usize> {
        let name = self.name(at)?;
        table.columns.iter().position(|column| self.syntax.is_column(&name, &column.name))
    }
}

impl<'a> TableUse<'a> {
    /// The name as written.
    pub fn text(&self) -> &'a str {
        self.conditions.text(self.source.name.clone())
    }

    /// The parts of the name, without quotes.
    pub fn path(&self) -> Vec<String> {
        self.source.name.clone().step_by(2).filter_map(|at| self.conditions.name(at)).collect()
    }

    /// Whether it is the first table of an UPDATE or DELETE.
    pub fn is_target(&self) -> bool {
        self.block.writes && std::ptr::eq(self.source, &self.block.sources[0])
    }

    /// Whether its query block has SKIP LOCKED.
    pub fn skips_locked(&self) -> bool {
        self.block.skips_locked
    }

    /// Whether the statement only reads these rows. A claim writes those that it selects with SKIP LOCKED.
    pub fn is_only_read(&self) -> bool {
        let is_written = |other: TableUse<'_>| other.is_target() && other.path() == self.path();
        !(self.is_target() || self.block.skips_locked && self.conditions.uses().any(is_written))
    }

    /// Whether the statement has a common table expression of this name.
    pub fn may_be_common_table(&self) -> bool {
        let (conditions, words) = (self.conditions, self.conditions.words());
        let name = conditions.name(self.source.name.start);
        let defines = |at: usize| {
            let after = if words.is_punct(at + 1, b'(') { words.next(at + 1) } else { at + 1 };
            words.is(after, "AS")
                && (words.is_punct(after + 1, b'(') || words.is(after + 1, "MATERIALIZED NOT"))
        };
        self.source.name.len() == 1
            && (0..words.tokens.len()).any(|at| defines(at) && conditions.name(at) == name)
    }

    /// The statement's conditions on the rows of this table.
    pub fn restriction(&self, table: &Table) -> Restriction {
        let Self { conditions, block, source } = *self;
        let words = conditions.words();
        let (mut kept, mut columns, mut is_exact) = (Vec::new(), Vec::new(), block.is_single);
        let mut equalities = Vec::new();
        for conjunct in block.conditions_on(source).flat_map(|condition| words.conjuncts(condition)) {
            match self.expression(conjunct.clone(), table, false) {
                Some((text, used)) => {
                    let is_column = |at| conditions.column(at, table).is_some();
                    if let ([column], Some(value)) = (&used[..], words.equated_operand(conjunct, is_column)) {
                        equalities
                            .push(Equality { column: *column, value: conditions.text(value).to_owned() });
                    }
                    kept.push(format!("({text})"));
                    columns.extend(used);
                }
                None => is_exact = false,
            }
        }
        let first =
            block.limit.clone().filter(|_| is_exact && !self.may_be_common_table()).and_then(|limit| {
                let Some(order) = block.order.clone() else { return Some(conditions.text(limit).to_owned()) };
                let (order, used) = self.expression(order, table, true)?;
                columns.extend(used);
                Some(format!("ORDER BY {order} {}", conditions.text(limit)))
            });
        columns.sort_unstable();
        columns.dedup();
        Restriction {
            filter: (!kept.is_empty() && !self.may_be_common_table()).then(|| kept.join(" AND ")),
            is_exact: is_exact && (first.is_some() || !block.has_limit),
            first,
            columns,
            depends_on: self.depends_on(table),
            has_only_equalities: kept.len() == equalities.len(),
            equalities,
        }
    }

    /// The columns of this table that the statement names anywhere. `None` if it may use all, as with `*`.
    pub fn used_columns(&self, table: &Table) -> Option<Vec<String>> {
        let conditions = self.conditions;
        let words = conditions.words();
        let reference = conditions.name(self.source.reference);
        let mut columns = Vec::new();
        for at in 1..words.tokens.len() {
            // In `count(*)` and in a product, a star stands for no column.
            let is_in_list =
                words.follows(at, b',') || words.follows(at, b'.') || words.is_punct(at + 1, b',');
            if words.is_punct(at, b'*') && (is_in_list || words.is(at + 1, "FROM")) || words.is(at, "NATURAL")
            {
                return None;
            }
            let Some(name) = conditions.name(at).filter(|_| words.is_name(at)) else { continue };
            let is_named = |column: &String| conditions.syntax.is_column(&name, column);
            if let Some(column) =
                table.columns.iter().map(|column| &column.name).find(|column| is_named(column))
            {
                if !columns.contains(column) {
                    columns.push(column.clone());
                }
                continue;
            }
            // A generated column may follow from any other. In PostgreSQL a table's own name stands for its whole row.
            let is_table_name =
                |one: TableUse<'_>| one.source.name.contains(&at) || one.source.reference == at;
            let is_whole_row = Some(&name) == reference.as_ref()
                && !words.is_punct(at + 1, b'.')
                && !conditions.uses().any(is_table_name);
            if is_whole_row || table.insert_order.iter().any(is_named) {
                return None;
            }
        }
        Some(columns)
    }

    /// An expression without its qualifiers, and its columns. `None` if it uses anything but this table's stored columns.
    fn expression(&self, range: Range<usize>, table: &Table, is_order: bool) -> Option<(String, Vec<usize>)> {
        let (conditions, words) = (self.conditions, self.conditions.words());
        let (first, last) = (words.tokens.get(range.start)?, words.tokens[range.clone()].last()?);
        if !conditions.syntax.may_run_twice(words.sql, &words.tokens[range.clone()]) {
            return None;
        }
        let (mut text, mut copied, mut columns) = (String::new(), first.start, Vec::new());
        let mut at = range.start;
        while at < range.end {
            let end = words.end_of_name(at);
            let is_type = words.follows(at, b':') || at > range.start && words.is(at - 1, "AS COLLATE");
            if words.is(at, "SELECT VALUES OVER") || words.is_kind(at, &[Kind::Variable]) {
                return None;
            } else if !words.is_name(at) || is_type || words.is_punct(end + 1, b'(') {
                // The dialect judges operators, types and functions.
            } else if end > at {
                if conditions.name(end - 2) != conditions.name(self.source.reference) {
                    return None;
                }
                columns.push(conditions.column(end, table)?);
                text += &conditions.sql[copied..words.tokens[at].start];
                copied = words.tokens[end].start;
            } else if let Some(column) = conditions.column(at, table) {
                columns.push(column);
            } else if !words.is_keyword(at) {
                return None;
            }
            at = if words.is_name(at) { end + 1 } else { at + 1 };
        }
        text += &conditions.sql[copied..last.end];
        conditions.syntax.may_evaluate(&text, table, &columns, is_order).then_some((text, columns))
    }

    fn depends_on(&self, table: &Table) -> Option<Vec<String>> {
        let (conditions, mut columns) = (self.conditions, Vec::new());
        for at in self.block.choosing.iter().cloned().flatten() {
            let Some(name) = conditions.name(at) else { continue };
            let is_named = |column: &String| conditions.syntax.is_column(&name, column);
            match table.columns.iter().map(|column| &column.name).find(|column| is_named(column)) {
                Some(column) if !columns.contains(column) => columns.push(column.clone()),
                Some(_) => {}
                // A generated column may follow from any other.
                None if table.insert_order.iter().any(is_named) || conditions.words().is(at, "NATURAL") => {
                    return None;
                }
                None => {}
            }
        }
        Some(columns)
    }
}
