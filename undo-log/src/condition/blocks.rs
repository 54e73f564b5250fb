//! Finds a statement's query blocks: each SELECT, UPDATE and DELETE, with its tables and clauses. Positions are indexes
//! into its tokens.

use super::Words;
use crate::token::Kind;
use std::ops::Range;

/// The most query blocks in a statement.
const MAX_BLOCKS: usize = 64;
/// The words of a join operator.
const JOINS: &str = "JOIN INNER LEFT RIGHT FULL CROSS NATURAL OUTER STRAIGHT_JOIN";
/// The words that may follow a table's name and are no alias.
const AFTER_NAME: &str = "ON USING USE FORCE IGNORE TABLESAMPLE FOR";

/// One SELECT, UPDATE or DELETE.
#[derive(Default)]
pub(super) struct Block {
    /// It is an UPDATE or DELETE.
    pub writes: bool,
    pub sources: Vec<Source>,
    /// It reads one table and nothing else.
    pub is_single: bool,
    /// WHERE, and the ON conditions of inner joins.
    filters: Vec<Range<usize>>,
    /// The conjuncts of WHERE that equate a column with constants. They also reject the row of NULLs that an outer join makes.
    equalities: Vec<Range<usize>>,
    /// What follows FOR or LOCK in each locking clause.
    pub locking: Vec<Range<usize>>,
    /// It has a right or full join.
    is_opaque: bool,
    /// The list after ORDER BY.
    pub order: Option<Range<usize>>,
    pub has_limit: bool,
    pub skips_locked: bool,
    /// The limit, if it takes the first rows of the table in that order.
    pub limit: Option<Range<usize>>,
    /// Everything that takes part in choosing rows.
    pub choosing: Vec<Range<usize>>,
}

/// A name in a list of tables.
pub(super) struct Source {
    pub name: Range<usize>,
    /// The token that qualifies its columns.
    pub reference: usize,
    /// Set if it is the right side of a LEFT JOIN: the ON condition, or nothing.
    outer: Option<Option<Range<usize>>>,
}

impl Block {
    /// The conditions that a row must meet to affect the result. Most of WHERE does not count for the right side of a LEFT JOIN,
    /// where a row that fails it still keeps a row of NULLs out.
    pub fn conditions_on(&self, source: &Source) -> impl Iterator<Item = Range<usize>> {
        match &source.outer {
            _ if self.is_opaque => self.equalities.clone(),
            Some(on) => on.iter().chain(&self.equalities).cloned().collect(),
            None => self.filters.clone(),
        }
        .into_iter()
    }
}

/// `None` if a table may be used in another way.
pub(super) fn all(words: Words<'_>) -> Option<Vec<Block>> {
    let mut blocks = Vec::new();
    for (at, token) in words.tokens.iter().enumerate() {
        let begins = at == 0 || words.follows(at, b'(') || words.follows(at, b')');
        if token.conditional
            || words.is(at, "TABLE")
            || begins && words.is(at, "MERGE")
            || blocks.len() > MAX_BLOCKS
        {
            return None;
        }
        if words.is(at, "SELECT") || begins && words.is(at, "UPDATE DELETE") {
            blocks.push(block(words, at)?);
        }
    }
    Some(blocks)
}

/// Whether a clause of a query block starts here.
fn is_clause(words: Words<'_>, at: usize) -> bool {
    let is_count = |at| words.is_kind(at, &[Kind::Number, Kind::Param]);
    words.is(at, "WHERE HAVING LIMIT FETCH INTO RETURNING SET")
        || words.is(at, "FROM") && !words.is(at - 1, "DISTINCT")
        || words.is(at, "GROUP ORDER") && words.is(at + 1, "BY") && !words.is(at - 1, "FOR")
        || words.is(at, "USING") && !words.is_punct(at + 1, b'(')
        || words.is(at, "OFFSET") && is_count(at + 1)
        || words.is(at, "WINDOW") && words.is(at + 2, "AS")
        || words.is(at, "FOR") && words.is(at + 1, "UPDATE SHARE NO KEY")
        || words.is(at, "LOCK") && words.is(at + 1, "IN")
}

fn block(words: Words<'_>, verb: usize) -> Option<Block> {
    let ends = |at: &usize| {
        words.is_punct(*at, b')')
            || words.is_punct(*at, b';')
            || words.is(*at, "UNION EXCEPT INTERSECT")
            || words.is(*at, "ON") && words.is(at + 1, "DUPLICATE CONFLICT")
    };
    let end = words.top_level(verb + 1..words.tokens.len()).find(ends).unwrap_or(words.tokens.len());
    let starts = words.top_level(verb + 1..end).filter(|at| is_clause(words, *at));
    let bounds: Vec<usize> = std::iter::once(verb).chain(starts).chain([end]).collect();
    let mut block = Block { writes: !words.is(verb, "SELECT"), ..Block::default() };
    // The ORDER BY of a set operation is about its result.
    let (mut items, mut takes_rows) =
        (0, verb == 0 || !words.is(verb - 1, "UNION EXCEPT INTERSECT ALL DISTINCT"));
    for pair in bounds.windows(2) {
        let (clause, body) = (pair[0], pair[0] + 1..pair[1]);
        if words.is(clause, "UPDATE FROM USING") {
            items += tables(words, body.clone(), &mut block)?;
        } else if words.is(clause, "SELECT") {
            // An aggregate or DISTINCT makes one result row of many.
            takes_rows &=
                !body.clone().any(|at| words.is_punct(at, b'(') || words.is(at, "DISTINCT DISTINCTROW"));
        } else if words.is(clause, "WHERE") {
            block.filters.push(body.clone());
            // With USING, an unqualified name may stand for the other table's column.
            let is_equality = |conjunct: &Range<usize>| {
                words
                    .compared_columns(conjunct.clone())
                    .is_some_and(|(names, _)| names.iter().all(|name| words.follows(*name, b'.')))
            };
            block.equalities.extend(words.conjuncts(body.clone()).into_iter().filter(is_equality));
        } else if words.is(clause, "FOR LOCK") {
            block.locking.push(body.clone());
        } else if words.is(clause, "ORDER") {
            let list = body.start + 1..body.end;
            let is_position =
                |at| words.is_kind(at, &[Kind::Number]) && (at == list.start || words.follows(at, b','));
            let by_position = words.top_level(list.clone()).any(is_position);
            // It may order by a column of the select list.
            block.choosing.push(verb..bounds[1]);
            takes_rows &= !by_position;
            block.order = Some(list);
        } else if words.is(clause, "LIMIT FETCH") {
            let is_plain =
                if words.is(clause, "LIMIT") { body.len() == 1 } else { words.is(body.end - 1, "ONLY") };
            (block.has_limit, block.limit) = (true, is_plain.then_some(clause..body.end));
        }
        takes_rows &= !words.is(clause, "GROUP HAVING WINDOW OFFSET");
        if words.is(clause, "UPDATE FROM USING WHERE GROUP HAVING ORDER") {
            block.choosing.push(body);
        }
    }
    block.skips_locked =
        words.top_level(verb..end).any(|at| words.is(at, "SKIP") && words.is(at + 1, "LOCKED"));
    block.is_single = items == 1 && block.sources.len() == 1;
    block.limit.take_if(|_| !takes_rows);
    Some(block)
}

/// Reads a list of joined tables into the block, and returns the number of its items.
fn tables(words: Words<'_>, list: Range<usize>, block: &mut Block) -> Option<usize> {
    let is_join = |at: usize| {
        words.is(at, JOINS)
            && !(words.is(at, "LEFT RIGHT") && words.is_punct(at + 1, b'('))
            && !words.is(at - 1, "FOR")
    };
    let separates = |at: &usize| words.is_punct(*at, b',') || is_join(*at);
    let (mut start, mut count) = (list.start, 0);
    while start < list.end {
        let first = (start..list.end).find(|at| !separates(at))?;
        let end = words.top_level(first..list.end).find(separates).unwrap_or(list.end);
        let joins = |kinds| (start..first).any(|at| words.is(at, kinds));
        let mut ons = words.top_level(first..end).filter(|at| words.is(*at, "ON"));
        let on = ons.next().map(|at| at + 1..end);
        // Two conditions in a row belong to nested joins.
        if ons.next().is_some() {
            return None;
        }
        block.is_opaque |= joins("RIGHT FULL");
        block.filters.extend(on.clone().filter(|_| !joins("LEFT")));
        let item = first..on.as_ref().map_or(end, |on| on.start - 1);
        if let Some((name, reference)) = named(words, item)? {
            block.sources.push(Source { name, reference, outer: joins("LEFT").then_some(on) });
        }
        (start, count) = (end, count + 1);
    }
    Some(count)
}

/// The name and reference of an item, unless it is a subquery or a function. The outer `None`: it is not understood.
fn named(words: Words<'_>, item: Range<usize>) -> Option<Option<(Range<usize>, usize)>> {
    let first = item.clone().find(|at| !words.is(*at, "LATERAL ONLY LOW_PRIORITY IGNORE"))?;
    if words.is_punct(first, b'(') {
        let inner = item.into_iter().skip_while(|at| *at < first).find(|at| !words.is_punct(*at, b'('))?;
        // `((SELECT …) a JOIN b)` starts like a subquery.
        let is_query = words.is(inner, "SELECT WITH VALUES")
            && (first..inner).all(|open| {
                !words.top_level(open + 1..words.next(open)).any(|at| open + 1 < inner && words.is(at, JOINS))
            });
        return is_query.then_some(None);
    }
    let last = Some(words.end_of_name(first)).filter(|_| words.is_name(first))?;
    if words.is_punct(last + 1, b'(') || words.is(first, "DUAL") && first == last {
        return Some(None);
    }
    let mut at = last + 1;
    if words.is(at, "PARTITION") && words.is_punct(at + 1, b'(') {
        at = words.next(at + 1);
    }
    at += usize::from(at < item.end && words.is(at, "AS"));
    let alias = Some(at).filter(|at| *at < item.end && words.is_name(*at) && !words.is(*at, AFTER_NAME));
    let rest = alias.map_or(at, |alias| alias + 1);
    // A list after the alias would rename the columns.
    let is_understood = rest >= item.end || words.is(rest, "USING USE FORCE IGNORE");
    is_understood.then(|| Some((first..last + 1, alias.unwrap_or(last))))
}
