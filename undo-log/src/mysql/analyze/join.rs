//! The tables of an UPDATE or DELETE: one with its alias, partitions and index hints, or a join.

use super::{names::TableName, reader::Reader, write::Write};
use crate::Unsupported;
use std::ops::Range;

/// The tables of a multi-table UPDATE or DELETE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    /// The tables and views. Derived tables are omitted, because they cannot be written.
    pub sources: Vec<Source>,
    /// DELETE: the names or aliases of its targets.
    pub deleted: Vec<String>,
}

/// A table in a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// Its name.
    pub name: TableName,
    /// Its alias, or its name without the schema.
    pub alias: String,
    /// The text that qualifies its columns.
    pub reference: Range<usize>,
}

/// Keywords that may follow a table, and so are not its alias.
pub(super) const FOLLOWERS: [&str; 19] = [
    "JOIN",
    "INNER",
    "LEFT",
    "RIGHT",
    "CROSS",
    "NATURAL",
    "STRAIGHT_JOIN",
    "ON",
    "USING",
    "USE",
    "FORCE",
    "IGNORE",
    "FOR",
    "SET",
    "WHERE",
    "ORDER",
    "LIMIT",
    "RETURNING",
    "PARTITION",
];

/// Keywords that are valid after the FROM of an image query, but not in a write.
const CLAUSES: [&str; 9] =
    ["UNION", "EXCEPT", "INTERSECT", "INTO", "GROUP", "HAVING", "PROCEDURE", "LOCK", "FOR"];

impl Reader<'_> {
    /// Reads table references up to one of the keywords in `until`. `common` are the names that WITH defines.
    pub(super) fn tables(
        &mut self,
        write: &mut Write,
        common: &[String],
        until: &[&str],
    ) -> Result<(), Unsupported> {
        let (from, mut sources, mut count) = (self.at, Vec::new(), 0);
        loop {
            while self.is_punct(b'(') && !self.is_derived() {
                self.at += 1;
                write.extended = true;
            }
            count += 1;
            if self.is_punct(b'(') || self.take("LATERAL") || self.take("JSON_TABLE") {
                self.skip();
            } else {
                let source = self.source(write)?;
                let defined = |name: &String| name.eq_ignore_ascii_case(&source.name.name);
                if source.name.schema.is_some() || !common.iter().any(defined) {
                    sources.push(source);
                }
            }
            if !self.skip_to_next_table(write, until)? {
                break;
            }
        }
        let first = sources.first().ok_or_else(|| Unsupported::new("a write to a derived table"))?;
        (write.table, write.target) = (first.name.clone(), self.since(from));
        write.join = (count > 1).then_some(Join { sources, deleted: Vec::new() });
        Ok(())
    }

    /// Whether this parenthesis holds a query, rather than a join that begins with a derived table.
    fn is_derived(&self) -> bool {
        let mut inner = Reader { at: self.at + 1, ..*self };
        if !inner.is_punct(b'(') {
            return self.is_query();
        }
        inner.skip();
        self.is_query()
            && (inner.is_punct(b')') || inner.is_any(&["UNION", "EXCEPT", "INTERSECT", "ORDER", "LIMIT"]))
    }

    /// `table [PARTITION (…)] [[AS] alias]`
    fn source(&mut self, write: &mut Write) -> Result<Source, Unsupported> {
        let from = self.at;
        let name = self.table("an UPDATE or DELETE")?;
        let mut source = Source { alias: name.name.clone(), name, reference: self.since(from) };
        if self.take("PARTITION") {
            write.extended = true;
            self.skip();
        }
        if self.take("AS") || !self.is_any(&FOLLOWERS) && !self.is_any(&CLAUSES) {
            let from = self.at;
            if let Some(alias) = self.name() {
                (source.alias, source.reference) = (alias, self.since(from));
            }
        }
        Ok(source)
    }

    /// Skips index hints and a join condition. Returns whether another table follows.
    fn skip_to_next_table(&mut self, write: &mut Write, until: &[&str]) -> Result<bool, Unsupported> {
        while !(self.is_done() || self.is_any(until)) {
            write.extended = true;
            if self.take_punct(b',') || self.take("JOIN") || self.take("STRAIGHT_JOIN") {
                return Ok(true);
            }
            if self.is_any(&["INDEX", "KEY"]) {
                // A hint may have FOR JOIN, FOR ORDER BY or FOR GROUP BY.
                while !(self.is_done() || self.is_punct(b'(')) {
                    self.at += 1;
                }
            } else if self.is_any(&CLAUSES) {
                let rest = self.rest();
                return Err(Unsupported::new(format!("an UPDATE or DELETE with {rest} after a table")));
            }
            self.skip();
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use crate::mysql::{analyze::analyze_write, sql::SqlMode};

    #[test]
    fn the_tables_of_a_join_are_found() {
        for (sql, sources, deleted) in [
            ("UPDATE b JOIN s.a ON (a.id = b.a, 1) SET b.n = 1", "b=b s.a=a", ""),
            ("UPDATE a x USE INDEX FOR JOIN (i, j), `b` AS y SET n = 1", "a=x b=y", ""),
            ("UPDATE (a LEFT OUTER JOIN b USING (id)) JOIN (SELECT 1 FROM c) d SET n = 1", "a=a b=b", ""),
            ("UPDATE ((SELECT 1 FROM c) d JOIN a ON a.set = LEFT(1, 2)) SET n = 1", "a=a", ""),
            ("WITH c AS (SELECT 1), d (x) AS (SELECT 2) UPDATE a, c, d SET n = 1", "a=a", ""),
            ("DELETE r.*, s.q FROM r PARTITION (p0) STRAIGHT_JOIN s.q WHERE 1", "r=r s.q=q", "r q"),
            ("DELETE FROM x USING a x JOIN b USING (id)", "a=x b=b", "x"),
        ] {
            let join = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap().join.unwrap();
            let found: Vec<String> = join.sources.iter().map(|s| format!("{}={}", s.name, s.alias)).collect();
            assert_eq!((found.join(" "), join.deleted.join(" ")), (sources.into(), deleted.into()), "{sql}");
        }
    }

    #[test]
    fn one_table_is_no_join() {
        for (sql, target) in [
            ("DELETE c FROM comment c WHERE c.id = 1", "comment c"),
            (
                "UPDATE LOW_PRIORITY t FORCE INDEX FOR ORDER BY (i) SET a = 1",
                "t FORCE INDEX FOR ORDER BY (i)",
            ),
            ("DELETE QUICK FROM t PARTITION (p0, p1) LIMIT 1", "t PARTITION (p0, p1)"),
        ] {
            let write = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap();
            assert_eq!((&sql[write.target], write.join), (target, None), "{sql}");
        }
    }
}
