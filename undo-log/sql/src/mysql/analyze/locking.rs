//! Analysis of locking reads: SELECT … FOR UPDATE, FOR SHARE and LOCK IN SHARE MODE. If the SQL shows which
//! tables are locked and how rows are selected, their keys can be queried first.
//!
//! The proxy needs the keys of the locked rows, to take or check their global locks. So it usually runs the read in two steps. The *key
//! query* has the read's FROM, WHERE and locking clause, and selects the keys. The *second run* is the client's own read, which must
//! return the same rows. If it might not, as with `SKIP LOCKED` or `LIMIT`, the proxy restricts it to the keys that it has found.
//!
//! For `SELECT name FROM job WHERE state = 'new' LIMIT 1 FOR UPDATE`, the key query may find the id 7, and the second run then asks
//! only for that row. This module says whether that scheme works for a read, and where in its text the parts for both queries are.
//!
//! An `Outline` is the structure of the statement. A `Block` is one SELECT in it, and a `Source` is one item of a block's FROM
//! clause. Their *spans* count tokens: `outline.part` gives a span's tokens, and `outline.bytes` its byte range. A *match* is one
//! row of a join, made of one row of each table.

mod nested;
mod order;

pub use nested::{Nested, nested_locks, with_inner_clause};

use super::{
    functions::unknown_calls,
    names::TableName,
    stability::{calls, is_clock, is_volatile},
};
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::{Block, ClauseKind, Join, JoinCondition, LockStrength, LockWait, Outline, Source, Verb},
    table::Builtins,
    token::{Cursor, Kind},
};
use std::ops::Range;

/// Whether a read locks rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Locks {
    /// It locks none.
    None,
    /// It locks rows that cannot be determined.
    Unclear,
    /// It locks rows of these tables.
    Of(Locking),
}

/// A read that locks the rows it returns. Positions are byte offsets into its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locking {
    /// The tables locked.
    pub tables: Vec<Locked>,
    /// The clause is FOR UPDATE, and not FOR SHARE or LOCK IN SHARE MODE.
    pub exclusive: bool,
    /// It has SKIP LOCKED, so a second run may find other rows.
    pub skips: bool,
    /// Its rows may depend on something that it does not lock: the time, a subquery, or a function that the proxy does not know.
    pub drifts: bool,
    /// It waits for locked rows: it has neither NOWAIT nor SKIP LOCKED.
    pub waits: bool,
    /// It returns one row per table row or join match, with no aggregation.
    pub plain: bool,
    /// It reads one table.
    pub single: bool,
    /// It has an outer join.
    pub outer: bool,
    /// It is a join whose matches can be found again only by the keys of all tables together, and it locks all those tables. For
    /// example, `a JOIN b … LIMIT 2 OFFSET 1` may return the pairs (1, 2) and (2, 1). Separate lists of keys for `a` and `b`
    /// would also admit the pair (1, 1).
    pub by_matches: bool,
    /// The offset of FROM.
    pub from: usize,
    /// The offset of WHERE, or of where it would be.
    pub condition: usize,
    /// The WHERE condition.
    pub filter: Option<Range<usize>>,
    /// ORDER BY.
    pub order: Option<Range<usize>>,
    /// LIMIT, or MariaDB's FETCH FIRST, with their OFFSET.
    pub limit: Option<Range<usize>>,
    /// The locking clause with its options.
    pub clause: Range<usize>,
    /// The offsets of the parameters.
    pub params: Vec<usize>,
    /// Each position in an ORDER BY before a LIMIT, with the column of the select list that it stands for. In `SELECT a, b …
    /// ORDER BY 2 LIMIT 1`, that is the `2` with the `b`. The key query has another select list, so it cannot use the position.
    pub positions: Vec<(Range<usize>, Range<usize>)>,
    /// The enclosing read, if the other fields describe a subquery in its FROM clause (a derived table).
    pub nested: Option<Box<Nested>>,
}

impl Locking {
    /// Whether a second run may find other rows even if none changed. It must then be restricted to the
    /// locked keys.
    pub fn varies(&self) -> bool {
        self.skips || self.drifts || self.limit.is_some()
    }
}

/// A table whose rows are locked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locked {
    /// Its name.
    pub name: TableName,
    /// The name or alias that qualifies its columns.
    pub reference: Range<usize>,
    /// Its index hint, or an empty range where one would be.
    pub hint: Range<usize>,
    /// The ON condition of its LEFT JOIN.
    pub on: Option<Range<usize>>,
}

/// The functions that a locking read may call, beyond those that all servers have built in.
#[derive(Debug, Clone, Copy, Default)]
pub struct KnownFunctions<'a> {
    /// The deterministic functions that this server, MySQL or MariaDB, has built in besides the common ones.
    pub builtins: Builtins,
    /// The names of further functions, in lower case. The catalog shows that they write and lock nothing. They may give another
    /// result each time.
    pub others: &'a [String],
}

/// The functions that merge several rows into one.
const AGGREGATES: &str = "COUNT SUM MIN MAX AVG GROUP_CONCAT BIT_AND BIT_OR BIT_XOR STD STDDEV STDDEV_POP STDDEV_SAMP VAR_POP \
    VAR_SAMP VARIANCE JSON_ARRAYAGG JSON_OBJECTAGG ANY_VALUE ST_COLLECT";

impl Locks {
    /// Analyzes one statement.
    pub fn of(outline: &Outline<'_>, known: KnownFunctions<'_>) -> Self {
        let clauses = outline.locking_clauses();
        if clauses == 0 {
            return Self::None;
        }

        // Only a single SELECT with one locking clause is analysed. Any other statement with such a clause is `Unclear`.
        let block = plain_statement(outline).filter(|_| clauses == 1);
        // `SELECT 1 FROM DUAL FOR UPDATE` has no row to lock.
        if block.is_some() && matches!(outline.blocks(), Ok([only]) if only.sources.is_empty()) {
            return Self::None;
        }
        block.and_then(|block| locking(outline, block, known)).map_or(Self::Unclear, Self::Of)
    }
}

/// Like [`Locks::of`], for a text.
pub fn locks(sql: &[u8], mode: SqlMode) -> Locks {
    locks_with(sql, mode, Builtins::Common)
}

/// Like [`locks`], for a server that has these further functions built in.
pub fn locks_with(sql: &[u8], mode: SqlMode, builtins: Builtins) -> Locks {
    outline(sql, mode)
        .map_or(Locks::Unclear, |outline| Locks::of(&outline, KnownFunctions { builtins, others: &[] }))
}

/// The block of a statement that is one SELECT and nothing else, so that queries can be made from parts of its text.
fn plain_statement<'o>(outline: &'o Outline<'_>) -> Option<&'o Block> {
    let all = outline.cursor();

    // The text up to the last token must be UTF-8, and must have no version comment (`/*!…*/`).
    let is_copyable =
        !outline.has_version_comment() && std::str::from_utf8(&all.sql()[..all.bytes().end]).is_ok();
    let block = outline.sole_block()?;
    (is_copyable && block.verb == Verb::Select).then_some(block)
}

/// Analyzes a SELECT with one locking clause. `None` if no query for its keys can be made from its text.
fn locking(outline: &Outline<'_>, block: &Block, known: KnownFunctions<'_>) -> Option<Locking> {
    // The locking clause must end the SELECT, and each result must come from rows that the key query can find.
    let [clause] = &block.locking[..] else { return None };
    let from = block.clause(ClauseKind::From)?;
    let filter = block.clause(ClauseKind::Where);
    let ends_select = block.verb == Verb::Select && clause.span.end == block.span.end;
    if !ends_select || !returns_found_rows(outline, block) {
        return None;
    }
    // The locking clause does not extend to a subquery. A subquery is allowed only in WHERE, where it adds no columns. The first
    // block in the span is the SELECT itself.
    let subqueries = &outline.blocks_in(&block.span).ok()?[1..];
    if !subqueries.iter().all(|query| filter.is_some_and(|filter| filter.span.contains(&query.span.start))) {
        return None;
    }
    let single = block.sources.len() == 1;
    let calls_unknown = match classify_calls(outline.part(&block.span), known) {
        Calls::Deterministic => false,
        Calls::Harmless => true,
        Calls::Unrepeatable => return None,
    };

    // The second run of a join evaluates its conditions again, and a function whose result is unknown may then give another one.
    // With a single table, the locked keys replace the condition.
    if calls_unknown && !single {
        return None;
    }

    // Describe all tables of the FROM clause as `items`, and those that the clause locks as `tables`. `FOR UPDATE OF` may name only some.
    let items =
        block.sources.iter().map(|source| locked(outline, block, source)).collect::<Option<Vec<_>>>()?;
    let tables = outline.locked_sources(block)?.into_iter().map(|source| locked(outline, block, source));
    let tables = tables.collect::<Option<Vec<_>>>().filter(|tables| !tables.is_empty())?;
    let has_join = |join: Join| block.sources.iter().any(|source| source.join == join);
    let outer = has_join(Join::Left) || has_join(Join::Right);

    // Find the tokens of LIMIT, OFFSET and FETCH, which end at the locking clause. With a limit, the order decides which rows are
    // locked, so the key query must be able to repeat the ORDER BY (`order::positions`).
    let offset = block.clause(ClauseKind::Offset);
    // MariaDB's OFFSET without LIMIT or FETCH is not analysed, so such a read is `Unclear`.
    if offset.is_some() && !block.has_limit() {
        return None;
    }
    let limit =
        block.start_of(&[ClauseKind::Limit, ClauseKind::Offset, ClauseKind::Fetch]).min(clause.span.start);
    let limit = outline.part(&(limit..clause.span.start));
    let positions = if block.has_limit() { order::positions(outline, block, outer)? } else { Vec::new() };

    // In `a LEFT JOIN b ON … FOR UPDATE SKIP LOCKED`, a skipped row of `b` yields NULLs in its place. The second run reproduces
    // that by adding the locked keys of `b` to that ON. So each LEFT JOIN needs an ON of its own, and RIGHT JOIN is not
    // supported. No ON is needed if only the first table is locked, since no row of a right side is skipped then.
    let skips = clause.wait == LockWait::SkipLocked;
    let has_plain_on =
        block.sources.iter().zip(&items).all(|(source, item)| source.join != Join::Left || item.on.is_some());
    let lacks_on = || !has_plain_on && tables != items[..1];
    if skips && (has_join(Join::Right) || lacks_on()) {
        return None;
    }

    // Per-table keys cannot exclude the join rows that an offset skipped, because other matches share those keys. The same holds
    // for the matches that SKIP LOCKED has left out of a LEFT JOIN. The second run then needs the keys of all tables of each
    // match, so all must be locked. `LIMIT offset, count` has two items.
    let has_offset = offset.is_some() || limit.items().len() > 1;
    let skips_in_left_join = skips && tables.iter().any(|table| table.on.is_some());
    let by_matches = (has_offset && !single) || skips_in_left_join;
    if by_matches && !items.iter().all(|item| tables.contains(item)) {
        return None;
    }

    // Describe the read. One that merges rows cannot be restricted to the locked keys, so its rows must not vary.
    let conditions = outline.part(&(from.span.start..filter.unwrap_or(from).span.end));
    let reads_clock = conditions.indexes().any(|at| is_clock(conditions, at));
    let merges_rows = outline.part(&block.modifiers).has("DISTINCT DISTINCTROW")
        || block.results.iter().any(|result| has_aggregate(outline.part(result)));
    let locking = Locking {
        tables,
        exclusive: clause.strength == LockStrength::Update,
        skips,
        drifts: calls_unknown || !subqueries.is_empty() || reads_clock,
        waits: clause.wait == LockWait::Wait,
        plain: !merges_rows,
        single,
        outer,
        by_matches,
        from: outline.bytes(&from.span).start,
        condition: outline.bytes(&from.span).end,
        filter: filter.map(|filter| outline.bytes(&filter.body)),
        order: block.clause(ClauseKind::OrderBy).map(|order| outline.bytes(&order.span)),
        limit: (!limit.is_empty()).then(|| limit.bytes()),
        clause: outline.bytes(&clause.span),
        params: outline.parameters(),
        positions,
        nested: None,
    };
    if merges_rows && locking.varies() { None } else { Some(locking) }
}

/// Whether a block has nothing that groups its rows, compares them in a window, or sends them elsewhere.
fn returns_found_rows(outline: &Outline<'_>, block: &Block) -> bool {
    use ClauseKind::{GroupBy, Having, Into, Procedure, Window};
    let tokens = outline.part(&block.span);
    let has_window_function =
        tokens.top_level().any(|at| tokens.is(at, "OVER") && tokens.follows_punct(at, b')'));
    block.first_clause(&[Into, GroupBy, Having, Window, Procedure]).is_none()
        && !has_window_function
        && !outline.part(&block.modifiers).has("SQL_CALC_FOUND_ROWS")
}

fn has_aggregate(expression: Cursor<'_>) -> bool {
    expression.indexes().any(|at| calls(expression, at, AGGREGATES))
}

/// The worst kind of function that a read calls.
enum Calls {
    /// All are built in and deterministic.
    Deterministic,
    /// One is among [`KnownFunctions::others`]. It writes and locks nothing, but its result is unknown.
    Harmless,
    /// One is not known at all, or two runs may find different rows because of a variable or a function such as `RAND()`.
    Unrepeatable,
}

fn classify_calls(read: Cursor<'_>, known: KnownFunctions<'_>) -> Calls {
    if read.indexes().any(|at| read.kind(at) == Some(Kind::Variable) || is_volatile(read, at)) {
        return Calls::Unrepeatable;
    }
    let mut worst = Calls::Deterministic;

    // `unknown_calls` leaves out the functions that all servers have built in, and here also the word `INDEX`, because the hint
    // `FORCE INDEX (a)` is no call.
    for at in unknown_calls(read, "INDEX") {
        // `is` matches only a bare word, and not one in quotes or after a schema. There the name of a built-in function may mean
        // a stored one.
        if read.is(at, known.builtins.names()) {
            continue;
        }
        if !read.lower_name(at).is_some_and(|name| known.others.contains(&name)) {
            return Calls::Unrepeatable;
        }
        worst = Calls::Harmless;
    }
    worst
}

/// One item of the FROM clause, as a table that can be locked. `None` unless it is a whole table, without a PARTITION clause
/// (`is_partial`).
fn locked(outline: &Outline<'_>, block: &Block, source: &Source) -> Option<Locked> {
    let name = TableName::of(outline.part(source.table().filter(|_| !source.is_partial)?))?;
    let on = match &source.condition {
        JoinCondition::On(on, _) if source.join == Join::Left && !block.has_nested_joins => {
            Some(outline.bytes(on))
        }
        _ => None,
    };

    // `hint` begins at the end of the token before the hints, so it includes the space between them.
    let unhinted = outline.cursor().before(source.hints.start).bytes().end;
    let hint = unhinted..outline.bytes(&source.hints).end;
    Some(Locked { name, reference: outline.bytes(&source.full_reference()?), hint, on })
}

#[cfg(test)]
mod tests;
