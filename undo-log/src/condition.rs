//! The conditions by which a statement chooses the rows of each of its tables, for both dialects.
//!
//! A row that fails a conjunct about its own table alone cannot affect the statement, whatever the other tables hold. The
//! proxy has the server evaluate those conjuncts on row images, to find the undecided rows that matter. Everything here
//! errs on one side: a conjunct that is not understood is left out, and so counts as true.

mod choice;
mod constants;
mod flow;
mod keys;
mod loads;
mod results;
mod saves;
mod searches;

use crate::{
    outline::{Block, ClauseKind, Conjunct, Operator, Outline, Source, Verb},
    table::Table,
    token::{Cursor, Kind, Span},
};
use std::sync::Arc;

pub use constants::ColumnValues;
pub use keys::Naming;
pub use loads::{Load, Place, ReturnedColumn, TableDefinition};
pub use results::Form;
pub(crate) use saves::may_be_saved_value;
pub use searches::{Routine, Search, View};

/// The reserved words in a condition.
const RESERVED: &str = "ALL AND ANY ARRAY AS ASC ASYMMETRIC BETWEEN BINARY BOTH CASE COLLATE CURRENT_DATE CURRENT_TIMESTAMP \
    DESC DISTINCT ELSE END FALSE FROM ILIKE IN IS ISNULL LIKE LOCALTIMESTAMP NOT NOTNULL NULL OR SIMILAR SOME SYMMETRIC THEN TO \
    TRUE WHEN WITH _BINARY _LATIN1 _UTF8 _UTF8MB3 _UTF8MB4";
/// Keywords that may also name a column of another table.
const UNRESERVED: &str = "AT DATE DAY DIV EPOCH ESCAPE FIRST HOUR INTERVAL LAST MICROSECOND MINUTE MOD MONTH NULLS PRECISION REGEXP \
    SECOND TIME TIMESTAMP TIMESTAMPTZ VARYING WEEK WITHOUT XOR YEAR ZONE";

/// The functions and keywords whose value depends on when a statement runs.
const CLOCKS: &str = "AGE CLOCK_TIMESTAMP CURDATE CURRENT_DATE CURRENT_SETTING CURRENT_TIME CURRENT_TIMESTAMP CURTIME LOCALTIME \
    LOCALTIMESTAMP NOW STATEMENT_TIMESTAMP SYSDATE TRANSACTION_TIMESTAMP UNIX_TIMESTAMP UTC_DATE UTC_TIME UTC_TIMESTAMP";

/// What differs between the dialects.
pub(crate) trait Syntax {
    /// A name in quotes.
    fn quote(&self, name: &str) -> String;

    /// Whether the tokens of an expression show nothing that forbids a second evaluation. This test needs no table.
    fn may_run_twice(&self, _expression: Cursor<'_>) -> bool {
        true
    }

    /// Whether the proxy may have an expression evaluated, given that it uses these columns of the table.
    fn may_evaluate(&self, expression: &str, table: &Table, columns: &[usize], is_order: bool) -> bool;
}

/// The tables that a statement reads, updates or deletes from, and its conditions on them.
pub struct Conditions {
    outline: Arc<Outline<'static>>,
    syntax: Box<dyn Syntax + Send + Sync>,
    /// The table of each INSERT that may change existing rows, with the index of its block.
    upserts: Vec<(usize, Source)>,
}

/// One place in which a statement names a table, view or common table expression.
#[derive(Clone, Copy)]
pub struct TableUse<'a> {
    conditions: &'a Conditions,
    block: &'a Block,
    source: &'a Source,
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

/// Whether a word in a condition is certainly no name: it is reserved, or stands next to an operand.
fn is_keyword(all: Cursor<'_>, at: usize) -> bool {
    let ends_operand = |at| {
        all.is_value(at)
            || all.is_punct(at, b')')
            || all.is_name(at) && !all.is(at, RESERVED) && !all.is(at, "WHERE ON BY")
    };
    let is_beside_operand = all.is_value(at + 1)
        || all.is(at + 1, "FROM")
        || at > 0 && ends_operand(at - 1)
        || all.follows(at, "WITH ASC DESC");
    all.is(at, RESERVED) || all.is(at, UNRESERVED) && is_beside_operand
}

/// Whether these tokens are one value, call or parenthesis, perhaps with a sign and casts.
fn is_operand(tokens: Cursor<'_>) -> bool {
    tokens.top_level().all(|at| {
        let is_prefix = at == 0 && (tokens.is_name(at) || tokens.is_punct(at, b'-'));
        let is_type = tokens.is_name(at) && tokens.follows_punct(at, b':');
        tokens.is_value(at) || tokens.is_any_punct(at, b"(:") || is_type || is_prefix
    })
}

impl Conditions {
    /// `None` if the statement may use a table in a way that is not understood. Its text must be UTF-8.
    pub(crate) fn new(outline: Arc<Outline<'static>>, syntax: Box<dyn Syntax + Send + Sync>) -> Option<Self> {
        let blocks = outline.blocks().ok().filter(|blocks| choice::is_described(&outline, blocks))?;
        let upsert = |(index, block): (usize, &Block)| {
            let insert = block.insert.as_ref()?;
            (block.verb == Verb::Replace || !block.assignments.is_empty())
                .then(|| (index, Source::of_insert(insert)))
        };
        let upserts = blocks.iter().enumerate().filter_map(upsert).collect();
        Some(Self { outline, syntax, upserts })
    }

    /// Each use of a table, in the order of the text. The target of an INSERT is none.
    pub fn uses(&self) -> impl Iterator<Item = TableUse<'_>> {
        self.blocks().iter().flat_map(move |block| {
            let tables = block.sources.iter().filter(|source| source.table().is_some());
            tables.map(move |source| TableUse { conditions: self, block, source })
        })
    }

    /// Like [`Self::uses`], followed by the target of each INSERT that may change existing rows.
    pub fn uses_with_upserts(&self) -> impl Iterator<Item = TableUse<'_>> {
        let upserts = self.upserts.iter().map(|(block, source)| TableUse {
            conditions: self,
            block: &self.blocks()[*block],
            source,
        });
        self.uses().chain(upserts)
    }

    /// The names of the tables in [`Self::uses_with_upserts`], in lower case and without their schemas.
    pub fn table_names(&self) -> Vec<String> {
        self.uses_with_upserts().filter_map(|one| Some(one.path().pop()?.to_lowercase())).collect()
    }

    /// Whether the statement skips locked rows anywhere.
    pub fn skips_locked(&self) -> bool {
        self.blocks().iter().any(Block::skips_locked)
    }

    /// Whether it has a limit anywhere, so that other rows may take the place of those that it would choose now.
    pub fn has_limit(&self) -> bool {
        self.outline.cursor().has("LIMIT FETCH")
    }

    /// Whether the statement is a MERGE, or has one.
    pub fn has_merge(&self) -> bool {
        self.blocks().iter().any(|block| block.verb == Verb::Merge)
    }

    /// Whether an expression may read the clock, so that it may have another value when it is evaluated again.
    fn reads_clock(&self, span: &Span) -> bool {
        let expression = self.outline.part(span);
        // A column may be named `age` or `now`.
        let needs_call = |at| expression.spells(at, "AGE NOW");
        expression
            .indexes()
            .any(|at| expression.spells(at, CLOCKS) && (expression.is_call(at) || !needs_call(at)))
    }

    /// Whether an expression is a constant that the proxy may have evaluated later.
    fn is_lasting_constant(&self, value: Cursor<'_>) -> bool {
        !value.is_empty()
            && !self.depends_on_rows(&value.span())
            && !self.reads_clock(&value.span())
            && !value.tokens().iter().any(|token| token.kind == Kind::Variable)
            && self.syntax.may_run_twice(value)
    }

    /// Adds a comparison with constants to a restriction, with one of this table's columns in place of the equal one that it names.
    fn restrict_like(
        &self,
        restriction: &mut Restriction,
        conjunct: &Conjunct,
        table: &Table,
        column: usize,
    ) {
        let Some(comparison) = conjunct.comparison.as_ref().filter(|one| one.column().is_some()) else {
            return;
        };
        let value = self.outline.part(&comparison.value);
        let operator = match comparison.operator {
            Operator::Equal => "=",
            Operator::In => "IN",
            Operator::EqualsAny => "= ANY",
            Operator::Other => return,
        };
        let text =
            format!("({} {operator} {})", self.syntax.quote(&table.columns[column].name), value.text());
        if !self.is_lasting_constant(value) || !self.syntax.may_evaluate(&text, table, &[column], false) {
            return;
        }
        if restriction.filter.is_none() {
            *restriction = Restriction {
                has_only_equalities: true,
                depends_on: restriction.depends_on.take(),
                ..Restriction::default()
            };
        }
        if comparison.operator == Operator::Equal && is_operand(value) {
            restriction.equalities.push(Equality { column, value: value.text().to_owned() });
        } else {
            restriction.has_only_equalities = false;
        }
        restriction.filter =
            Some(Vec::from_iter(restriction.filter.take().into_iter().chain([text])).join(" AND "));
        if let Err(at) = restriction.columns.binary_search(&column) {
            restriction.columns.insert(at, column);
        }
    }

    fn blocks(&self) -> &[Block] {
        // `new` has checked that they are known.
        self.outline.blocks().unwrap_or_default()
    }

    /// The stored column that the token with this index names.
    fn column(&self, at: usize, table: &Table) -> Option<usize> {
        let name = self.outline.cursor().name(at)?;
        let dialect = self.outline.cursor().dialect();
        table.columns.iter().position(|column| dialect.is_same_name(&name, &column.name))
    }

    /// Whether a token may stand for any column of a table. A generated column may follow from any other.
    fn may_mean_any_column(&self, at: usize, table: &Table) -> bool {
        let all = self.outline.cursor();
        let is_generated =
            |name: String| table.insert_order.iter().any(|one| all.dialect().is_same_name(&name, one));
        all.is(at, "NATURAL") || self.column(at, table).is_none() && all.name(at).is_some_and(is_generated)
    }

    /// The distinct stored columns that the tokens with these indexes name. `None` if they may use any.
    fn columns_among(&self, tokens: impl Iterator<Item = usize>, table: &Table) -> Option<Vec<String>> {
        let mut columns = Vec::new();
        for at in tokens {
            if self.may_mean_any_column(at, table) {
                return None;
            }
            let column = self.column(at, table).map(|column| &table.columns[column].name);
            if let Some(column) = column.filter(|column| !columns.contains(*column)) {
                columns.push(column.clone());
            }
        }
        Some(columns)
    }
}

impl<'a> TableUse<'a> {
    /// The name as written.
    pub fn text(&self) -> &'a str {
        self.name().text()
    }

    /// The parts of the name, without quotes.
    pub fn path(&self) -> Vec<String> {
        self.name().indexes().step_by(2).filter_map(|at| self.name().name(at)).collect()
    }

    /// Whether it is the first table that an UPDATE, MERGE or upsert names, or the first from which a DELETE deletes.
    pub fn is_target(&self) -> bool {
        let all = self.conditions.outline.cursor();
        let name = |at: usize| all.lower_name(at);
        let is_deleted = |source: &&Source| {
            self.block.deleted.iter().any(|target| name(*target) == source.reference().and_then(name))
        };
        let mut tables = self.block.sources.iter().filter(|source| source.table().is_some());
        let target = tables.clone().find(is_deleted).or_else(|| tables.next());
        self.block.verb.writes() && target.is_none_or(|target| std::ptr::eq(self.source, target))
    }

    /// Whether its query block has SKIP LOCKED.
    pub fn skips_locked(&self) -> bool {
        self.block.skips_locked()
    }

    /// Whether the statement only reads these rows. A claim writes those that it selects with SKIP LOCKED.
    pub fn is_only_read(&self) -> bool {
        let is_written = |other: TableUse<'_>| other.is_target() && other.path() == self.path();
        !(self.is_target() || self.skips_locked() && self.conditions.uses().any(is_written))
    }

    /// Whether the statement has a common table expression of this name.
    pub fn may_be_common_table(&self) -> bool {
        self.conditions.outline.may_be_common_table(&self.name().span())
    }

    /// The statement's conditions on the rows of this table.
    pub fn restriction(&self, table: &Table) -> Restriction {
        self.restriction_by(self.conjuncts(), table)
    }

    /// The conditions that hold for the same rows whenever they are evaluated. So they lack a limit, and those that read the clock.
    pub fn lasting_restriction(&self, table: &Table) -> Restriction {
        if let Some(insert) = &self.block.insert {
            return self.conflicting_rows(insert, table).unwrap_or_default();
        }
        let mut conjuncts = self.conjuncts();
        conjuncts.retain(|conjunct| !self.conditions.reads_clock(&conjunct.span));
        Restriction { first: None, is_exact: false, ..self.restriction_by(conjuncts, table) }
    }

    fn restriction_by(&self, conjuncts: Vec<&Conjunct>, table: &Table) -> Restriction {
        let mut kept = Vec::new();
        let mut columns = Vec::new();
        let mut equalities = Vec::new();
        let mut is_exact = self.is_alone();
        for conjunct in conjuncts {
            let Some((text, used)) = self.expression(&conjunct.span, table, false) else {
                is_exact = false;
                continue;
            };
            if used.len() == 1 {
                equalities.extend(self.equality(conjunct, table));
            }
            kept.push(format!("({text})"));
            columns.extend(used);
        }

        // The first rows in some order can be named only if no condition was left out.
        let first = self.limit().filter(|_| is_exact && !self.may_be_common_table()).and_then(|limit| {
            let limit = self.conditions.outline.part(&limit).text();
            let Some(order) = self.block.clause(ClauseKind::OrderBy) else { return Some(limit.to_owned()) };
            let (order, used) = self.expression(&order.body, table, true)?;
            columns.extend(used);
            Some(format!("ORDER BY {order} {limit}"))
        });
        columns.sort_unstable();
        columns.dedup();
        Restriction {
            filter: (!kept.is_empty() && !self.may_be_common_table()).then(|| kept.join(" AND ")),
            is_exact: is_exact && (first.is_some() || !self.block.has_limit()),
            first,
            columns,
            depends_on: self.conditions.columns_among(self.choosing_tokens(), table),
            has_only_equalities: kept.len() == equalities.len(),
            equalities,
        }
    }

    /// The columns of this table that the statement names anywhere. `None` if it may use all, as with `*`.
    pub fn used_columns(&self, table: &Table) -> Option<Vec<String>> {
        let conditions = self.conditions;
        let all = conditions.outline.cursor();
        let reference = self.reference();
        let has_other_qualifier =
            |at: usize| all.follows_punct(at, b'.') && at > 1 && !self.is_qualifier(at - 2);
        // In `count(*)` and in a product, a star stands for no column.
        let is_star = |at: usize| {
            let is_item = self.block.results.contains(&(at..at + 1));
            all.is_punct(at, b'*') && (is_item || all.follows_punct(at, b'.') && !has_other_qualifier(at))
        };
        // In PostgreSQL a table's own name stands for its whole row.
        let is_whole_row = |at: usize| {
            let is_table_name =
                |one: TableUse<'_>| one.name().span().contains(&at) || one.source.alias == Some(at);
            all.is_name(at)
                && all.name(at) == reference
                && conditions.column(at, table).is_none()
                && !all.is_punct(at + 1, b'.')
                && !conditions.uses().any(is_table_name)
        };
        if self.block.verb == Verb::Table || all.indexes().any(|at| is_star(at) || is_whole_row(at)) {
            return None;
        }
        conditions.columns_among((1..all.len()).filter(|at| !has_other_qualifier(*at)), table)
    }

    fn name(&self) -> Cursor<'a> {
        self.conditions.outline.part(self.source.table().unwrap_or(&(0..0)))
    }

    /// The name or alias that qualifies its columns.
    fn reference(&self) -> Option<String> {
        self.conditions.outline.cursor().name(self.source.reference()?)
    }

    /// Whether the token with this index may qualify its columns. On PostgreSQL that may also be a row in parentheses.
    fn is_qualifier(&self, at: usize) -> bool {
        let all = self.conditions.outline.cursor();
        all.name(at).zip(self.reference()).is_none_or(|(name, own)| all.dialect().is_same_name(&name, &own))
    }

    /// Whether a column's dotted name has no qualifier, or that of this table.
    fn may_own(&self, column: &Span) -> bool {
        column.len() == 1 || self.conditions.outline.part(column).qualifier() == self.reference()
    }

    /// Reads a conjunct that uses one column as `column = constant`.
    fn equality(&self, conjunct: &Conjunct, table: &Table) -> Option<Equality> {
        let (name, value) = conjunct.equality()?;
        let column = self.conditions.column(name.end - 1, table)?;
        let value = self.conditions.outline.part(value);
        is_operand(value).then(|| Equality { column, value: value.text().to_owned() })
    }

    /// An expression without its qualifiers, and its columns. `None` if it uses anything but this table's stored columns.
    fn expression(&self, span: &Span, table: &Table, is_order: bool) -> Option<(String, Vec<usize>)> {
        let conditions = self.conditions;
        let all = conditions.outline.cursor();
        if span.is_empty() || !conditions.syntax.may_run_twice(all.at(span)) {
            return None;
        }
        let mut qualifiers = Vec::new();
        let mut columns = Vec::new();
        let mut at = span.start;
        while at < span.end {
            let last = if all.is_name(at) { all.end_of_name(at) } else { at };
            let is_type = all.follows_punct(at, b':') || at > span.start && all.follows(at, "AS COLLATE");
            if all.is(at, "SELECT VALUES OVER") || all.kind(at) == Some(Kind::Variable) {
                return None;
            } else if !all.is_name(at) || is_type || all.is_call(last) {
                // The dialect judges operators, types and functions.
            } else if last > at {
                columns.push(conditions.column(last, table).filter(|_| self.may_own(&(at..last + 1)))?);
                qualifiers.push((all.tokens()[at].start..all.tokens()[last].start, String::new()));
            } else if let Some(column) = conditions.column(at, table) {
                columns.push(column);
            } else if !is_keyword(all, at) {
                return None;
            }
            at = last + 1;
        }
        std::str::from_utf8(&all.sql()[all.at(span).bytes()]).ok()?;
        let text = all.at(span).edited(qualifiers);
        conditions.syntax.may_evaluate(&text, table, &columns, is_order).then_some((text, columns))
    }
}
