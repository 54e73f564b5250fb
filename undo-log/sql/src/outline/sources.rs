//! Reads a list of tables: its tables, derived tables and functions, with their aliases, hints and joins.
//!
//! Each of them becomes a `Source` of its `Block`, which is one SELECT or write. Subqueries are not read here. `reader.add_query`
//! notes one for later, and `reader.expression` does that for those in an expression. The error `Unknown` marks syntax that
//! cannot be read.
//!
//! A `Cursor` is a run of tokens. Its `is(at, "A B")` tests whether the token at that index is one of those keywords.
//! `inside(at)` gives the tokens in the parenthesis that opens there, and `next(at)` the index after that token or parenthesis.
//! `unwrapped` removes the parentheses around a whole run, and `end_of_name` gives the last token of a dotted name.
//!
//! The result is a flat list. Each source has the join operator before it, and gets that join's condition once it is read. In `a
//! LEFT JOIN (b JOIN c ON x) ON y`, the first condition `x` goes to `c`, and `y` goes to `b`. A source's `joined_end` is the
//! index after the right side of its join, which is 3 for `b`.

use super::{
    Block, Join, JoinCondition, Source, SourceKind, Unknown,
    conjuncts::conjuncts,
    queries::{BlockReader, is_derived_table},
};
use crate::token::{Cursor, Dialect, Span};

/// A join operator.
struct JoinOperator {
    join: Join,
    is_natural: bool,
    /// The token after it.
    end: usize,
}

/// Adds the sources of a list to its block. Joins in parentheses are flattened.
pub(super) fn read<'a>(
    reader: &mut BlockReader<'a>,
    list: Cursor<'a>,
    block: &mut Block,
) -> Result<(), Unknown> {
    if list.dialect() == Dialect::MySql && list.len() == 1 && list.is(0, "DUAL") {
        return Ok(());
    }

    // The first source has no operator before it, and counts as an inner join.
    let mut operator = JoinOperator { join: Join::Inner, is_natural: false, end: 0 };
    // Two stacks of indexes into `block.sources`. `open_joins` has the sources whose join still lacks its condition. `groups` has
    // the first source in each open parenthesis.
    let mut open_joins = Vec::new();
    let mut groups = Vec::new();
    loop {
        let index = block.sources.len();

        // Enter the parentheses around a join. Those around a query belong to the source.
        let mut at = operator.end;
        while let Some(inner) = list.inside(at) {
            let content = inner.unwrapped();
            if is_derived_table(content) {
                break;
            }
            block.has_nested_joins = true;

            // This source is the first in each of the parentheses that were entered.
            let start = content.span().start - list.span().start;
            groups.extend((at..start).map(|_| index));
            at = start;
        }
        block.sources.push(Source { joined_end: index + 1, ..source(reader, list, &operator, &mut at)? });

        // A natural join gets no condition.
        if !operator.is_natural {
            open_joins.push(index);
        }

        // Read the conditions that follow it. A second one, or one after a parenthesis, belongs to an enclosing join.
        loop {
            let condition = if list.is_punct(at, b')') {
                // A join inside the parenthesis can get no condition after its end.
                let first = groups.pop().unwrap_or(index);
                open_joins.retain(|open| *open <= first);
                at += 1;
                continue;
            } else if list.is(at, "ON") {
                let condition = list.skip(at + 1);
                let condition = condition.before(end_of_condition(condition));
                if condition.is_empty() {
                    return Err(Unknown::at(list.skip(at), "an empty join condition"));
                }
                reader.expression(condition)?;
                at += 1 + condition.len();

                // The conjuncts are the parts of the condition that AND joins.
                JoinCondition::On(condition.span(), conjuncts(condition))
            } else if list.is(at, "USING") && list.is_punct(at + 1, b'(') {
                let columns = list.part(at + 2..list.next(at + 1) - 1).span();
                at = list.next(at + 1);
                JoinCondition::Using(columns)
            } else {
                break;
            };

            // The condition belongs to the latest join that has none. That join's right side ends with the current source.
            let joined = open_joins.pop().unwrap_or(index);
            block.has_nested_joins |= joined != index;
            block.sources[joined].condition = condition;
            block.sources[joined].joined_end = index + 1;
        }

        if at >= list.len() {
            return Ok(());
        }
        operator = join_operator(list, at)
            .ok_or_else(|| Unknown::at(list.skip(at), "unknown syntax after a table"))?;
    }
}

/// The comma or join operator that begins at this token.
fn join_operator(list: Cursor<'_>, at: usize) -> Option<JoinOperator> {
    if list.is_punct(at, b',') {
        return Some(JoinOperator { join: Join::Inner, is_natural: false, end: at + 1 });
    }
    // On MySQL, FULL is a name.
    let (kinds, last_words) = match list.dialect() {
        Dialect::MySql => ("NATURAL INNER CROSS LEFT RIGHT OUTER", "JOIN STRAIGHT_JOIN"),
        Dialect::Postgres => ("NATURAL INNER CROSS LEFT RIGHT OUTER FULL", "JOIN"),
    };
    // At most three words come before JOIN, as in `NATURAL LEFT OUTER JOIN`.
    let last = (at..at + 4).find(|at| !list.is(*at, kinds)).filter(|last| list.is(*last, last_words))?;
    let words = list.part(at..last);
    let sides = [("LEFT", Join::Left), ("RIGHT", Join::Right), ("FULL", Join::Full)];
    let join = sides.into_iter().find(|(word, _)| words.has(word)).map_or(Join::Inner, |(_, join)| join);
    Some(JoinOperator { join, is_natural: words.has("NATURAL"), end: last + 1 })
}

/// The length of the ON condition with which these tokens begin.
fn end_of_condition(rest: Cursor<'_>) -> usize {
    let ends = |at: &usize| {
        rest.is_punct(*at, b')') || rest.is(*at, "ON USING") || join_operator(rest, *at).is_some()
    };
    rest.top_level().find(ends).unwrap_or(rest.len())
}

/// Reads the source that begins at the token `at`, and moves `at` behind it. `read` then fills in its `joined_end`, and any ON or
/// USING condition.
fn source<'a>(
    reader: &mut BlockReader<'a>,
    list: Cursor<'a>,
    operator: &JoinOperator,
    at: &mut usize,
) -> Result<Source, Unknown> {
    let is_postgres = list.dialect() == Dialect::Postgres;
    let is_lateral = list.is(*at, "LATERAL") && (is_postgres || list.is_punct(*at + 1, b'('));
    if is_lateral {
        *at += 1;
    }
    let kind = kind(reader, list, at)?;

    // Read `[PARTITION (…)] [[AS] alias [(columns)]] [TABLESAMPLE …] [index hints]`. With PARTITION or TABLESAMPLE the source is
    // *partial*: only some rows of its table count.
    let mut is_partial = !is_postgres && list.is(*at, "PARTITION") && list.is_punct(*at + 1, b'(');
    if is_partial {
        *at = list.next(*at + 1);
    }
    let has_as = list.is(*at, "AS");
    if has_as {
        *at += 1;
    }

    // Without AS, a name is an alias unless it begins what may follow a table.
    let is_keyword = list.is(*at, "ON USING FOR WITH ORDER GROUP")
        || list.is(*at, if is_postgres { "TABLESAMPLE" } else { "USE FORCE IGNORE" });
    let begins_other_syntax = is_keyword || join_operator(list, *at).is_some();
    let is_alias = list.is_name(*at) && (has_as || !begins_other_syntax);
    let mut alias = None;
    if is_alias {
        alias = Some(list.span().start + *at);
        *at += 1;
    }
    let renames_columns = (is_alias || has_as) && list.is_punct(*at, b'(');
    if renames_columns {
        reader.expression(list.part(*at..list.next(*at)))?;
        *at = list.next(*at);
    }
    while is_postgres && list.is(*at, "TABLESAMPLE REPEATABLE") {
        let open = if list.is(*at, "TABLESAMPLE") { list.end_of_name(*at + 1) + 1 } else { *at + 1 };
        let arguments =
            list.inside(open).ok_or_else(|| Unknown::at(list.skip(*at), "a malformed TABLESAMPLE"))?;
        reader.expression(arguments)?;
        *at = list.next(open);
        is_partial = true;
    }
    let hints = index_hints(list, at)?;
    let condition = if operator.is_natural { JoinCondition::Natural } else { JoinCondition::None };
    Ok(Source {
        kind,
        alias,
        renames_columns,
        is_lateral,
        is_partial,
        hints,
        join: operator.join,
        condition,
        joined_end: 0,
    })
}

/// Reads MySQL's index hints, such as `FORCE INDEX (a)`, and moves `at` behind them.
fn index_hints(list: Cursor<'_>, at: &mut usize) -> Result<Span, Unknown> {
    let first = *at;
    while list.is(*at, "USE FORCE IGNORE") && list.is(*at + 1, "INDEX KEY") {
        // Skip `FOR JOIN`, `FOR ORDER BY` or `FOR GROUP BY`, up to the list of indexes.
        let mut open = *at + 2;
        while list.is(open, "FOR JOIN ORDER GROUP BY") {
            open += 1;
        }
        if list.inside(open).is_none() {
            return Err(Unknown::at(list.skip(*at), "a malformed index hint"));
        }
        *at = list.next(open);
    }
    Ok(list.part(first..*at).span())
}

/// Reads a table's name, a query in parentheses or a call, and moves `at` behind it.
fn kind<'a>(reader: &mut BlockReader<'a>, list: Cursor<'a>, at: &mut usize) -> Result<SourceKind, Unknown> {
    let is_postgres = list.dialect() == Dialect::Postgres;
    if let Some(query) = list.inside(*at).map(Cursor::unwrapped).filter(|query| is_derived_table(*query)) {
        reader.add_query(query);
        *at = list.next(*at);
        return Ok(SourceKind::Derived(query.span()));
    }
    if is_postgres && list.is(*at, "ONLY") {
        *at += 1;
        if let Some(name) = list.inside(*at).filter(|name| name.is_dotted_name()) {
            *at = list.next(*at);
            return Ok(SourceKind::Table(name.span()));
        }
    }
    if !list.is_name(*at) || list.is(*at, "SELECT TABLE JOIN ON") {
        return Err(Unknown::at(list.skip(*at), "something other than a table"));
    }
    let first = *at;
    let is_list_of_functions = list.is_phrase(first, "ROWS FROM");
    *at = if is_list_of_functions { first + 2 } else { list.end_of_name(first) + 1 };
    if list.is_punct(*at, b'(') {
        let end = list.next(*at);
        reader.expression(list.part(*at..end))?;
        *at = if list.is_phrase(end, "WITH ORDINALITY") { end + 2 } else { end };
        return Ok(SourceKind::Function);
    }
    let name = list.part(first..*at);
    // PostgreSQL's `t *` includes the inheriting tables, which is the default anyway.
    if is_postgres && list.is_punct(*at, b'*') {
        *at += 1;
    }
    Ok(SourceKind::Table(name.span()))
}
