//! The query blocks of a statement: each SELECT with the tables of its FROM.
//!
//! A locking clause covers only its own block. Subqueries, derived tables and the parts of a union read the snapshot
//! unless they have one too, whereas those of a write read the current rows.

use super::{join::FOLLOWERS, names::TableName, reader::Reader};
use crate::token::{LISTED, Token};
use std::ops::Range;

const SET_OPERATORS: [&str; 3] = ["UNION", "EXCEPT", "INTERSECT"];
const AFTER_FROM: [&str; 7] = ["WHERE", "GROUP", "HAVING", "WINDOW", "ORDER", "LIMIT", "FETCH"];
/// Their tables have no row versions, and MySQL refuses to lock them.
const SYSTEM_SCHEMAS: [&str; 2] = ["information_schema", "performance_schema"];

/// One SELECT or TABLE. Positions are byte offsets.
#[derive(Debug, Default)]
pub(super) struct Block {
    pub span: Range<usize>,
    /// Where its FROM begins.
    pub from: Option<usize>,
    /// Its tables, views and common table expressions, each with the text that qualifies its columns.
    pub tables: Vec<(TableName, Range<usize>)>,
    /// It has JSON_TABLE or a system table, which MySQL cannot lock.
    has_unlockable: bool,
    /// It is an operand of a set operator, without parentheses of its own.
    is_operand: bool,
    has_locking_clause: bool,
}

/// The state within one pair of parentheses.
#[derive(Default)]
struct Level {
    /// The block that began here and has not ended.
    open: Option<usize>,
    /// The block whose FROM is being read.
    from: Option<usize>,
    expects_table: bool,
    after_operator: bool,
}

/// Finds the blocks. None if some may be missing.
pub(super) fn blocks(sql: &[u8], tokens: &[Token]) -> Option<Vec<Block>> {
    let mut reader = Reader { sql, tokens, at: 0 };
    let (mut blocks, mut level, mut outer) = (Vec::<Block>::new(), Level::default(), Vec::new());
    while let Some(token) = tokens.get(reader.at) {
        // An index hint may have FOR JOIN, FOR ORDER BY or FOR GROUP BY.
        let in_hint = reader.at > 0 && reader.is_at(reader.at - 1, "FOR");
        let is_operator = reader.is_any(&SET_OPERATORS);
        let ends = is_operator
            || reader.is_punct(b')')
            || reader.is_punct(b';')
            || level.after_operator && !in_hint && reader.is_any(&["ORDER", "LIMIT", "FETCH"])
            || outer.is_empty() && (reader.is_on_duplicate() || reader.is("RETURNING"));
        if let Some(open) = level.open.take_if(|_| ends) {
            blocks[open].span.end = tokens[reader.at - 1].end;
            blocks[open].is_operand |= is_operator;
            level.from = None;
        }
        let expected = level.from.filter(|_| std::mem::take(&mut level.expects_table));
        if reader.is_punct(b'(') {
            let inner = Level { from: expected, expects_table: true, ..Level::default() };
            outer.push(std::mem::replace(&mut level, inner));
        } else if reader.is_punct(b')') {
            level = outer.pop()?;
        } else if is_operator {
            (level.after_operator, level.from) = (true, None);
        } else if reader.is_any(&["SELECT", "TABLE"]) {
            // The server may skip a version comment, and a long list is abridged.
            if token.conditional || blocks.len() == LISTED {
                return None;
            }
            level.open = Some(blocks.len());
            (level.from, level.expects_table) = (level.open.filter(|_| reader.is("TABLE")), true);
            let span = token.start..tokens.last()?.end;
            blocks.push(Block { span, is_operand: level.after_operator, ..Block::default() });
        } else if reader.is_any(&["WITH", "VALUES"]) || !in_hint && reader.is_any(&AFTER_FROM) {
            level.from = None;
        } else if let Some(block) = expected {
            level.expects_table = reader.is("LATERAL");
            reader.table_factor(&mut blocks[block])?;
            continue;
        } else if let Some(open) = level.open.filter(|_| reader.is("FROM")) {
            blocks[open].from = Some(token.start);
            (level.from, level.expects_table) = (level.open, true);
        } else if reader.is_locking_clause() {
            // After a closing parenthesis the clause belongs to the query in it.
            let block = level.open.or(blocks.len().checked_sub(1))?;
            blocks[block].has_locking_clause = true;
            level.from = None;
        } else {
            level.expects_table =
                reader.is_punct(b',') || !in_hint && reader.is_any(&["JOIN", "STRAIGHT_JOIN"]);
        }
        reader.at += 1;
    }
    Some(blocks)
}

impl Reader<'_> {
    fn is_locking_clause(&self) -> bool {
        let next = |word| self.is_at(self.at + 1, word);
        self.is("FOR") && (next("UPDATE") || next("SHARE")) || self.is("LOCK") && next("IN")
    }

    /// Reads one item of a FROM that is not in parentheses. None for an unknown form.
    fn table_factor(&mut self, block: &mut Block) -> Option<()> {
        block.has_unlockable |= self.is("JSON_TABLE");
        if self.take("JSON_TABLE") || self.take("LATERAL") || self.take("DUAL") {
            return Some(());
        }
        let from = self.at;
        let name = self.table("a query").ok()?;
        let mut reference = self.since(from);
        if self.take("PARTITION") {
            self.skip();
        }
        let keywords = [&FOLLOWERS[..], &AFTER_FROM, &SET_OPERATORS, &["LOCK"]];
        if self.take("AS") || !keywords.iter().any(|words| self.is_any(words)) {
            let from = self.at;
            reference = self.name().map_or(reference, |_| self.since(from));
        }
        let is_system =
            |schema: &String| SYSTEM_SCHEMAS.iter().any(|system| schema.eq_ignore_ascii_case(system));
        match name.schema.as_ref().is_some_and(is_system) {
            true => block.has_unlockable = true,
            false => block.tables.push((name, reference)),
        }
        Some(())
    }
}

/// The text with shared locks in each block that has no locking clause. `by_table`: the server has `FOR SHARE OF`.
pub(super) fn with_shared_locks(sql: &str, blocks: &[Block], by_table: bool) -> String {
    let mut insertions = Vec::new();
    for block in blocks.iter().filter(|block| !block.has_locking_clause && !block.tables.is_empty()) {
        let mut clause = " LOCK IN SHARE MODE ".to_owned();
        if by_table && block.has_unlockable {
            let names: Vec<&str> = block.tables.iter().map(|(_, name)| &sql[name.clone()]).collect();
            clause = format!(" FOR SHARE OF {} ", names.join(", "));
        }
        if block.is_operand {
            insertions.push((block.span.start, "(".to_owned()));
            clause.push(')');
        }
        insertions.push((block.span.end, clause));
    }
    insertions.sort_by_key(|(at, _)| *at);
    let (mut text, mut copied) = (String::new(), 0);
    for (at, inserted) in insertions {
        text.extend([&sql[copied..at], &inserted]);
        copied = at;
    }
    text + &sql[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::sql::{SqlMode, tokens};

    fn of(sql: &str) -> Option<Vec<Block>> {
        blocks(sql.as_bytes(), &tokens(sql.as_bytes(), SqlMode::default()).unwrap())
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
            assert_eq!(with_shared_locks(&sql, &of(&sql).unwrap(), true), locked);
        }
    }

    #[test]
    fn tables_that_cannot_be_locked_are_left_out() {
        let sql = "SELECT 1 FROM s.t, JSON_TABLE(a, '$' COLUMNS (b INT PATH '$')) j, u x, information_schema.tables";
        assert_eq!(with_shared_locks(sql, &of(sql).unwrap(), true), format!("{sql} FOR SHARE OF s.t, x "));
    }

    #[test]
    fn the_tables_of_nested_joins_are_found() {
        let sql = "SELECT x, y FROM a USE INDEX FOR ORDER BY (i, j), (b PARTITION (p, q) AS z JOIN s.c ON f(x, y)), \
            LATERAL (WITH w AS (SELECT 1), v AS (SELECT 2) SELECT 1 FROM e) l STRAIGHT_JOIN d GROUP BY x, y";
        let found: Vec<_> =
            of(sql).unwrap().into_iter().flat_map(|b| b.tables).map(|t| t.0.to_string()).collect();
        assert_eq!(found, ["a", "b", "s.c", "d", "e"]);
        assert!(of("SELECT 1 FROM { OJ a LEFT JOIN b ON 1 }").is_none());
    }
}
