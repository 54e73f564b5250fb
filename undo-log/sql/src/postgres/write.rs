//! Finds the table, the assigned columns and the RETURNING clause of an INSERT, UPDATE or DELETE.
//!
//! The proxy captures a write's rows by adding columns to its RETURNING clause, or by appending such a clause.

use super::{contained::column_names, functions::is_unknown_call};
use crate::{
    outline::{self, ClauseKind, Outline},
    token::Cursor,
};
use std::ops::Range;

/// Analyzes a write. Returns `None` if the position of RETURNING is uncertain, or if that clause would miss some written rows, as
/// it does those of a second write in the WITH clause.
pub(super) fn write(outline: &Outline<'_>) -> Option<Write> {
    let all = outline.cursor();
    let statement = &outline.statement()?.span;
    let block = outline.main_block().ok()?.filter(|block| block.span.end == statement.end)?;
    if outline.blocks().ok()?.iter().filter(|block| block.verb.writes()).count() > 1 {
        return None;
    }
    let verb = match block.verb {
        outline::Verb::Insert => Verb::Insert,
        outline::Verb::Update => Verb::Update,
        outline::Verb::Delete => Verb::Delete,
        _ => return None,
    };
    // The proxy's own queries repeat the text from the table on, which would have an unmatched `)` after `ONLY (table)`.
    let (table, reference) = block.target().filter(|(table, _)| !all.is_punct(table.end, b')'))?;

    // Two names look like calls, because a parenthesis follows: the table in `INSERT INTO t (a)`, and `ON CONFLICT (a)`.
    let is_no_call = |at: usize| table.contains(&at) || all.is(at, "CONFLICT") && all.follows(at, "ON");
    let calls = all.indexes().any(|at| is_unknown_call(all, at) && !is_no_call(at));
    // A write is *contained* if it reaches only its own table (`super::contained`). One with a WITH clause or an unknown function
    // may reach others.
    let may_be_contained = block.span.start == statement.start && !calls;
    let assigned = block.assignments.iter().flat_map(|assignment| &assignment.columns);
    Some(Write {
        verb,
        table: quotable(all.at(table))?.bytes(),
        reference: all.one(reference).bytes(),
        assigned: assigned.map(|column| all.name(*column)).collect::<Option<_>>()?,
        returning: block.clause(ClauseKind::Returning).is_some(),
        end: outline.bytes(statement).end,
        values: all.has("VALUES"),
        calls,
        contained: if may_be_contained {
            column_names(all.skip(table.end), all.name(reference))
        } else {
            None
        },
    })
}

/// Returns a table's name if the proxy can read it, and can put it between `$atone$` quotes in its own queries.
pub(super) fn quotable(name: Cursor<'_>) -> Option<Cursor<'_>> {
    let is_readable = name.indexes().step_by(2).all(|at| name.name(at).is_some());
    let has_quote = name.sql()[name.bytes()].windows(7).any(|text| text == b"$atone$");
    (is_readable && !has_quote).then_some(name)
}

/// The kind of write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// INSERT.
    Insert,
    /// UPDATE.
    Update,
    /// DELETE.
    Delete,
}

/// An analyzed write. Positions are byte offsets into the statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// The kind of write.
    pub verb: Verb,
    /// The table as written.
    pub table: Range<usize>,
    /// The alias or table name that qualifies its columns, as written.
    pub reference: Range<usize>,
    /// Columns assigned by name, folded as the server folds them.
    pub assigned: Vec<String>,
    /// It has a RETURNING clause already.
    pub returning: bool,
    /// The end of the statement, before trailing whitespace and semicolons.
    pub end: usize,
    /// It has the keyword VALUES, as an INSERT that lists its rows does.
    pub values: bool,
    /// It calls functions that may write.
    pub calls: bool,
    /// Set if the write reaches nothing but its own table, provided that these names are columns of it. The caller must check
    /// that.
    pub contained: Option<Vec<String>>,
}
