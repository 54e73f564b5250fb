//! A locking read in a derived table, which ORMs send for a lock with LIMIT and eager loading:
//! `SELECT … FROM (SELECT … LIMIT 1 FOR UPDATE) a LEFT JOIN … [FOR UPDATE]`.
//!
//! A `Locking` describes a locking read: its tables, and where its clauses are. The proxy uses it to write the queries that find
//! the keys of the locked rows. Here it describes the inner query, and `Nested` adds the read around that. A *block* is one
//! SELECT of the statement.

use super::{
    Calls, KnownFunctions, Locking, classify_calls, locked, locking, plain_statement, returns_found_rows,
};
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::{Block, ClauseKind, Outline, SourceKind},
};
use std::ops::Range;

/// The read around a derived table. Positions are byte offsets into its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nested {
    /// The derived table's query.
    pub inner: Range<usize>,
    /// Its alias.
    pub alias: Range<usize>,
    /// How many of [`Locking::tables`] are in it. The others are locked by the outer read.
    pub tables: usize,
    /// The offset of the outer FROM.
    pub from: usize,
    /// The outer ORDER BY, or an empty range.
    pub order: Range<usize>,
}

/// Repeats the locking clause of `SELECT … FROM (SELECT … LIMIT 1) a … FOR UPDATE` inside the derived table, so that
/// `nested_locks` can analyze the result. Sequelize sends this form to lock the derived table's rows. None for any other
/// statement.
///
/// It does not matter whether the server would apply the outer clause to the derived table, because it never runs the client's
/// original text. The proxy locks the rows itself, and replaces a locking read that has a LIMIT by a read of exactly those rows.
pub fn with_inner_clause(sql: &[u8], mode: SqlMode) -> Option<Vec<u8>> {
    let outline = outline(sql, mode).ok()?;
    let (outer, inner) = blocks(&outline)?;
    if inner.clause(ClauseKind::Limit).is_none() || outline.locking_clauses() != 1 {
        return None;
    }
    let clause = outline.bytes(&outer.locking.first()?.span);
    let (before, after) = sql.split_at(outline.bytes(&inner.span).end);
    Some([before, b" ", &sql[clause], after].concat())
}

/// The outer and the inner block of a SELECT whose first source is a derived table.
fn blocks<'o>(outline: &'o Outline<'_>) -> Option<(&'o Block, &'o Block)> {
    let outer = plain_statement(outline)?;
    let SourceKind::Derived(query) = &outer.sources.first()?.kind else { return None };
    // Only one parenthesis may stand between FROM and that query.
    if query.start != outer.tables.start + 1 {
        return None;
    }
    let inner = outline.block_of(query).ok()??;
    Some((outer, inner))
}

/// Analyzes a SELECT whose first source is a derived table with a locking clause. Returns `None` for any other statement, and for
/// one whose locked rows cannot be found.
pub fn nested_locks(sql: &[u8], mode: SqlMode) -> Option<Locking> {
    let outline = outline(sql, mode).ok()?;
    let (outer, inner) = blocks(&outline)?;

    // Analyze the derived table as a locking read of its own.
    let known = KnownFunctions::default();
    let mut locking = locking(&outline, inner, known)?;
    // The inner read must return one result for each row (`plain`), have no SKIP LOCKED (`skips`), and be no join whose rows are
    // found only by the keys of all its tables together (`by_matches`). Besides its clause, only the outer read may have one.
    let has_other_clause = outer.locking.len() > 1 || outline.locking_clauses() != 1 + outer.locking.len();
    if !locking.plain || locking.skips || locking.by_matches || has_other_clause {
        return None;
    }

    // Record where the outer read's parts are. `end` is its locking clause, or its end if it has none.
    let end = outer.start_of(&[ClauseKind::Locking]);
    let order = outer.clause(ClauseKind::OrderBy).map_or(end, |order| order.span.start)..end;
    locking.nested = Some(Box::new(Nested {
        inner: outline.bytes(&inner.span),
        alias: outline.cursor().one(outer.sources[0].alias?).bytes(),
        tables: locking.tables.len(),
        from: outline.bytes(&outer.clause(ClauseKind::From)?.span).start,
        order: outline.bytes(&order),
    }));
    if let [clause] = &outer.locking[..] {
        // The outer read locks its other tables too. Both clauses must take the same kind of lock, and the outer rows must follow
        // from the inner ones. So the outer read must have no subquery, grouping, limit, `OF` list or unknown function.
        let is_same =
            sql[outline.bytes(&(end..outer.span.end))].eq_ignore_ascii_case(&sql[locking.clause.clone()]);
        let has_subquery = outline.blocks().ok()?.len() > 1 + outline.blocks_in(&inner.span).ok()?.len();
        let is_selective = !returns_found_rows(&outline, outer)
            || outer.has_limit()
            || outer.clause(ClauseKind::Offset).is_some()
            || !clause.tables.is_empty();
        if !is_same
            || has_subquery
            || is_selective
            || !matches!(classify_calls(outline.part(&outer.span), known), Calls::Deterministic)
        {
            return None;
        }
        for source in &outer.sources[1..] {
            locking.tables.push(locked(&outline, outer, source)?);
        }
    }
    // The outer read returns any number of rows for each inner one.
    locking.plain = false;
    Some(locking)
}
