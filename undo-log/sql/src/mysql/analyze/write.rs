//! Analysis of an INSERT, REPLACE, UPDATE or DELETE: its names, and the byte ranges for image queries.
//!
//! [`super::cross_check`] has the third-party parser sqlparser confirm the names in a write of a basic form (`is_basic`). For the
//! other forms, which sqlparser knows only in part, the server's count of written rows is the only confirmation.
//!
//! An *image query* selects the rows of a write before or after it. It is put together from parts of the write's own text. The
//! *outline* is the structure of a statement: its query blocks, with their tables, conditions and clauses (`crate::outline`).

use super::{
    cross_check,
    forbidden::refuse_forbidden,
    join::{self, Join},
    names::TableName,
    pinned::pinned,
    rows::{Rows, Value},
    stability::is_stable,
};
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::{self, Block, ClauseKind, Insert, InsertedRows, Outline},
    token::Span,
    unsupported::Unsupported,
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
    /// The `tail` selects the same rows for the image query as for the write after it: it has no LIMIT, subquery, variable or
    /// volatile function. Otherwise the statement must be run on the keys of the captured rows.
    pub stable: bool,
    /// UPDATE, DELETE: the columns for which WHERE demands one value, each with that value, as in `WHERE id = 7`.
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
}

impl Write {
    /// Whether it is an INSERT that may succeed although a row with one of its unique values exists.
    pub fn is_upsert(&self) -> bool {
        self.verb == Verb::Insert && (self.ignore || self.conflict != Conflict::Keep)
    }

    /// Analyzes a statement whose [`super::Class`] is a write. `mode` is the one under which it was lexed.
    pub fn of(outline: &Outline<'_>, mode: SqlMode) -> Result<Self, Unsupported> {
        // The text must be one write that the outline understands.
        let all = outline.cursor();
        if std::str::from_utf8(&all.sql()[..all.bytes().end]).is_err() {
            return Err(Unsupported::new("a statement that is not valid UTF-8"));
        } else if outline.statements().len() > 1 {
            return Err(Unsupported::new("a multi-statement query"));
        } else if outline.has_version_comment() {
            return Err(Unsupported::new(super::classify::VERSION_COMMENT));
        }
        let not_understood =
            |unknown| Unsupported::new(format!("a write that the proxy cannot read ({unknown})"));
        let blocks = outline.blocks().map_err(not_understood)?;
        let no_write = || Unsupported::new("a statement that is not INSERT, REPLACE, UPDATE or DELETE");
        let statement = outline.statement().ok_or_else(no_write)?;
        let main = outline.main_block().map_err(not_understood)?;

        // The main block is the write itself, without its WITH clause. Nothing may follow it.
        let block = main.filter(|block| block.span.end == statement.span.end).ok_or_else(no_write)?;
        let verb = match block.verb {
            outline::Verb::Insert | outline::Verb::Replace => Verb::Insert,
            outline::Verb::Update => Verb::Update,
            outline::Verb::Delete => Verb::Delete,
            _ => return Err(no_write()),
        };

        // Fill in what all writes have.
        let with = statement.span.start..block.span.start;
        let params = outline.parameters();
        let targets = block.assignments.iter().map(|assignment| outline.part(&assignment.target));
        let values =
            block.assignments.iter().map(|assignment| Value::of(outline.part(&assignment.value), &params));
        let mut write = Self {
            verb,
            table: TableName { schema: None, name: String::new() },
            target: outline.bytes(&block.tables),
            with: (!with.is_empty()).then(|| outline.bytes(&with)),
            join: None,
            ignore: outline.part(&block.modifiers).has("IGNORE"),
            conflict: if block.verb == outline::Verb::Replace { Conflict::Replace } else { Conflict::Keep },
            assigned: targets.clone().map(|target| target.last_name().unwrap_or_default()).collect(),
            qualifiers: targets.map(|target| target.qualifier()).collect(),
            values: values.collect(),
            tail: None,
            order: None,
            limit: None,
            stable: true,
            pinned: Vec::new(),
            rows: Rows::default(),
            returning: block.clause(ClauseKind::Returning).is_some(),
            params,
            assigns_variable: all.indexes().any(|at| all.is_operator(at, b":=")),
            has_query: all.has("SELECT TABLE"),
        };

        // Add what depends on the verb, and then check the result.
        match &block.insert {
            Some(insert) => write.add_insert(outline, insert, mode)?,
            None => {
                write.add_tables(outline, block, &with)?;
                write.add_tail(outline, block);
            }
        }

        // Refuse the constructs that would make the capture wrong.
        refuse_forbidden(outline, blocks, block, &write.table)?;

        // Let the third-party parser sqlparser read the statement too, and refuse it if the two disagree.
        if with.is_empty() && is_basic(block) {
            cross_check::confirm(outline, block, &write)?;
        }
        Ok(write)
    }

    /// Fills in the table, the rows and the conflict handling of an INSERT or REPLACE.
    fn add_insert(
        &mut self,
        outline: &Outline<'_>,
        insert: &Insert,
        mode: SqlMode,
    ) -> Result<(), Unsupported> {
        if self.with.is_some() {
            return Err(Unsupported::new("WITH before INSERT"));
        }
        if insert.on_conflict.is_some() {
            if self.conflict == Conflict::Replace {
                return Err(Unsupported::new("REPLACE with ON DUPLICATE KEY UPDATE"));
            }
            self.conflict = Conflict::Update;
        }
        self.table = TableName::of_target(outline.part(&insert.table))?;
        self.target = outline.bytes(&insert.table);
        self.rows = Rows::of(outline, insert, &self.params, mode)?;
        Ok(())
    }

    /// Fills in the table or join of an UPDATE or DELETE.
    fn add_tables(&mut self, outline: &Outline<'_>, block: &Block, with: &Span) -> Result<(), Unsupported> {
        let tables = join::tables(outline, block, &outline.common_tables_of(with))?;
        let first = tables.sources.first().ok_or_else(|| Unsupported::new("a write to a derived table"))?;
        self.table = first.name.clone();
        if block.sources.len() > 1 {
            if self.verb == Verb::Delete && tables.deleted.is_empty() {
                return Err(Unsupported::new("a DELETE from a join that names no target"));
            }
            self.join = Some(tables);
        }
        Ok(())
    }

    /// Reads `[WHERE …] [ORDER BY …] [LIMIT …]`.
    fn add_tail(&mut self, outline: &Outline<'_>, block: &Block) {
        let first = block.start_of(&[ClauseKind::Where, ClauseKind::OrderBy, ClauseKind::Limit]);
        let tail = outline.part(&(first..block.span.end));
        let start_of = |kind| block.clause(kind).map(|clause| outline.bytes(&clause.span).start);
        self.tail = (!tail.is_empty()).then(|| tail.bytes());
        self.limit = start_of(ClauseKind::Limit);
        self.order = start_of(ClauseKind::OrderBy).map(|start| start..self.limit.unwrap_or(tail.bytes().end));
        self.stable = self.limit.is_none() && is_stable(tail);

        // With ORDER BY or LIMIT, `pinned` stays empty even if WHERE has such columns. The write then does not count as one that
        // names its row by key, and is captured in the general way.
        if self.order.is_none() && self.limit.is_none() {
            self.pinned = pinned(outline, block);
        }
    }
}

/// Whether a write has none of the syntax that sqlparser knows only in part: modifiers, joins, hints, upserts and queries.
fn is_basic(block: &Block) -> bool {
    // `is_partial` says that the table has a PARTITION clause. `deleted` has the targets of a `DELETE a, b FROM …`.
    let has_plain_table = match (&block.insert, &block.sources[..]) {
        (Some(insert), _) => {
            let has_more = insert.has_partition || insert.alias.is_some() || insert.on_conflict.is_some();
            block.verb == outline::Verb::Insert && !has_more && !matches!(insert.rows, InsertedRows::Query(_))
        }
        (None, [table]) => !table.is_partial && table.hints.is_empty() && !block.has_nested_joins,
        (None, _) => false,
    };
    has_plain_table && block.modifiers.is_empty() && block.deleted.is_empty()
}

/// Like [`Write::of`], for a text.
pub fn analyze_write(sql: &[u8], mode: SqlMode) -> Result<Write, Unsupported> {
    Write::of(&outline(sql, mode).map_err(|error| Unsupported::new(error.to_string()))?, mode)
}
