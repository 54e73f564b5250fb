//! Adds a locking clause to each query block of a statement.
//!
//! A locking clause covers only its own block. In a SELECT, subqueries, derived tables and the parts of a union read the
//! snapshot, unless they have such a clause too. In a write, they read the current rows.
//!
//! The proxy uses this when it runs a write's query in advance, and needs it to find the same rows as the write. A *block* is one
//! SELECT of the statement, and a *source* is one item of its FROM clause.

use crate::outline::ClauseKind::{Fetch, Limit, Offset, OrderBy};
use crate::outline::{Block, Outline, Source, SourceKind};

/// The schemas whose tables have no row versions. MySQL refuses to lock them.
const SYSTEM_SCHEMAS: [&str; 2] = ["information_schema", "performance_schema"];

/// The tables, views and common table expressions of a block, without system tables.
pub(super) fn lockable<'b>(outline: &Outline<'_>, block: &'b Block) -> Vec<&'b Source> {
    let is_system = |schema: String| SYSTEM_SCHEMAS.iter().any(|system| schema.eq_ignore_ascii_case(system));
    let is_lockable = |source: &&Source| {
        source.table().is_some_and(|name| !outline.part(name).qualifier().is_some_and(is_system))
    };
    block.sources.iter().filter(is_lockable).collect()
}

/// The text with shared locks in each of these blocks that has no locking clause. `by_table`: the server has `FOR SHARE OF`.
pub(super) fn with_shared_locks(outline: &Outline<'_>, blocks: &[&Block], by_table: bool) -> String {
    let mut insertions = Vec::new();
    for block in blocks.iter().filter(|block| block.locking.is_empty()) {
        let tables = lockable(outline, block);
        if tables.is_empty() {
            continue;
        }
        // MySQL cannot lock JSON_TABLE or a system table. If the block has one, the clause names the other tables.
        let not_derived =
            block.sources.iter().filter(|source| !matches!(source.kind, SourceKind::Derived(_)));
        let mut clause = " LOCK IN SHARE MODE ".to_owned();
        if by_table && not_derived.count() > tables.len() {
            let names = tables.iter().filter_map(|table| Some(outline.part(&table.full_reference()?).text()));
            clause = format!(" FOR SHARE OF {} ", Vec::from_iter(names).join(", "));
        }

        // An operand of a UNION needs parentheses around it and its new clause. An ORDER BY or LIMIT stays outside.
        let mut own = outline.bytes(&block.span);
        if block.is_operand {
            let end = block.start_of(&[OrderBy, Limit, Offset, Fetch]);
            own = outline.bytes(&(block.span.start..end));
            insertions.push((own.start..own.start, "(".to_owned()));
            clause.push(')');
        }
        insertions.push((own.end..own.end, clause));
    }
    outline.cursor().edited(insertions)
}

#[cfg(test)]
mod tests {
    use crate::mysql::{analyze::Selection, sql::SqlMode};

    fn of(sql: &str) -> Selection<'_> {
        Selection::of(sql, SqlMode::default())
    }

    /// `~` marks an added clause, and `<` and `>` added parentheses.
    #[test]
    fn every_block_that_reads_a_table_is_locked() {
        for marked in [
            "SELECT 1 FROM t WHERE EXISTS (SELECT 1 FROM u WHERE a IN (TABLE v~)~) FOR UPDATE",
            "SELECT 1 FROM t JOIN (SELECT id FROM t ORDER BY id LIMIT 1~ -- x\n) d USING (id) FOR UPDATE",
            "WITH c AS (<SELECT a FROM t~> UNION ALL SELECT 1 UNION <SELECT b FROM u~> ORDER BY 1) SELECT 1",
            "SELECT ((SELECT a FROM t LIMIT 1~) UNION (SELECT b FROM u FOR UPDATE SKIP LOCKED))",
            "SELECT EXTRACT(DAY FROM a), t.select, (SELECT 1 FROM DUAL) FROM (SELECT 1 FROM u~) t",
            "INSERT INTO t SELECT a FROM u JOIN v ON 1~ ON DUPLICATE KEY UPDATE a = (SELECT 1 FROM w~);",
            "(SELECT a FROM t) FOR UPDATE",
        ] {
            let sql = marked.replace(['~', '<', '>'], "");
            let locked = marked.replace('~', " LOCK IN SHARE MODE ").replace('<', "(").replace('>', ")");
            assert_eq!(of(&sql).locked(true), locked);
        }
    }

    #[test]
    fn tables_that_cannot_be_locked_are_left_out() {
        let sql = "SELECT 1 FROM s.t, JSON_TABLE(a, '$' COLUMNS (b INT PATH '$')) j, u x, information_schema.tables";
        assert_eq!(of(sql).locked(true), format!("{sql} FOR SHARE OF s.t, x "));
    }

    #[test]
    fn the_tables_of_nested_joins_are_found() {
        let sql = "SELECT x, y FROM a USE INDEX FOR ORDER BY (i, j), (b PARTITION (p, q) AS z JOIN s.c ON f(x, y)), \
            LATERAL (WITH w AS (SELECT 1), v AS (SELECT 2) SELECT 1 FROM e) l STRAIGHT_JOIN d GROUP BY x, y";
        let found = Vec::from_iter(of(sql).tables().unwrap().map(ToString::to_string));
        assert_eq!(found, ["a", "b", "s.c", "d", "e"]);
        assert!(of("SELECT 1 FROM { OJ a LEFT JOIN b ON 1 }").tables().is_none());
    }
}
