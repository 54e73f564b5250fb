//! Finds the tables that a DDL statement truncates, drops, renames, alters, indexes or references.
//!
//! The statement *takes* those tables: afterwards an undo might not find its rows, or might not fit them. So the proxy makes it
//! wait for their undecided branches. *Additive* DDL, such as a new nullable column, is the exception (`crate::alter`).
//!
//! An `Extension` describes DDL that looks additive. Whether it really is depends on the table's current definition. A list of
//! words, as in `is(at, "A B")`, means any one of them, and `after("A B")` skips all such words at the start. `is_phrase` wants
//! its words in sequence, with `|` between alternatives.

use super::TableName;
use crate::{
    alter::{Extension, Redefinition, additive, additive_index},
    mysql::sql::{SqlMode, token_list, tokens},
    token::Cursor,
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
/// A new foreign key also takes its parent table. The parent's undecided rows were written before the key existed, so their
/// branches have no locks on the values that it references.
pub fn taken(sql: &[u8], mode: SqlMode) -> Option<Taken> {
    let list = token_list(sql, mode).ok()?;
    let all = list.cursor();
    let rest = all.skip(1);
    if all.is(0, "TRUNCATE") {
        Some(Taken::Tables(vec![TableName::at(rest.after("TABLE"), 0)?]))
    } else if all.is_phrase(0, "RENAME TABLE|TABLES") {
        listed_tables(after_if_exists(rest.skip(1)))
    } else if all.is(0, "DROP") {
        dropped(rest)
    } else if all.is(0, "ALTER") {
        let rest = rest.after("ONLINE OFFLINE IGNORE");
        if rest.is(0, "TABLE") { altered(after_if_exists(rest.skip(1))) } else { None }
    } else if all.is(0, "CREATE") {
        created(rest)
    } else {
        None
    }
}

/// Whether a column's `new` definition can hold every value of its current one. `created` is the table's SHOW CREATE TABLE.
///
/// `new.spellings` has the column's name each time that the statement gives it. Each must be spelt exactly as in the table. MySQL
/// would otherwise rename the column.
pub fn widens_column(created: &str, new: &Redefinition) -> bool {
    let old =
        |spelling: &String| created.lines().find_map(|line| line.strip_prefix(&format!("  `{spelling}` ")));
    let definitions: Option<Vec<&str>> = new.spellings.iter().map(old).collect();
    let Some(old) = definitions.and_then(|mut all| all.pop()).map(str::as_bytes) else { return false };

    let is_postgres = false;
    tokens(old, SqlMode::default()).is_ok_and(|tokens| new.widens(old, &tokens, is_postgres))
}

/// The tables that a LOCK TABLES locks for writing.
pub fn write_locked(sql: &[u8], mode: SqlMode) -> Vec<TableName> {
    let Ok(list) = token_list(sql, mode) else { return Vec::new() };
    let items = list.cursor().skip(2).items();
    items.into_iter().filter(|item| item.has("WRITE")).filter_map(|item| TableName::at(item, 0)).collect()
}

/// The table of a LOAD DATA or LOAD XML. `None` if the text has a second statement or a version comment.
pub fn loaded_table(statement: Cursor<'_>) -> Option<TableName> {
    let into = statement.find("INTO").filter(|at| statement.is(at + 1, "TABLE"))?;
    let is_one = statement.without_semicolons().statements().len() == 1;

    // A token is `conditional` if it stands in a version comment (`/*! … */`), which the server may skip.
    let is_certain = is_one && !statement.tokens().iter().any(|token| token.conditional);
    TableName::at(statement, into + 2).filter(|_| is_certain)
}

/// The number of tokens after CREATE in which TRIGGER is looked for. A clause such as `DEFINER = user@host` may come first.
const DEFINER: usize = 9;

/// Skips `IF EXISTS` or `IF NOT EXISTS`.
fn after_if_exists(tokens: Cursor<'_>) -> Cursor<'_> {
    if tokens.is(0, "IF") { tokens.skip(1).after("NOT EXISTS") } else { tokens }
}

/// The first table of each item of a list.
fn listed_tables(list: Cursor<'_>) -> Option<Taken> {
    list.items().into_iter().map(|item| TableName::at(item, 0)).collect::<Option<_>>().map(Taken::Tables)
}

/// The table after `ON`, in a statement about an index or trigger.
fn on_table(tokens: Cursor<'_>) -> Option<Taken> {
    Some(Taken::Tables(vec![TableName::at(tokens, tokens.find("ON")? + 1)?]))
}

/// The parents of the foreign keys in a definition. A name without a schema is in that of the `child`.
fn referenced(definition: Cursor<'_>, child: &TableName) -> Vec<TableName> {
    let keywords = definition.indexes().filter(|at| definition.is(*at, "REFERENCES"));
    let parents = keywords.filter_map(|at| TableName::at(definition, at + 1));
    parents.map(|parent| TableName { schema: parent.schema.or(child.schema.clone()), ..parent }).collect()
}

/// Reads what follows DROP.
fn dropped(tokens: Cursor<'_>) -> Option<Taken> {
    let names = after_if_exists(tokens.skip(1));
    if tokens.is(0, "INDEX") {
        on_table(tokens)
    } else if tokens.is(0, "DATABASE SCHEMA") {
        Some(Taken::Schema(names.name(0)?))
    } else if tokens.is(0, "TABLE TABLES") {
        listed_tables(names)
    } else {
        None
    }
}

/// Reads what follows ALTER TABLE.
fn altered(tokens: Cursor<'_>) -> Option<Taken> {
    let table = TableName::at(tokens, 0)?;
    let clauses = tokens.skip(tokens.end_of_name(0) + 1);
    // Two forms take no table. `DISABLE KEYS` and `ENABLE KEYS`, which dumps send, change no definition. ANALYZE, CHECK, OPTIMIZE
    // and REPAIR PARTITION return a result set, and change no rows.
    let only_switches_keys = clauses.is_phrase(0, "DISABLE|ENABLE KEYS") && clauses.items().len() == 1;
    if only_switches_keys || clauses.is_phrase(0, "ANALYZE|CHECK|OPTIMIZE|REPAIR PARTITION") {
        return None;
    }

    // `additive` returns an extension if all clauses look additive. Any other ALTER takes the table.
    if let Some(extension) = additive(clauses) {
        return Some(Taken::Extended(table, extension));
    }
    let other = second_table(clauses);
    let parents = referenced(clauses, &table);
    Some(Taken::Tables([table].into_iter().chain(other).chain(parents).collect()))
}

/// The other table in `EXCHANGE PARTITION … WITH TABLE`, or in MariaDB's `CONVERT TABLE … TO PARTITION`.
fn second_table(clauses: Cursor<'_>) -> Option<TableName> {
    let keyword = if clauses.is(0, "EXCHANGE") {
        clauses.find("WITH")? + 1
    } else if clauses.is(0, "CONVERT") {
        1
    } else {
        return None;
    };
    if clauses.is(keyword, "TABLE") { TableName::at(clauses, keyword + 1) } else { None }
}

/// Reads what follows CREATE.
fn created(tokens: Cursor<'_>) -> Option<Taken> {
    let replaces = tokens.is_phrase(0, "OR REPLACE");
    let tokens = tokens.skip(if replaces { 2 } else { 0 });
    if tokens.is(0, "TABLE SEQUENCE") {
        // A new table takes only its foreign keys' parents. With OR REPLACE, it also drops the table of its own name.
        let definition = after_if_exists(tokens.skip(1));
        let table = TableName::at(definition, 0)?;
        let mut tables = referenced(definition, &table);
        if replaces {
            tables.push(table);
        }
        (!tables.is_empty()).then_some(Taken::Tables(tables))
    } else if replaces && tokens.is(0, "DATABASE SCHEMA") {
        Some(Taken::Schema(tokens.name(1)?))
    } else if tokens.is(0, "INDEX FULLTEXT SPATIAL") {
        let target = tokens.skip(tokens.find("ON")? + 1);
        let table = TableName::at(target, 0)?;
        Some(match additive_index(target) {
            Some(extension) => Taken::Extended(table, extension),
            None => Taken::Tables(vec![table]),
        })
    } else if tokens.is(0, "UNIQUE") || tokens.before(DEFINER).has("TRIGGER") {
        // An undo could violate the new unique index, and would fire the new trigger.
        on_table(tokens)
    } else {
        None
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
