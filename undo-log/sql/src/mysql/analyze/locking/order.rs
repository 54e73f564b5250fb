//! Decides whether a locking read's ORDER BY can be copied into the proxy's query for the keys of its rows. That query has
//! another select list than the read. An item of the read's select list is called a *result* here.
//!
//! With LIMIT, the order decides which rows are locked. In `SELECT price * 2 AS p … ORDER BY p LIMIT 1`, the name `p` would mean
//! nothing in the query for the keys. A position such as `ORDER BY 2` is replaced by its column.

use super::has_aggregate;
use crate::{
    outline::{Block, ClauseKind, Outline},
    token::{Cursor, Kind},
};
use std::ops::Range;

/// The replacements that the ORDER BY needs. For `SELECT a, b … ORDER BY 2`, that is the byte range of `2` with the byte range of
/// `b`. Returns `None` if an item may depend on the select list, or uses no column of a table. The read then gets no query for
/// its keys.
pub(super) fn positions(
    outline: &Outline<'_>,
    block: &Block,
    has_outer_join: bool,
) -> Option<Vec<(Range<usize>, Range<usize>)>> {
    let Some(order) = block.clause(ClauseKind::OrderBy) else { return Some(Vec::new()) };
    let results = Vec::from_iter(block.results.iter().map(|result| outline.part(result)));
    let aliases = Vec::from_iter(results.iter().filter_map(|result| possible_alias(*result)).map(comparable));
    // In an outer join with NATURAL or USING, the select list decides which table's column a shared name means. For example, in
    // `a LEFT JOIN b USING (id)`, `ORDER BY id` means `b.id` if that is selected, and otherwise `a.id`. They differ where `b` has
    // no match.
    let has_common_columns =
        has_outer_join && block.sources.iter().any(|source| source.condition.merges_columns());
    // Whether an unqualified name in ORDER BY may mean an item of the select list. A name that cannot be compared may match any
    // alias.
    let may_mean_result = |name: Cursor<'_>| {
        let name = comparable(name);
        has_common_columns || aliases.iter().any(|alias| alias.is_none() || name.is_none() || *alias == name)
    };

    let mut positions = Vec::new();
    for item in outline.part(&order.body).items() {
        // Drop the direction. A number is a position, and must stand for a plain column.
        let has_direction = item.follows(item.len(), "ASC DESC");
        let item = if has_direction { item.before(item.len() - 1) } else { item };
        if let Ok(position) = item.text().parse::<usize>() {
            positions.push((item.bytes(), column_at(&results, position)?.bytes()));
            continue;
        }
        // Any other item must use a column, no aggregate, and no name that may be an alias. An item without a column may be
        // `RAND()`, or a parameter that stands for a position.
        let names = Vec::from_iter(item.indexes().filter(|at| item.is_name(*at) && !item.is_call(*at)));
        let is_qualified = |at: usize| item.is_punct(at + 1, b'.') || item.follows_punct(at, b'.');
        if names.is_empty()
            || has_aggregate(item)
            || names.iter().any(|at| !is_qualified(*at) && may_mean_result(item.one(*at)))
        {
            return None;
        }
    }
    Some(positions)
}

/// The last token of a result, if it may give that a name. A string is its own column name, even without AS.
fn possible_alias(result: Cursor<'_>) -> Option<Cursor<'_>> {
    let last = result.len().checked_sub(1)?;
    let is_string = result.kind(last) == Some(Kind::String);
    let is_name_after_expression = result.is_name(last) && last > 0 && !result.follows_punct(last, b'.');
    let may_name = is_string || is_name_after_expression;
    may_name.then(|| result.one(last))
}

/// A name in lower case. `None` if the server may compare it in another way.
fn comparable(name: Cursor<'_>) -> Option<String> {
    name.lower_name(0).filter(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))
}

/// The column at a position of the select list, which counts from 1. `None` if it is an expression.
fn column_at<'a>(results: &[Cursor<'a>], position: usize) -> Option<Cursor<'a>> {
    let up_to = results.get(..position)?;
    let result = *up_to.last()?;
    let column = result.before(result.end_of_name(0) + 1);
    let is_column = result.is_name(0) && (column.len() == result.len() || result.is(column.len(), "AS"));
    // A star stands for an unknown number of columns.
    let has_star = up_to.iter().any(|result| result.follows_punct(result.len(), b'*'));
    (is_column && !has_star).then_some(column)
}
