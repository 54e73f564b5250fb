//! Analyzes a query that the proxy runs ahead of a write, to tell whether the write will find the same rows.
//!
//! An example is the SELECT of an `INSERT … SELECT`, which the proxy runs first to learn the keys of the new rows. A query
//! *block* is one SELECT within it.
//!
//! Other sessions may write between the two runs. So the first run gets shared locks (`locked`), and the other methods say how
//! far its result can then be trusted. The *outline* is the query's parsed structure (`crate::outline`).

use super::{
    names::TableName,
    shared_locks::{lockable, with_shared_locks},
    stability::{RANDOM, advances_sequence, calls, is_clock},
};
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::{Block, ClauseKind, Outline, Verb},
    token::{Cursor, Kind, LISTED},
};
use std::ops::Range;

/// The words of outer joins, aggregates and the like. With one of them, a new table row can remove or change rows of the result.
const NOT_MONOTONE: &str = "LEFT RIGHT EXCEPT HAVING OVER OFFSET GROUP COUNT SUM MIN MAX AVG GROUP_CONCAT BIT_AND BIT_OR \
    BIT_XOR STD STDDEV STDDEV_POP STDDEV_SAMP VAR_POP VAR_SAMP VARIANCE JSON_ARRAYAGG JSON_OBJECTAGG";
/// Functions that change a sequence or a named lock.
const SIDE_EFFECTS: &str = "NEXTVAL SETVAL GET_LOCK RELEASE_LOCK";

/// Each SELECT and TABLE of a statement. `None` if some may be missing.
fn queries<'o>(outline: &'o Outline<'_>) -> Option<Vec<&'o Block>> {
    // The token list may omit the elements of a list after its first `LISTED`, and those may be subqueries. An omitted one
    // differs from a kept one only in its literals. A statement with `LISTED` blocks or more may have such a list.
    let blocks = outline.blocks().ok().filter(|blocks| blocks.len() < LISTED)?;
    Some(blocks.iter().filter(|block| matches!(block.verb, Verb::Select | Verb::Table)).collect())
}

/// The tables, views and common table expressions that the queries in a statement read. `None` if they are not all known.
pub fn tables_read(outline: &Outline<'_>) -> Option<Vec<TableName>> {
    let sources = queries(outline)?.into_iter().flat_map(|block| lockable(outline, block));
    sources.map(|source| TableName::of(outline.part(source.table()?))).collect()
}

/// The analysis of a query's text.
pub struct Selection<'a> {
    sql: &'a str,
    /// `None` if the text cannot be lexed.
    outline: Option<Outline<'a>>,
    /// The result of `tables_read`.
    tables: Option<Vec<TableName>>,
}

impl<'a> Selection<'a> {
    /// Analyzes a query, or a write with queries in it.
    pub fn of(sql: &'a str, mode: SqlMode) -> Self {
        let outline = outline(sql, mode).ok();
        Self { sql, tables: outline.as_ref().and_then(tables_read), outline }
    }

    /// The tables, views and common table expressions that it reads. None if they are not all known. The other methods then
    /// describe only what is known.
    pub fn tables(&self) -> Option<impl Iterator<Item = &TableName>> {
        self.tables.as_ref().map(|tables| tables.iter())
    }

    /// The text with a locking clause in every query block. `by_table` says that the server has `FOR SHARE OF`. A block
    /// with something that cannot be locked, such as JSON_TABLE or a system table, then names only its other tables.
    pub fn locked(&self, by_table: bool) -> String {
        let Some((outline, blocks)) = self.queries() else { return self.sql.to_owned() };
        let Range { start, end } = outline.cursor().bytes();
        [&self.sql[..start], &with_shared_locks(outline, &blocks, by_table), &self.sql[end..]].concat()
    }

    /// Whether other sessions can only add rows to its result, once the rows that it has found are locked.
    ///
    /// That holds for a query without tables. It also holds for a single block without an outer join, aggregate, window or limit.
    pub fn is_monotone(&self) -> bool {
        let Some((outline, blocks)) = self.queries() else { return false };
        self.tables.as_ref().is_some_and(Vec::is_empty)
            || blocks.len() == 1 && !outline.cursor().has(NOT_MONOTONE) && !self.has_limit()
    }

    /// Whether the same data may give another result.
    pub fn is_volatile(&self) -> bool {
        self.find(|all, at| calls(all, at, RANDOM) || is_clock(all, at)).is_some()
            || !self.assigned_variables().is_empty()
    }

    /// Whether it calls RAND. Two runs may then agree by chance, so that their agreement proves nothing.
    pub fn calls_rand(&self) -> bool {
        self.find(|all, at| calls(all, at, "RAND")).is_some()
    }

    /// The name of a function that chooses rows at random or has a side effect, so that the query must not run twice.
    pub fn unrepeatable_call(&self) -> Option<String> {
        let blocks = self.queries().map(|(_, blocks)| blocks).unwrap_or_default();
        let is_before_from = |at: usize| {
            let innermost = blocks.iter().rfind(|block| block.span.contains(&at));
            innermost.is_some_and(|block| at < block.start_of(&[ClauseKind::From]))
        };
        // A random value in the select list chooses no rows, unless LIMIT or HAVING may filter by it.
        let filters = self.has_limit() || self.find(|all, at| all.is(at, "HAVING")).is_some();
        let random = self.find(|all, at| calls(all, at, RANDOM) && (filters || !is_before_from(at)));
        match random.or_else(|| self.find(|all, at| calls(all, at, SIDE_EFFECTS))) {
            Some(call) => Some(format!("{}()", call.name(0)?.to_uppercase())),
            None => self.find(advances_sequence).map(|_| "NEXT VALUE".to_owned()),
        }
    }

    /// The user variables that it assigns with `:=`, as written.
    pub fn assigned_variables(&self) -> Vec<&'a str> {
        let Some(all) = self.outline.as_ref().map(Outline::cursor) else { return Vec::new() };
        let assigned =
            all.indexes().filter(|at| all.kind(*at) == Some(Kind::Variable) && all.is_punct(at + 1, b':'));
        assigned.map(|at| &self.sql[all.one(at).bytes()]).collect()
    }

    /// Whether it has a LIMIT or FETCH. The largest LIMIT does not count, because it only overrides `sql_select_limit`.
    fn has_limit(&self) -> bool {
        self.find(|all, at| all.is(at, "LIMIT FETCH") && all.one(at + 1).text().parse() != Ok(u64::MAX))
            .is_some()
    }

    fn queries(&self) -> Option<(&Outline<'a>, Vec<&Block>)> {
        let outline = self.outline.as_ref()?;
        Some((outline, queries(outline)?))
    }

    /// The first token that is wanted.
    fn find(&self, is_wanted: impl Fn(Cursor<'_>, usize) -> bool) -> Option<Cursor<'_>> {
        let all = self.outline.as_ref()?.cursor();
        all.indexes().find(|at| is_wanted(all, *at)).map(|at| all.one(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_classified_by_what_may_change_its_rows() {
        for (sql, monotone, volatile, unrepeatable) in [
            ("SELECT a FROM t JOIN u USING (id) LIMIT 18446744073709551615", true, false, false),
            ("SELECT 1 UNION SELECT 2", true, false, false),
            ("SELECT a FROM t LIMIT 1", false, false, false),
            ("SELECT MAX(a) FROM t", false, false, false),
            ("SELECT a FROM t LEFT JOIN u USING (id)", false, false, false),
            ("SELECT 1 FROM DUAL WHERE NOT EXISTS (SELECT 1 FROM u)", false, false, false),
            ("SELECT a, UUID() FROM t WHERE b < NOW()", true, true, false),
            ("SELECT @r := @r + 1 FROM t", true, true, false),
            ("SELECT a FROM t WHERE RAND() < 0.5", true, true, true),
            ("SELECT a, RAND() r FROM t ORDER BY r LIMIT 1", false, true, true),
            ("SELECT NEXT VALUE FOR s FROM t", true, false, true),
        ] {
            let query = Selection::of(sql, SqlMode::default());
            let found = (query.is_monotone(), query.is_volatile(), query.unrepeatable_call().is_some());
            assert_eq!(found, (monotone, volatile, unrepeatable), "{sql}");
        }
    }
}
