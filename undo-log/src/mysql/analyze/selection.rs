//! What decides the rows of a query that runs ahead of a write, and whether the write will find the same ones.

use super::{
    blocks::{Block, blocks, with_shared_locks},
    computed::RANDOM,
    functions::listed,
    names::TableName,
    stability::is_clock,
};
use crate::{
    mysql::sql::{SqlMode, tokens},
    token::{Kind, Token},
};

/// Words through which a new row can remove or change rows of the result.
const NOT_MONOTONE: &str = "LEFT RIGHT EXCEPT HAVING OVER OFFSET GROUP COUNT SUM MIN MAX AVG GROUP_CONCAT BIT_AND BIT_OR \
    BIT_XOR STD STDDEV STDDEV_POP STDDEV_SAMP VAR_POP VAR_SAMP VARIANCE JSON_ARRAYAGG JSON_OBJECTAGG";
const SIDE_EFFECTS: &str = "NEXTVAL SETVAL GET_LOCK RELEASE_LOCK";

/// The analysis of a query's text.
pub struct Selection<'a> {
    sql: &'a str,
    tokens: Vec<Token>,
    blocks: Option<Vec<Block>>,
}

impl<'a> Selection<'a> {
    /// Analyzes a query, or a write with queries in it.
    pub fn of(sql: &'a str, mode: SqlMode) -> Self {
        let tokens = tokens(sql.as_bytes(), mode).ok();
        let blocks = tokens.as_ref().and_then(|tokens| blocks(sql.as_bytes(), tokens));
        Self { sql, tokens: tokens.unwrap_or_default(), blocks }
    }

    /// The tables, views and common table expressions that it reads. None if they are not all known.
    pub fn tables(&self) -> Option<impl Iterator<Item = &TableName>> {
        Some(self.blocks.as_ref()?.iter().flat_map(|block| &block.tables).map(|(name, _)| name))
    }

    /// The text with a locking clause in every query block. `by_table`: the server has `FOR SHARE OF`.
    pub fn locked(&self, by_table: bool) -> String {
        with_shared_locks(self.sql, self.blocks.as_deref().unwrap_or_default(), by_table)
    }

    /// Whether other sessions can only add rows to its result, once the rows that it has found are locked.
    pub fn is_monotone(&self) -> bool {
        let reading = |blocks: &Vec<Block>| blocks.iter().filter(|block| !block.tables.is_empty()).count();
        self.blocks.as_ref().is_some_and(|blocks| {
            reading(blocks) == 0 || blocks.len() == 1 && !self.has(NOT_MONOTONE) && !self.has_limit()
        })
    }

    /// Whether the same data may give another result.
    pub fn is_volatile(&self) -> bool {
        self.calls(RANDOM).next().is_some()
            || self.words().any(is_clock)
            || !self.assigned_variables().is_empty()
    }

    /// Whether two runs may agree by chance.
    pub fn calls_rand(&self) -> bool {
        self.calls("RAND").next().is_some()
    }

    /// A function that chooses rows at random or has a side effect, so that the query must not run twice.
    pub fn unrepeatable_call(&self) -> Option<String> {
        let in_select_list = |call: &Token| {
            let block = self.blocks.iter().flatten().rfind(|block| block.span.contains(&call.start));
            block.is_some_and(|block| block.from.is_none_or(|from| call.start < from))
        };
        let filters = self.has_limit() || self.has("HAVING");
        let random = self.calls(RANDOM).find(|call| filters || !in_select_list(call));
        let next_value =
            self.pairs().find(|(a, b)| listed("NEXT", self.text(a)) && listed("VALUE", self.text(b)));
        let call = random
            .or(self.calls(SIDE_EFFECTS).next())
            .map(|call| format!("{}()", self.text(call).to_uppercase()));
        call.or(next_value.map(|_| "NEXT VALUE".to_owned()))
    }

    /// The user variables that it assigns with `:=`, as written.
    pub fn assigned_variables(&self) -> Vec<&'a str> {
        let assigned =
            self.pairs().filter(|(name, next)| name.kind == Kind::Variable && self.text(next) == ":");
        assigned.map(|(name, _)| self.text(name)).collect()
    }

    /// The largest LIMIT only overrides `sql_select_limit`.
    fn has_limit(&self) -> bool {
        self.pairs().any(|(word, count)| {
            listed("LIMIT FETCH", self.text(word)) && self.text(count).parse() != Ok(u64::MAX)
        })
    }

    fn has(&self, list: &str) -> bool {
        self.words().any(|word| listed(list, word))
    }

    fn calls(&self, list: &str) -> impl Iterator<Item = &Token> {
        self.pairs()
            .filter(move |(name, next)| self.text(next) == "(" && listed(list, self.text(name)))
            .map(|(name, _)| name)
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        self.tokens.iter().filter(|token| token.kind == Kind::Word).map(|token| self.text(token))
    }

    fn pairs(&self) -> impl Iterator<Item = (&Token, &Token)> {
        self.tokens.iter().zip(self.tokens.iter().skip(1))
    }

    fn text(&self, token: &Token) -> &'a str {
        self.sql.get(token.span()).unwrap_or_default()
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
