//! A locking read in a derived table, which ORMs send for a lock with LIMIT and eager loading:
//! `SELECT … FROM (SELECT … LIMIT 1 FOR UPDATE) a LEFT JOIN … [FOR UPDATE]`.

use super::{JOINS, Locking, OTHER, Tokens};
use crate::table::Builtins;
use crate::{
    mysql::sql::{SqlMode, tokens},
    token::Kind,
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

/// Repeats the locking clause of `SELECT … FROM (SELECT … LIMIT 1) a … FOR UPDATE` inside the derived table.
/// Sequelize sends this form to lock those rows. None for any other statement.
///
/// A read with LIMIT is replaced by one of the locked rows, so the server never runs the original.
pub fn with_inner_clause(sql: &[u8], mode: SqlMode) -> Option<Vec<u8>> {
    let mut all = tokens(sql, mode).ok()?;
    all.pop_if(|last| last.is_punct(sql, b';'));
    let outer = Tokens { sql, tokens: &all };
    let depths = outer.depths();
    let from = (1..all.len()).find(|at| depths[*at] == 0 && outer.is(*at, "FROM"))?;
    let close = (from + 2..all.len()).find(|at| depths[*at] == 1 && outer.is_punct(*at, b')'))?;
    (from + 2..close).find(|at| depths[*at] == 1 && outer.is(*at, "LIMIT"))?;
    let clause = (0..all.len()).find(|at| outer.is_clause(*at)).filter(|at| *at > close)?;
    let (inner, rest) = sql.split_at(all[close - 1].end);
    Some([inner, b" ", &sql[all[clause].start..all.last()?.end], rest].concat())
}

/// Analyzes such a read. None for any other statement.
pub fn nested_locks(sql: &[u8], mode: SqlMode) -> Option<Locking> {
    let mut all = tokens(sql, mode).ok().filter(|_| std::str::from_utf8(sql).is_ok())?;
    all.pop_if(|last| last.is_punct(sql, b';'));
    let outer = Tokens { sql, tokens: &all };
    let depths = outer.depths();
    let top = |words: &[&str]| (1..all.len()).find(|at| depths[*at] == 0 && outer.any(*at, words));
    let from = top(&["FROM"]).filter(|from| outer.is(0, "SELECT") && outer.is_punct(from + 1, b'('))?;
    let close = (from + 2..all.len()).find(|at| depths[*at] == 1 && outer.is_punct(*at, b')'))?;
    let alias = close + 1 + usize::from(outer.is(close + 1, "AS"));
    outer.name(alias).filter(|_| !all.iter().any(|token| token.conditional))?;
    let clauses: Vec<usize> = (0..all.len()).filter(|at| outer.is_clause(*at)).collect();
    let (clause, outer_clause) = match *clauses.as_slice() {
        [inner] => (inner, None),
        [inner, last] if depths[last] == 0 => (inner, Some(last)),
        _ => return None,
    };
    let inner = Tokens { sql, tokens: &all[from + 2..close] };
    let mut locking =
        inner.locking(clause.checked_sub(from + 2).filter(|_| clause < close)?, Builtins::Common)?;
    if !locking.plain || locking.skips || locking.by_matches {
        return None;
    }
    let end = outer_clause.unwrap_or(all.len());
    let order = top(&["ORDER"]).filter(|order| *order < end);
    if order.is_some_and(|order| order <= alias) || end <= alias {
        return None;
    }
    locking.nested = Some(Box::new(Nested {
        inner: all[from + 2].start..all[close - 1].end,
        alias: all[alias].span(),
        tables: locking.tables.len(),
        from: all[from].start,
        order: order.map_or(all[end - 1].end, |order| all[order].start)..all[end - 1].end,
    }));
    if let Some(clause) = outer_clause {
        // Both must take the same kind of lock, and the outer rows must follow from the inner ones.
        let same =
            sql[all[clause].start..all[all.len() - 1].end].eq_ignore_ascii_case(&sql[locking.clause.clone()]);
        let subquery = (1..from).chain(close..end).any(|at| outer.is(at, "SELECT"));
        let selective = top(&OTHER).or(top(&["LIMIT", "FETCH", "OFFSET", "OF"])).is_some();
        if !same || subquery || selective || outer.unstable(Builtins::Common) {
            return None;
        }
        let joins_end = top(&["WHERE"]).or(order).unwrap_or(end);
        let first = (alias + 1..joins_end).find(|at| !outer.any(*at, &JOINS) && !outer.is_punct(*at, b','));
        if let Some(first) = first {
            locking.tables.extend(outer.items(first, joins_end, &depths)?);
        }
    }
    locking.params = all.iter().filter(|token| token.kind == Kind::Param).map(|token| token.start).collect();
    // The outer read returns any number of rows for each inner one.
    locking.plain = false;
    Some(locking)
}
