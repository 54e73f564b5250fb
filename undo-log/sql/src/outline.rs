//! The outline of a statement: its query blocks, with their tables, conditions, assignments, results and locking clauses.
//!
//! This is the only reader of the structure of queries and writes, and it serves both dialects. Every other analysis is a function of
//! the outline. It is no syntax tree: an expression is only a [`Span`] of tokens, whose bytes can be copied into another query.
//!
//! ```text
//! UPDATE stock s SET n = n - 1 WHERE s.item = ? AND shop IN (SELECT id FROM shop)
//!
//! block UPDATE   source stock, alias s    assignment n = «n - 1»    conjuncts «s.item» = «?», «shop» IN «(SELECT …)»
//! block SELECT   result «id»              source shop
//! ```
//!
//! # What it does not understand
//!
//! An expression may have any syntax, because the outline looks only for the subqueries in it. Anything else that does not fit
//! the grammar is [`Unknown`], and [`Outline::blocks`] then returns that in place of the blocks. So a caller cannot take a table
//! that was not understood for one that is not there.
//!
//! # Terms
//!
//! A *block* is one SELECT, TABLE, VALUES or write. A *source* is one of its tables, derived tables or table functions. A
//! *conjunct* is one of the parts of a condition that AND joins. A `Span` or a `usize` counts tokens, unless it is said to be in
//! bytes. A `Cursor` is a view of consecutive tokens. Its `top_level` skips what is inside parentheses, and its `tuple` gives the
//! items of one list in parentheses.

mod block;
mod clauses;
mod conjuncts;
mod insert;
mod queries;
mod sources;
mod statement;

pub use block::{
    Assignment, Block, Clause, ClauseKind, Comparison, Conjunct, Insert, InsertedRows, Join, JoinCondition,
    LockClause, LockStrength, LockWait, OnConflict, Operator, Source, SourceKind, Verb,
};
pub(crate) use clauses::is_locking_clause;
pub(crate) use conjuncts::{conjuncts, disjuncts, first_loose_operator};
pub(crate) use queries::is_subquery;
pub use statement::{Statement, StatementKind, statement_options};

use crate::token::{Cursor, Dialect, Kind, Span, TokenList};
use queries::BlockReader;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Whether [`blind_queries`] has been called. Only tests do that.
static IS_BLIND: AtomicBool = AtomicBool::new(false);

/// Makes each later query that names a table [`Unknown`]. Tests show with it that a part which cannot be read costs only a wait or
/// an error. It has no effect in a release build.
#[doc(hidden)]
pub fn blind_queries() {
    IS_BLIND.store(true, Relaxed);
}

/// A common table expression.
pub(crate) struct CommonTable {
    /// The token of its name.
    pub name: usize,
    /// Its statement, without the parentheses.
    pub body: Span,
}

/// A part of a text that the outline cannot read. It may concern any row of every table that the text can reach.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}, at '{word}'")]
pub struct Unknown {
    /// What was found, as a noun phrase.
    pub what: &'static str,
    /// The token at which it begins.
    pub word: String,
}

impl Unknown {
    fn at(tokens: Cursor<'_>, what: &'static str) -> Self {
        let word = match tokens.spelling(0) {
            [] => "the end".to_owned(),
            word => String::from_utf8_lossy(word).chars().take(40).collect(),
        };
        Self { what, word }
    }
}

/// The structure of a text of one or more statements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outline<'a> {
    tokens: TokenList<'a>,
    statements: Vec<Statement>,
    /// In the order of the text.
    blocks: Result<Vec<Block>, Unknown>,
    /// The name of each common table expression, in the order of the text.
    common_tables: Vec<usize>,
}

impl<'a> Outline<'a> {
    /// Reads a client's text.
    pub fn new(tokens: TokenList<'a>) -> Self {
        let statements = statement::statements(tokens.cursor());
        let (mut blocks, common_tables) = BlockReader::of_statements(&tokens, &statements);
        if cfg!(debug_assertions)
            && IS_BLIND.load(Relaxed)
            && let Ok(all) = &blocks
            && all.iter().all(|block| !block.verb.writes())
            && all.iter().flat_map(|block| &block.sources).any(|source| source.table().is_some())
        {
            blocks = Err(Unknown::at(tokens.cursor(), "a query under a blind outline"));
        }
        Self { tokens, statements, blocks, common_tables }
    }

    /// Reads what stands between two semicolons in a routine's body, such as `IF a THEN SELECT b INTO c FROM t`.
    pub fn in_routine(part: Cursor<'a>) -> Self {
        let tokens = part.to_list();
        let (blocks, common_tables) = BlockReader::of_routine(&tokens);
        Self { tokens, statements: Vec::new(), blocks, common_tables }
    }

    /// The same outline for a text in which some tokens are spelled in another way. The number of tokens must be the same,
    /// because the outline refers to them by index.
    pub fn respelled<'b>(&self, tokens: TokenList<'b>) -> Outline<'b> {
        debug_assert_eq!(tokens.cursor().len(), self.cursor().len());
        let statements = self.statements.clone();
        let common_tables = self.common_tables.clone();
        Outline { tokens, statements, blocks: self.blocks.clone(), common_tables }
    }

    /// All tokens. An index into them is what the outline's other types store.
    pub fn cursor(&self) -> Cursor<'_> {
        self.tokens.cursor()
    }

    /// The tokens of one of its parts.
    pub fn part(&self, span: &Span) -> Cursor<'_> {
        self.cursor().part(span.clone())
    }

    /// The bytes of one of its parts.
    pub fn bytes(&self, span: &Span) -> Range<usize> {
        self.part(span).bytes()
    }

    /// The statements of the text, without empty ones at its end.
    pub fn statements(&self) -> &[Statement] {
        &self.statements
    }

    /// The statement, if the text has exactly one.
    pub fn statement(&self) -> Option<&Statement> {
        self.statements.first().filter(|_| self.statements.len() == 1)
    }

    /// Each SELECT, TABLE, VALUES and write in the text, in order.
    pub fn blocks(&self) -> Result<&[Block], &Unknown> {
        self.blocks.as_deref()
    }

    /// The blocks that begin within a span.
    pub fn blocks_in(&self, span: &Span) -> Result<&[Block], &Unknown> {
        let all = self.blocks()?;
        let index_of = |token: usize| all.partition_point(|block| block.span.start < token);
        Ok(&all[index_of(span.start)..index_of(span.end)])
    }

    /// The block that consists of exactly these tokens. A query with a set operator has none.
    pub fn block_of(&self, span: &Span) -> Result<Option<&Block>, &Unknown> {
        Ok(self.blocks_in(span)?.first().filter(|block| block.span == *span))
    }

    /// The block of the only statement's own verb, as opposed to those of its WITH clause and subqueries. `Ok(None)` for several
    /// statements, a set operation, or a command that is no query or write.
    pub fn main_block(&self) -> Result<Option<&Block>, &Unknown> {
        let Some(verb) = self.statement().and_then(|statement| statement.verb) else {
            return self.blocks().map(|_| None);
        };
        let block = self.blocks_in(&(verb..verb + 1))?.first();
        let all = self.cursor();
        // If anything but `)` and `;` follows the block, it is only a part of the statement, such as the first operand of a
        // UNION.
        Ok(block.filter(|block| (block.span.end..all.len()).all(|at| all.is_any_punct(at, b");"))))
    }

    /// The block of the only statement, if that has no WITH clause, parentheses or set operator.
    pub fn sole_block(&self) -> Option<&Block> {
        self.block_of(&self.statement()?.span).ok()?
    }

    /// The sources that a block's first locking clause locks. `None` if its `OF` list names anything but sources of the block.
    pub fn locked_sources<'b>(&self, block: &'b Block) -> Option<Vec<&'b Source>> {
        let all = self.cursor();
        let Some(clause) = block.locking.first() else { return Some(Vec::new()) };

        // `clause.tables` is the list after `OF`. Without one, the clause locks all sources. A source's `reference` is its alias,
        // or else the last part of its table's name.
        if clause.tables.is_empty() {
            return Some(block.sources.iter().collect());
        }
        let named = clause.tables.iter().map(|name| {
            let name = all.name(name.start).filter(|_| name.len() == 1)?;
            let is_same = |reference: String| all.dialect().is_same_name(&reference, &name);
            block.sources.iter().find(|one| one.reference().and_then(|at| all.name(at)).is_some_and(is_same))
        });
        named.collect()
    }

    /// The value of `column = value`, or those of `column IN (values)`.
    pub fn listed_values(&self, comparison: &Comparison) -> Option<Vec<Cursor<'_>>> {
        let value = self.part(&comparison.value);
        match comparison.operator {
            Operator::Equal => Some(vec![value]),
            Operator::In => value.tuple(),
            Operator::EqualsAny | Operator::Other => None,
        }
    }

    /// The columns that an INSERT names, which may be none. `None` if it names anything else, such as a field of a composite
    /// column on PostgreSQL.
    pub fn inserted_columns(&self, insert: &Insert) -> Option<Vec<String>> {
        let names = match (&insert.rows, &insert.columns) {
            (InsertedRows::Assigned(list), _) => list.iter().map(|one| self.part(&one.target)).collect(),
            // The span includes the parentheses, so two tokens are an empty list.
            (_, Some(list)) if list.len() > 2 => self.part(list).tuple()?,
            (..) => Vec::new(),
        };
        let is_column =
            |name: Cursor<'_>| name.len() == 1 || name.dialect() == Dialect::MySql && name.is_dotted_name();
        names.into_iter().map(|name| name.last_name().filter(|_| is_column(name))).collect()
    }

    /// The values of each row of an INSERT, if its text lists them.
    pub fn inserted_values(&self, insert: &Insert) -> Option<Vec<Vec<Cursor<'_>>>> {
        match &insert.rows {
            InsertedRows::Values(rows) => self.part(rows).items().into_iter().map(Cursor::tuple).collect(),
            InsertedRows::Assigned(list) => {
                Some(vec![list.iter().map(|one| self.part(&one.value)).collect()])
            }
            InsertedRows::Query(_) | InsertedRows::Defaults => None,
        }
    }

    /// The part that it cannot read, if the text has a query or a write. Other commands, such as DDL, have no outline by design.
    pub fn unknown_in_query(&self) -> Option<&Unknown> {
        let has_command = self.statements.iter().any(|statement| statement.kind == StatementKind::Command);
        self.blocks().err().filter(|_| !has_command)
    }

    /// Whether an UPDATE may assign the columns of any of its tables, as on MySQL, and not only those of the first.
    pub(crate) fn may_assign_joined_tables(&self) -> bool {
        self.cursor().dialect() == Dialect::MySql
    }

    /// Whether a table's name may mean a common table expression of the text.
    pub fn may_be_common_table(&self, name: &Span) -> bool {
        let all = self.cursor();
        let is_same = |defined: &usize| all.lower_name(*defined) == all.lower_name(name.start);
        name.len() == 1 && self.common_tables.iter().any(is_same)
    }

    /// Each common table expression of the text, in order.
    pub(crate) fn common_tables(&self) -> impl Iterator<Item = CommonTable> {
        let all = self.cursor();
        self.common_tables.iter().filter_map(move |name| {
            let rest = all.skip(*name);

            // The body is the first parenthesis after either `AS` or `MATERIALIZED`. An earlier one is a list of columns.
            let open = rest
                .top_level()
                .find(|at| rest.follows(*at, "AS MATERIALIZED") && rest.is_punct(*at, b'('))?;
            Some(CommonTable { name: *name, body: rest.inside(open)?.span() })
        })
    }

    /// The common table expression that a table's name means: the nearest one that is complete before it, and still in scope.
    pub(crate) fn common_table(&self, name: &Span) -> Option<CommonTable> {
        let all = self.cursor();
        let wanted = all.name(name.start).filter(|_| name.len() == 1)?;
        let is_meant = |table: &CommonTable| {
            let rest = all.skip(table.name);
            // The scope ends with the parenthesis or the statement that contains the WITH clause.
            let scope_end = rest.top_level().find(|at| rest.is_any_punct(*at, b");")).unwrap_or(rest.len());
            all.name(table.name).is_some_and(|own| all.dialect().is_same_name(&own, &wanted))
                && (table.body.end..table.name + scope_end).contains(&name.start)
        };
        self.common_tables().filter(is_meant).last()
    }

    /// The names that a WITH clause defines itself, and not within its queries.
    pub(crate) fn common_tables_of(&self, with: &Span) -> Vec<String> {
        let clause = self.part(with);
        let is_defined = |at: &usize| self.common_tables.binary_search(&(with.start + at)).is_ok();
        clause.top_level().filter(is_defined).filter_map(|at| clause.name(at)).collect()
    }

    /// The number of locking clauses in its statements. It is counted from the tokens, so it is also known if the blocks are not.
    pub fn locking_clauses(&self) -> usize {
        let count = |tokens: Cursor<'_>| tokens.indexes().filter(|at| is_locking_clause(tokens, *at)).count();
        self.statements.iter().map(|statement| count(self.part(&statement.span))).sum()
    }

    /// Whether one of its locking clauses has NOWAIT. In a text without blocks, such as LOCK TABLE, that keyword counts anywhere.
    pub fn is_nowait(&self) -> bool {
        let has_clause = |blocks: &[Block]| {
            blocks.iter().flat_map(|block| &block.locking).any(|clause| clause.wait == LockWait::NoWait)
        };
        self.blocks().map_or_else(|_| self.cursor().has("NOWAIT"), has_clause)
    }

    /// Whether a locking read may also use rows of tables that it does not lock. It may if it has several blocks, or a locking
    /// clause with an `OF` list, or if its blocks are unknown.
    pub fn may_read_unlocked_tables(&self) -> bool {
        !matches!(self.blocks(), Ok([block]) if block.locking.iter().all(|clause| clause.tables.is_empty()))
    }

    /// Whether the text has a version comment, which is MySQL's `/*! … */`. Parts of the text must then not be copied, since they
    /// may end inside the comment.
    pub fn has_version_comment(&self) -> bool {
        self.cursor().tokens().iter().any(|token| token.conditional)
    }

    /// The byte offset of each parameter, in order.
    pub fn parameters(&self) -> Vec<usize> {
        let all = self.cursor().tokens().iter();
        all.filter(|token| token.kind == Kind::Param).map(|token| token.start).collect()
    }
}
