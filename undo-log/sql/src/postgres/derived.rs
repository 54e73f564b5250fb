//! A derived table whose rows a read locks. It gets extra columns that identify those rows, so a `*` over it must be
//! spelled out.
//!
//! An example is `SELECT * FROM (SELECT id FROM job LIMIT 1 FOR UPDATE) j`. The extra columns are added inside `j`. So that the
//! client does not get them, its `*` becomes `j.id`.
//!
//! A *source* is a table or derived table in a FROM clause, and a *block* is one SELECT (`crate::outline`). If the derived table
//! itself selects `*`, its column names are unknown. It then gets one more column with its whole row, and the outer star becomes
//! `(j."atone all").*`.

use crate::{
    outline::{Block, ClauseKind, Outline, Source},
    token::Cursor,
};
use std::ops::Range;

/// The extra column that holds a whole row, for a derived table that selects `*`.
const WHOLE_ROW: &str = "\"atone all\"";

/// How a read with such a table is rewritten. Positions are byte offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Derived {
    /// Its alias.
    pub alias: Range<usize>,
    /// Where the FROM of the derived table's own query begins.
    pub from: usize,
    /// How many of the read's locked tables are in the derived table. They come first in `Locking::tables`.
    pub tables: usize,
    /// Replacements, which keep the client's columns as they were.
    pub edits: Vec<(Range<usize>, String)>,
}

/// Plans the rewrite for the derived table `source` of the `outer` query. `inner` is that table's own query. Returns `None` if
/// extra columns in it could show in the result. The caller fills in `tables`.
pub(super) fn derived(
    outline: &Outline<'_>,
    outer: &Block,
    source: &Source,
    inner: &Block,
) -> Option<Derived> {
    let all = outline.cursor();
    let reference = source.reference()?;
    let alias = all.one(reference);
    let from = outline.bytes(&inner.clause(ClauseKind::From)?.span).start;

    // Spell out each star that covers it.
    let mut edits = Vec::new();
    let mut stars = Vec::new();
    for result in outer.results.iter().map(|result| outline.part(result)) {
        let is_bare = is_bare_star(result);
        let is_its_own = is_qualified_star(result) && result.name(0) == alias.name(0);
        if !is_bare && !is_its_own {
            continue;
        }
        // After USING or NATURAL, a `*` shows a common column only once, so it is not the same as each table's `t.*`.
        if is_bare && outer.sources.iter().any(|other| other.condition.merges_columns()) {
            return None;
        }

        // `j.*` becomes the columns of `j`. A bare `*` also covers the other sources, which keep a star each.
        let (own, whole_row) = columns(outline, inner, alias.text())?;
        let columns_of = |other: &Source| {
            Some(if other == source {
                own.clone()
            } else {
                format!("{}.*", all.one(other.reference()?).text())
            })
        };
        let covered = outer.sources.iter().filter(|other| is_bare || *other == source);
        let list = covered.map(columns_of).collect::<Option<Vec<_>>>()?.join(", ");
        edits.push((result.bytes(), format!(" {list} ")));

        // The whole-row column is added only once, at the first star.
        if stars.is_empty()
            && let Some(column) = whole_row
        {
            edits.push((from..from, column));
        }
        stars.push(result.span().start);
    }

    // Any other use of its whole row, such as `to_json(j)`, would show the extra columns. These do not use it: the alias's own
    // declaration, `j.column`, a name inside the inner query, and the stars that were just replaced.
    let uses_whole_row = |at: usize| {
        let declares = at == reference || all.follows(at, "AS") || all.follows_punct(at, b'.');
        let is_column = all.is_punct(at + 1, b'.') && !all.is_punct(at + 2, b'*');
        all.is_name(at)
            && all.name(at) == alias.name(0)
            && !declares
            && !is_column
            && !inner.span.contains(&at)
            && !stars.contains(&at)
    };

    // `FOR UPDATE OF j` does not use the row either. An empty inner select list is not supported.
    let mut before_locking = outer.span.start..outer.start_of(&[ClauseKind::Locking]);
    let is_hidden = !inner.results.is_empty() && !before_locking.any(uses_whole_row);
    is_hidden.then(|| Derived { alias: alias.bytes(), from, tables: 0, edits })
}

/// Spells out the columns of the derived table's `query` as a select list over `alias`. The second value is the text of a
/// whole-row column that must be added to the query, if the list needs one. `None` if a column has no known name, or shares its
/// name.
fn columns(outline: &Outline<'_>, query: &Block, alias: &str) -> Option<(String, Option<String>)> {
    let list = Vec::from_iter(query.results.iter().map(|result| outline.part(result)));
    let row = match (&list[..], &query.sources[..]) {
        ([only], [table]) if is_bare_star(*only) => Some(outline.cursor().one(table.reference()?)),
        ([only], _) if is_qualified_star(*only) => Some(only.one(0)),
        _ => None,
    };
    if let Some(row) = row {
        // Inside a call, `t.*` is one value and is not expanded.
        let extra = format!(", COALESCE({}.*) AS {WHOLE_ROW} ", row.text());
        return Some((format!("({alias}.{WHOLE_ROW}).*"), Some(extra)));
    }
    let mut names = Vec::new();
    let mut columns = Vec::new();
    for column in list {
        let last = column.len().checked_sub(1)?;
        let is_plain_column = column.is_dotted_name() && !column.is(last, "TRUE FALSE NULL");
        let has_name = is_plain_column || column.follows(last, "AS");
        let name = column.name(last)?;
        if !has_name || names.contains(&name) {
            return None;
        }
        names.push(name);
        columns.push(format!("{alias}.{}", column.one(last).text()));
    }
    Some((columns.join(", "), None))
}

fn is_bare_star(result: Cursor<'_>) -> bool {
    result.len() == 1 && result.is_punct(0, b'*')
}

/// Whether a result is `name.*`.
fn is_qualified_star(result: Cursor<'_>) -> bool {
    result.len() == 3 && result.is_punct(1, b'.') && result.is_punct(2, b'*')
}
