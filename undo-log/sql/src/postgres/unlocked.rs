//! Turns a write or locking read into a query that finds its rows in advance, and waits for no row lock.
//!
//! For example, `UPDATE t SET n = 0 WHERE a = 1` becomes `SELECT <keys> FROM t WHERE a = 1`. The proxy waits for the global locks
//! of those keys before the statement takes its row locks.
//!
//! An `Outline` is the structure of a statement's text. Each of its *blocks* is one SELECT, INSERT, UPDATE or DELETE with its
//! clauses.

use super::{constants::is_constant, functions::may_run_twice};
use crate::{
    outline::{ClauseKind, LockWait, Outline, Verb},
    token::Span,
};

/// Whether all of a statement but its SET and RETURNING lists can be evaluated twice: once by such a query, and once by the
/// statement itself.
pub fn is_repeatable(outline: &Outline<'_>) -> bool {
    let Ok(Some(block)) = outline.main_block() else { return false };
    let all = outline.cursor().before(block.start_of(&[ClauseKind::Returning]));
    let set = block.clause(ClauseKind::Set).map_or(0..0, |clause| clause.span.clone());
    may_run_twice(all.before(set.start)) && may_run_twice(all.skip(set.end))
}

/// An UPDATE or DELETE as a query with this select list.
pub fn as_select(outline: &Outline<'_>, list: &str) -> Option<String> {
    let block = outline.main_block().ok()??;
    let further_tables = match block.verb {
        Verb::Update => block.clause(ClauseKind::From),
        Verb::Delete => block.clause(ClauseKind::Using),
        _ => return None,
    };
    let with = outline.cursor().before(block.span.start).text();
    let mut query = format!("{with} SELECT {list} FROM {}", outline.part(&block.tables).text());
    if let Some(tables) = further_tables {
        query += &format!(" , {}", outline.part(&tables.body).text());
    }
    if let Some(condition) = block.clause(ClauseKind::Where) {
        query += &format!(" {}", outline.part(&condition.span).text());
    }
    Some(query)
}

/// The text of the query of an INSERT, with a cast for each bare value in its select list. `type_at` gives the type of the
/// INSERT's column at a position. The caller uses this text as a subquery, to find the rows that the INSERT proposes. In `INSERT
/// INTO t (day) SELECT '2024-01-01'`, the server gives the literal the type of `day`. In a subquery, it would be text without the
/// cast.
pub fn with_typed_values<'t>(
    outline: &Outline<'_>,
    query: &Span,
    type_at: impl Fn(usize) -> Option<&'t str>,
) -> Option<String> {
    let first = outline.blocks_in(query).ok()?.first().filter(|block| block.span.start == query.start);
    let results = first.into_iter().flat_map(|block| &block.results).map(|result| outline.part(result));
    // After a star, the positions are unknown.
    let placed = results.take_while(|result| !result.follows_punct(result.len(), b'*')).enumerate();
    // A bare value is one token, perhaps after a minus. A longer item may have an alias, as in `1 AS n`, which cannot stand
    // inside the cast.
    let bare = placed.filter(|(_, result)| result.len() <= 2 && is_constant(*result));
    let casts =
        bare.filter_map(|(at, value)| Some((value.bytes(), format!("({})::{}", value.text(), type_at(at)?))));
    Some(outline.part(query).edited(casts.collect()))
}

/// The text of a query without its locking clauses. Those with SKIP LOCKED stay, because they choose the rows.
pub fn without_waits(outline: &Outline<'_>) -> Option<String> {
    let clauses = outline.blocks().ok()?.iter().flat_map(|block| &block.locking);
    let waiting = clauses.filter(|clause| clause.wait != LockWait::SkipLocked);
    let removals = waiting.map(|clause| (outline.bytes(&clause.span), String::new()));
    Some(outline.cursor().without_semicolons().edited(removals.collect()))
}
