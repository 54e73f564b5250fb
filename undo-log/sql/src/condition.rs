//! The conditions by which a statement chooses the rows of each of its tables, for both dialects.
//!
//! A row that fails the condition on its own table cannot affect the statement, whatever the other tables hold. The proxy
//! evaluates that [`Predicate`] on row images, to prove that an undecided change is harmless. Everything here errs on one
//! side: a part that is not understood counts as true.
//!
//! In `SELECT … FROM orders o JOIN items i ON i.order_id = o.id WHERE o.shop = 7`, the condition on `orders` is `shop = 7`. An
//! undecided change to an order of shop 8 cannot affect that statement.
//!
//! An *outline* is a statement's parsed structure (`crate::outline`). A *block* is one SELECT, INSERT, UPDATE or DELETE in it,
//! and a *source* is one of a block's tables or subqueries. A *conjunct* is one of the parts that AND joins.
//!
//! Tokens are addressed by index. A list of words, as in `is(at, "A B")`, `follows(at, "A B")` or `has("A B")`, means any one of
//! them. A dot is a token too, so the qualifier of the column at index `at` stands at `at - 2`. A *stored* column is one that is
//! not generated. `Table::columns` has only those, while `Table::insert_order` also names the visible generated columns.

mod choice;
mod comparisons;
mod constants;
mod inserted;
mod mentions;
mod predicate;
mod replacement;
mod restriction;
mod saves;
mod scope;
mod select_items;
mod value_type;

use crate::{
    outline::{Block, Conjunct, LockClause, Outline, Source, Verb},
    table::Table,
    token::{Cursor, Span},
};
use std::sync::Arc;

pub use constants::ColumnValues;
pub(crate) use inserted::InsertedValues;
pub use mentions::Mentions;
pub use predicate::{Comparator, Operand, Predicate, Test};
pub use replacement::{ColumnUse, Edit, edited};
pub use restriction::Restriction;
pub(crate) use restriction::SourceUse;
pub(crate) use scope::{Scope, folded_name};
pub(crate) use select_items::named_item;
pub use value_type::{PLAIN_COLLATIONS, ValueType};

/// The reserved words in a condition.
const RESERVED: &str = "ALL AND ANY ARRAY AS ASC ASYMMETRIC BETWEEN BINARY BOTH CASE COLLATE CURRENT_DATE CURRENT_TIMESTAMP \
    DESC DISTINCT ELSE END FALSE FROM ILIKE IN IS ISNULL LIKE LOCALTIMESTAMP NOT NOTNULL NULL OR SIMILAR SOME SYMMETRIC THEN TO \
    TRUE WHEN WITH _BINARY _LATIN1 _UTF8 _UTF8MB3 _UTF8MB4";
/// Keywords that are not reserved, so that each may also name a column, even one of another table. `is_keyword` decides by the
/// position.
const UNRESERVED: &str = "AT DATE DAY DIV EPOCH ESCAPE FIRST HOUR INTERVAL LAST MICROSECOND MINUTE MOD MONTH NULLS PRECISION REGEXP \
    SECOND TIME TIMESTAMP TIMESTAMPTZ VARYING WEEK WITHOUT XOR YEAR ZONE";

/// The functions and keywords whose value depends on when a statement runs. `saves` takes such a value for one that the server
/// supplies, and not the client. That is also true of `CURRENT_SETTING`, although it is no clock.
const CLOCKS: &str = "AGE CLOCK_TIMESTAMP CURDATE CURRENT_DATE CURRENT_SETTING CURRENT_TIME CURRENT_TIMESTAMP CURTIME LOCALTIME \
    LOCALTIMESTAMP NOW STATEMENT_TIMESTAMP SYSDATE TRANSACTION_TIMESTAMP UNIX_TIMESTAMP UTC_DATE UTC_TIME UTC_TIMESTAMP";

/// The tables that a statement reads, updates or deletes from, and its conditions on them.
pub struct Conditions {
    outline: Arc<Outline<'static>>,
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

/// Whether the word at this index of a condition is certainly a keyword, and so no column.
///
/// A reserved word always is. An unreserved word is a keyword where a column could not stand, which is mostly beside another
/// operand: `DATE` in `DATE '2024-01-01'`, `DAY` in `INTERVAL 1 DAY`, or `YEAR` in `EXTRACT(YEAR FROM d)`.
fn is_keyword(all: Cursor<'_>, at: usize) -> bool {
    let ends_operand = |at| {
        all.is_value(at)
            || all.is_punct(at, b')')
            || all.is_name(at) && !all.is(at, RESERVED) && !all.is(at, "WHERE ON BY")
    };

    // The word precedes a value or FROM, or follows an operand.
    // Or it is `TIME` in `WITH TIME ZONE`, or `NULLS` in `DESC NULLS LAST`.
    let is_beside_operand = all.is_value(at + 1)
        || all.is(at + 1, "FROM")
        || at > 0 && ends_operand(at - 1)
        || all.follows(at, "WITH ASC DESC");
    all.is(at, RESERVED) || all.is(at, UNRESERVED) && is_beside_operand
}

impl Conditions {
    /// Returns `None` if the statement may use a table in a way that is not understood. The statement's text must be UTF-8.
    pub fn new(outline: Arc<Outline<'static>>) -> Option<Self> {
        // `is_described` is false if the outline may mislead: with a MySQL version comment, an alias that renames a table's
        // columns, or too many blocks.
        let blocks = outline.blocks().ok().filter(|blocks| choice::is_described(&outline, blocks))?;

        // An *upsert* is an INSERT that may change existing rows: a REPLACE, or one with assignments for the case of a conflict.
        let mut upserts = Vec::new();
        for (index, block) in blocks.iter().enumerate() {
            let may_change_rows = block.verb == Verb::Replace || !block.assignments.is_empty();
            if may_change_rows && let Some(insert) = &block.insert {
                upserts.push((index, Source::of_insert(insert)));
            }
        }
        Some(Self { outline, upserts })
    }

    /// Each use of a table, in the order of the text. The target of an INSERT does not count as a use.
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

    /// Whether the statement is a write that reads other rows than it writes, and so may store their values, as `INSERT INTO a
    /// SELECT * FROM b` does. The name uses "source" in a narrower sense than the rest of this module: a table with such rows.
    pub fn has_sources(&self) -> bool {
        // The table of a locking subquery counts as a source, because the write waits for its rows in the same way as for those
        // of any other source. Only a table that is locked with SKIP LOCKED is exempt, because that subquery skips undecided
        // rows instead of waiting for them.
        let is_source = |one: TableUse<'_>| {
            let is_claimed = one.is_locked() && one.skips_locked();
            !one.is_target() && !is_claimed
        };
        self.blocks().iter().any(|block| block.verb.writes()) && self.uses().any(is_source)
    }

    /// The names of the tables in [`Self::uses_with_upserts`], in lower case and without their schemas.
    pub fn table_names(&self) -> Vec<String> {
        self.uses_with_upserts().filter_map(|one| Some(one.path().pop()?.to_lowercase())).collect()
    }

    /// Whether the statement skips locked rows anywhere.
    pub fn skips_locked(&self) -> bool {
        self.blocks().iter().any(Block::skips_locked)
    }

    /// Whether the statement has LIMIT or FETCH anywhere, so that other rows may take the place of those that it would choose
    /// now.
    pub fn has_limit(&self) -> bool {
        self.outline.cursor().has("LIMIT FETCH")
    }

    /// The statement, without the `variables` that only a statement in stored code can see.
    fn scope(&self) -> Scope<'_> {
        Scope { outline: &self.outline, variables: None }
    }

    /// Whether the token with this index may be a part of a column's name, and is no keyword, type or function.
    fn is_column_name(&self, at: usize) -> bool {
        let all = self.outline.cursor();

        // A name after `::`, AS or COLLATE is a type, an alias or a collation.
        let is_type = all.follows_punct(at, b':') || all.follows(at, "AS COLLATE");
        all.is_name(at) && !is_type && !all.is_call(all.end_of_name(at)) && !is_keyword(all, at)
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

    /// Whether a token may depend on any column of a table. That is so for NATURAL, and for the name of a generated column, which
    /// may be computed from any other column.
    fn may_mean_any_column(&self, at: usize, table: &Table) -> bool {
        let all = self.outline.cursor();
        let is_generated =
            |name: String| table.insert_order.iter().any(|one| all.dialect().is_same_name(&name, one));
        let is_stored = self.column(at, table).is_some();
        all.is(at, "NATURAL") || (!is_stored && all.name(at).is_some_and(is_generated))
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
        // Every second token is a dot.
        self.name().indexes().step_by(2).filter_map(|at| self.name().name(at)).collect()
    }

    /// Whether this is the first table that a write is known to change.
    ///
    /// Usually that is the first table of the block. A MySQL join may change any of its tables, so there it is the first one that
    /// a qualified assignment (`SET b.n = 1`) or the target list of a DELETE (`DELETE b FROM a JOIN b`) names.
    pub fn is_target(&self) -> bool {
        if !self.block.verb.writes() {
            return false;
        }
        let mut tables = self.block.sources.iter().filter(|source| source.table().is_some());
        let is_this = |target: &Source| std::ptr::eq(self.source, target);
        let is_mysql_join = self.conditions.outline.may_assign_joined_tables() && tables.clone().count() > 1;
        if is_mysql_join {
            // If the statement names no table, the target is unknown.
            return tables.find(|table| self.is_named_as_target(table)).is_some_and(is_this);
        }

        // In a block without tables, this use is the target of an upsert, which is not among the block's sources.
        tables.next().is_none_or(is_this)
    }

    /// Whether a qualified assignment of this block, or the target list of its DELETE, has the alias or name of `source`.
    fn is_named_as_target(&self, source: &Source) -> bool {
        let name = |at: usize| self.conditions.outline.cursor().lower_name(at);

        // A qualified target ends in the three tokens `table . column`. Take the first of them.
        let qualified = self.block.assignments.iter().filter(|one| one.target.len() > 2);
        let assigned_tables = qualified.map(|one| one.target.end - 3);
        let deleted_tables = self.block.deleted.iter().copied();
        deleted_tables.chain(assigned_tables).any(|at| name(at) == source.reference().and_then(name))
    }

    /// Whether its query block has SKIP LOCKED.
    pub fn skips_locked(&self) -> bool {
        self.block.skips_locked()
    }

    /// Whether the statement only reads these rows. That is false for the target of a write, and for the subquery of a *claim*,
    /// which writes the rows that it selects: `UPDATE jobs SET … WHERE id IN (SELECT id FROM jobs … FOR UPDATE SKIP LOCKED)`.
    pub fn is_only_read(&self) -> bool {
        let is_written = |other: TableUse<'_>| other.is_target() && other.path() == self.path();
        let is_claim = self.skips_locked() && self.conditions.uses().any(is_written);
        !self.is_target() && !is_claim
    }

    /// Whether the statement has a common table expression of this name, so that the name may not mean a table at all.
    pub fn may_be_common_table(&self) -> bool {
        self.conditions.outline.may_be_common_table(&self.name().span())
    }

    /// Whether a locking clause of its query block applies to this table.
    pub fn is_locked(&self) -> bool {
        let names_it = |name: &Span| self.conditions.outline.part(name).last_name() == self.reference();

        // A clause without `OF …` applies to all tables of its block.
        let applies = |clause: &LockClause| clause.tables.is_empty() || clause.tables.iter().any(names_it);
        self.block.locking.iter().any(applies)
    }

    /// What the statement says about the rows of this table, which includes the predicate that they must meet.
    pub fn restriction(&self) -> Restriction {
        SourceUse { scope: self.conditions.scope(), block: self.block, source: self.source }.restriction()
    }

    /// The rows of this table that the statement may use. For the target of an upsert, those are the rows that its values may
    /// conflict with.
    pub fn predicate(&self, table: &Table) -> Predicate {
        match &self.block.insert {
            // If the conflicting rows are not known, the default is `Predicate::Unknown`, which any row may meet.
            Some(insert) => self.conflicting_rows(insert, table).unwrap_or_default(),
            None => self.restriction().predicate,
        }
    }

    /// Whether one of the conjuncts uses columns of this table, and of no other. In the module's example, `o.shop = 7` is such a
    /// conjunct for `orders`, and `i.order_id = o.id` is not.
    pub fn has_own_condition(&self, table: &Table) -> bool {
        let all = self.conditions.outline.cursor();
        let is_about_it = |conjunct: &Conjunct| {
            // A name before a dot is a qualifier. A column is this table's own if the table has it, and any qualifier may mean
            // the table.
            let is_name = |at: &usize| self.conditions.is_column_name(*at) && !all.is_punct(at + 1, b'.');
            let is_own = |at: usize| {
                self.conditions.column(at, table).is_some()
                    && (!all.follows_punct(at, b'.') || self.is_qualifier(at - 2))
            };
            // SELECT is kept among the names. It is no column, so a conjunct with a subquery fails the test.
            let mut names =
                conjunct.span.clone().filter(|at| is_name(at) || all.is(*at, "SELECT")).peekable();
            names.peek().is_some() && names.all(is_own)
        };
        !self.may_be_common_table() && self.conjuncts().into_iter().any(is_about_it)
    }

    /// The columns of this table that the statement names anywhere. `None` if it may use all, as with `*`.
    pub fn used_columns(&self, table: &Table) -> Option<Vec<String>> {
        let conditions = self.conditions;
        let all = conditions.outline.cursor();
        let reference = self.reference();
        let has_other_qualifier =
            |at: usize| all.follows_punct(at, b'.') && at > 1 && !self.is_qualifier(at - 2);

        // A star means all columns if it is a whole item of the select list or of RETURNING, or has this table's qualifier. In
        // `count(*)` and in a product, it stands for no column.
        let is_star = |at: usize| {
            let is_item = self.block.results.contains(&(at..at + 1));
            let has_own_qualifier = || all.follows_punct(at, b'.') && !has_other_qualifier(at);
            all.is_punct(at, b'*') && (is_item || has_own_qualifier())
        };

        // In PostgreSQL a table's own name stands for its whole row, as in `to_json(t)`. That is not so if a column has that
        // name, if a dot follows, or where the statement introduces the table or its alias.
        let is_whole_row = |at: usize| {
            let is_table_name =
                |one: TableUse<'_>| one.name().span().contains(&at) || one.source.alias == Some(at);
            all.is_name(at)
                && all.name(at) == reference
                && conditions.column(at, table).is_none()
                && !all.is_punct(at + 1, b'.')
                && !conditions.uses().any(is_table_name)
        };

        // `TABLE t` is short for `SELECT * FROM t`.
        if self.block.verb == Verb::Table || all.indexes().any(|at| is_star(at) || is_whole_row(at)) {
            return None;
        }

        // The first token begins the statement, and is no column.
        conditions.columns_among((1..all.len()).filter(|at| !has_other_qualifier(*at)), table)
    }

    /// The tokens of the table's dotted name.
    fn name(&self) -> Cursor<'a> {
        self.conditions.outline.part(self.source.table().unwrap_or(&(0..0)))
    }

    /// The name or alias that qualifies its columns.
    fn reference(&self) -> Option<String> {
        self.conditions.outline.cursor().name(self.source.reference()?)
    }

    /// Whether the token with this index, which stands before a dot, may mean this table. A token that is no name may do so: on
    /// PostgreSQL it can close a row in parentheses, as in `(t).c`.
    fn is_qualifier(&self, at: usize) -> bool {
        let all = self.conditions.outline.cursor();
        all.name(at).zip(self.reference()).is_none_or(|(name, own)| all.dialect().is_same_name(&name, &own))
    }

    /// Whether a column's dotted name has no qualifier, or that of this table.
    fn may_own(&self, column: &Span) -> bool {
        column.len() == 1 || self.conditions.outline.part(column).qualifier() == self.reference()
    }
}
