//! Finds the tables that a DDL statement truncates, drops, renames, alters, indexes or references.

use super::{TableName, names::name};
use crate::{
    alter::{Extension, Redefinition, additive, additive_index},
    mysql::sql::{SqlMode, tokens},
    token::Token,
};

/// The objects whose pending undo records a DDL statement would invalidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Taken {
    /// These tables, or other objects with these names.
    Tables(Vec<TableName>),
    /// This table, unless the extension turns out to be additive.
    Extended(TableName, Extension),
    /// A whole schema.
    Schema(String),
}

/// The objects that a statement invalidates. None if there are none, or if it is not recognized.
///
/// A new foreign key counts for its parent, whose undecided rows have not locked the values that it references.
pub fn taken(sql: &[u8], mode: SqlMode) -> Option<Taken> {
    let all = tokens(sql, mode).ok()?;
    let mut words = Tokens { sql, rest: all.as_slice() };
    if words.takes("TRUNCATE") {
        words.takes("TABLE");
        return Some(Taken::Tables(vec![words.table()?]));
    }
    if words.takes("RENAME") {
        if !words.takes("TABLE") && !words.takes("TABLES") {
            return None;
        }
        words.if_exists();
        let mut tables = vec![words.table()?];
        while words.behind(b',') {
            tables.push(words.table()?);
        }
        return Some(Taken::Tables(tables));
    }
    if words.takes("DROP") {
        return words.dropped();
    }
    if words.takes("ALTER") {
        while ["ONLINE", "OFFLINE", "IGNORE"].iter().any(|word| words.takes(word)) {}
        if !words.takes("TABLE") {
            return None;
        }
        words.if_exists();
        let table = words.table()?;
        if words.only_switches_keys() || words.only_tends_partitions() {
            return None;
        }
        if let Some(extension) = additive(sql, words.rest) {
            return Some(Taken::Extended(table, extension));
        }
        let mut tables = words.referenced(&table);
        tables.splice(..0, std::iter::once(table).chain(words.exchanged()));
        return Some(Taken::Tables(tables));
    }
    if words.takes("CREATE") {
        let replaces = words.takes("OR") && words.takes("REPLACE");
        if words.takes("TABLE") || words.takes("SEQUENCE") {
            words.if_exists();
            let table = words.table()?;
            let mut tables = words.referenced(&table);
            tables.extend(replaces.then_some(table));
            return (!tables.is_empty()).then_some(Taken::Tables(tables));
        }
        if replaces && (words.takes("DATABASE") || words.takes("SCHEMA")) {
            return Some(Taken::Schema(words.name()?));
        }
        if words.takes("UNIQUE") && words.takes("INDEX") {
            return words.on_table();
        }
        if words.takes("INDEX") || words.takes("FULLTEXT") || words.takes("SPATIAL") {
            let table = words.table_after("ON")?;
            return Some(match additive_index(sql, words.rest) {
                Some(extension) => Taken::Extended(table, extension),
                None => Taken::Tables(vec![table]),
            });
        }
        // TRIGGER may follow a DEFINER clause. An undo would fire the new trigger.
        if words.rest.iter().take(DEFINER).any(|token| token.is_word(sql, "TRIGGER")) {
            return words.on_table();
        }
    }
    None
}

/// Whether a new definition widens its column, in a table with this output of SHOW CREATE TABLE.
pub fn widens_column(created: &str, new: &Redefinition) -> bool {
    let old =
        |spelling: &String| created.lines().find_map(|line| line.strip_prefix(&format!("  `{spelling}` ")));
    let definitions: Option<Vec<&str>> = new.spellings.iter().map(old).collect();
    let Some(old) = definitions.and_then(|mut all| all.pop()).map(str::as_bytes) else { return false };
    tokens(old, SqlMode::default()).is_ok_and(|tokens| new.widens(old, &tokens, false))
}

/// The tables that a LOCK TABLES locks for writing.
pub fn write_locked(sql: &[u8], mode: SqlMode) -> Vec<TableName> {
    let all = tokens(sql, mode).unwrap_or_default();
    let items = all.get(2..).unwrap_or_default().split(|token| token.is_punct(sql, b','));
    let written = items.filter(|item| item.iter().any(|token| token.is_word(sql, "WRITE")));
    written.filter_map(|rest| Tokens { sql, rest }.table()).collect()
}

/// The maximum number of tokens between CREATE and TRIGGER.
const DEFINER: usize = 9;

struct Tokens<'a> {
    sql: &'a [u8],
    rest: &'a [Token],
}

impl Tokens<'_> {
    fn is(&self, word: &str) -> bool {
        self.rest.first().is_some_and(|token| token.is_word(self.sql, word))
    }

    fn takes(&mut self, word: &str) -> bool {
        let is = self.is(word);
        if is {
            self.rest = &self.rest[1..];
        }
        is
    }

    fn if_exists(&mut self) {
        if self.takes("IF") {
            self.takes("NOT");
            self.takes("EXISTS");
        }
    }

    fn table(&mut self) -> Option<TableName> {
        let first = self.name()?;
        if !self.rest.first().is_some_and(|token| token.is_punct(self.sql, b'.')) {
            return Some(TableName { schema: None, name: first });
        }
        self.rest = &self.rest[1..];
        Some(TableName { schema: Some(first), name: self.name()? })
    }

    fn name(&mut self) -> Option<String> {
        let (first, rest) = self.rest.split_first()?;
        self.rest = rest;
        name(self.sql, first)
    }

    /// Skips past the next occurrence of this punctuation.
    fn behind(&mut self, sign: u8) -> bool {
        let at = self.rest.iter().position(|token| token.is_punct(self.sql, sign));
        self.rest = at.map_or(&[], |at| &self.rest[at + 1..]);
        at.is_some()
    }

    /// The table after the next occurrence of this word.
    fn table_after(&mut self, word: &str) -> Option<TableName> {
        while !self.takes(word) {
            self.rest = self.rest.get(1..)?;
        }
        self.table()
    }

    fn on_table(&mut self) -> Option<Taken> {
        Some(Taken::Tables(vec![self.table_after("ON")?]))
    }

    /// The parents of the foreign keys that follow. A name without a schema is in that of the `child`.
    fn referenced(&self, child: &TableName) -> Vec<TableName> {
        let mut words = Tokens { ..*self };
        let parents = std::iter::from_fn(|| words.table_after("REFERENCES"));
        parents.map(|parent| TableName { schema: parent.schema.or(child.schema.clone()), ..parent }).collect()
    }

    fn dropped(&mut self) -> Option<Taken> {
        if self.takes("INDEX") {
            return self.on_table();
        }
        if self.takes("DATABASE") || self.takes("SCHEMA") {
            self.if_exists();
            return Some(Taken::Schema(self.name()?));
        }
        if !self.takes("TABLE") && !self.takes("TABLES") {
            return None;
        }
        self.if_exists();
        let mut tables = vec![self.table()?];
        while self.rest.first().is_some_and(|token| token.is_punct(self.sql, b',')) {
            self.rest = &self.rest[1..];
            tables.push(self.table()?);
        }
        Some(Taken::Tables(tables))
    }

    /// The other table of EXCHANGE PARTITION … WITH TABLE, and of MariaDB's CONVERT TABLE … TO PARTITION.
    fn exchanged(mut self) -> Option<TableName> {
        let exchanges = self.takes("EXCHANGE");
        if !exchanges && !self.takes("CONVERT") {
            return None;
        }
        while exchanges && !self.takes("WITH") {
            self.rest = self.rest.get(1..)?;
        }
        if self.takes("TABLE") { self.table() } else { None }
    }

    /// ANALYZE, CHECK, OPTIMIZE or REPAIR PARTITION, which return a result set and change no rows.
    fn only_tends_partitions(&self) -> bool {
        ["ANALYZE", "CHECK", "OPTIMIZE", "REPAIR"].iter().any(|word| self.is(word))
            && self.rest.get(1).is_some_and(|token| token.is_word(self.sql, "PARTITION"))
    }

    /// ENABLE or DISABLE KEYS, as dumps have them.
    fn only_switches_keys(&self) -> bool {
        (self.is("DISABLE") || self.is("ENABLE"))
            && self.rest.get(1).is_some_and(|token| token.is_word(self.sql, "KEYS"))
            && !self.rest.iter().any(|token| token.is_punct(self.sql, b','))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(sql: &str) -> Option<String> {
        taken(sql.as_bytes(), SqlMode::default()).map(|taken| match taken {
            Taken::Tables(tables) => tables.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            Taken::Extended(table, _) => table.to_string(),
            Taken::Schema(schema) => format!("all of {schema}"),
        })
    }

    #[test]
    fn only_new_optional_columns_wider_types_and_plain_indexes_are_additive() {
        let created = "CREATE TABLE `t` (\n  `n` int(11) NOT NULL,\n  `s` varchar(10) DEFAULT NULL,\n  \
        `l` varchar(10) CHARACTER SET latin1,\n  `d` decimal(8,2)\n)";
        let is_additive =
            |clauses: &str| match taken(format!("ALTER TABLE t {clauses}").as_bytes(), SqlMode::default()) {
                Some(Taken::Extended(_, extension)) => {
                    extension.redefined.iter().all(|new| widens_column(created, new))
                }
                _ => false,
            };
        for clauses in [
            "ADD note TEXT;",
            "ADD COLUMN IF NOT EXISTS `unique` DECIMAL(8, 2) NOT NULL DEFAULT 0 AFTER n, ALGORITHM = INSTANT",
            "ADD at DATETIME(3) DEFAULT NOW(3), ADD KEY k (at, n)",
            "MODIFY n BIGINT NOT NULL, MODIFY COLUMN `s` TEXT",
            "CHANGE s s VARCHAR(30)",
            "MODIFY d DECIMAL(12, 2)",
            "ADD INDEX i (s(5) DESC, n), ADD v JSON DEFAULT (JSON_ARRAY()), ADD w INT DEFAULT -1",
        ] {
            assert!(is_additive(clauses), "{clauses}");
        }
        for clauses in [
            "ADD v INT NOT NULL",
            "ADD v INT UNIQUE",
            "ADD UNIQUE (n)",
            "ADD v INT AS (n + 1)",
            "ADD v INT DEFAULT (f())",
            "ADD v INT DEFAULT (n)",
            "ADD v INT DEFAULT `n`",
            "ADD INDEX i (n, (n + 1))",
            "MODIFY S VARCHAR(30)",
            "CHANGE s S VARCHAR(30)",
            "ADD v INT, DROP s",
            "ADD v INT PARTITION BY HASH (n)",
            "MODIFY n SMALLINT",
            "MODIFY n BIGINT UNSIGNED",
            "MODIFY s VARCHAR(9)",
            "MODIFY s VARCHAR(30) NOT NULL",
            "MODIFY s TEXT CHARSET latin1",
            "MODIFY l TEXT",
            "MODIFY d DECIMAL(12, 1)",
            "CHANGE s u VARCHAR(30)",
            "MODIFY missing TEXT",
            "",
        ] {
            assert!(!is_additive(clauses), "{clauses}");
        }
    }

    #[test]
    fn ddl_that_changes_rows_reports_its_tables() {
        for (sql, tables) in [
            ("TRUNCATE t", "t"),
            ("truncate table s.`a``b`", "s.a`b"),
            ("DROP TABLE IF EXISTS a, s.b CASCADE", "a s.b"),
            ("DROP INDEX i ON t", "t"),
            ("DROP SCHEMA IF EXISTS s", "all of s"),
            ("RENAME TABLE a TO b, s.c TO s.d", "a s.c"),
            ("/* x */ ALTER TABLE t DROP COLUMN v", "t"),
            ("ALTER ONLINE TABLE IF EXISTS s.t ADD v INT, ADD INDEX (v)", "s.t"),
            ("ALTER TABLE t ADD INDEX (a), DROP COLUMN b", "t"),
            ("ALTER TABLE t EXCHANGE PARTITION p WITH TABLE s.old WITHOUT VALIDATION", "t s.old"),
            ("ALTER TABLE t CONVERT TABLE old TO PARTITION p VALUES LESS THAN (9)", "t old"),
            ("ALTER TABLE t CONVERT PARTITION p TO TABLE new", "t"),
            ("CREATE OR REPLACE TABLE t (id INT)", "t"),
            ("CREATE OR REPLACE SEQUENCE t", "t"),
            ("CREATE OR REPLACE DATABASE s", "all of s"),
            ("CREATE UNIQUE INDEX i USING BTREE ON s.t (v)", "s.t"),
            ("CREATE INDEX i ON t (v)", "t"),
            ("CREATE TABLE s.c (a INT REFERENCES p (id), FOREIGN KEY (a) REFERENCES o.q (id))", "s.p o.q"),
            ("ALTER TABLE c ADD FOREIGN KEY (a) REFERENCES p (id)", "c p"),
        ] {
            assert_eq!(of(sql).as_deref(), Some(tables), "{sql}");
        }
        for sql in [
            "DROP TEMPORARY TABLE t",
            "DROP VIEW v",
            "ALTER TABLE t ANALYZE PARTITION p0",
            "/*!40000 ALTER TABLE t DISABLE KEYS */",
            "CREATE TABLE t (id INT)",
            "CREATE OR REPLACE VIEW t AS SELECT 1",
            "ALTER DATABASE d CHARACTER SET utf8mb4",
            "TRUNCATE",
            "SELECT 1",
        ] {
            assert_eq!(of(sql), None, "{sql}");
        }
    }
}
