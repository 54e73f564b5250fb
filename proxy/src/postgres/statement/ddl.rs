//! Recognizes the DDL after which an undo might not find its rows.

use super::scan::starts_with;
use crate::wire::text::mentions;
use atone_undo_log::postgres::{Ddl, tokens};

/// Whether it creates something that references other tables.
pub fn adds_reference(text: &str) -> bool {
    starts_with(text.as_bytes(), "CREATE") && mentions(text.as_bytes(), b"REFERENCES")
}

/// Whether it may truncate, drop or alter tables. CONCURRENTLY is excluded, since it commits internally.
pub fn takes_tables(text: &str) -> bool {
    let sql = text.as_bytes();
    let Ok(tokens) = tokens(sql, true).or_else(|_| tokens(sql, false)) else { return false };
    let is = |at: usize, words: &[&str]| {
        tokens.get(at).is_some_and(|token| words.iter().any(|word| token.is_word(sql, word)))
    };
    let takes = is(0, &["TRUNCATE"])
        || is(0, &["ALTER", "DROP"]) && is(1, &["TABLE"])
        || is(0, &["DROP"]) && is(1, &["SCHEMA", "OWNED", "TYPE", "DOMAIN", "INDEX"])
        || is(0, &["DROP"]) && !is(1, &["SUBSCRIPTION"]) && (2..tokens.len()).any(|at| is(at, &["CASCADE"]))
        || is(0, &["CREATE"]) && (is(1, &["RULE"]) || is(2, &["REPLACE"]) && is(3, &["RULE"]))
        || is(0, &["CREATE"])
            && Ddl::read(text).is_some_and(|ddl| ddl.altered.is_some() && ddl.extension.is_none());
    takes && !tokens.iter().any(|token| token.is_word(sql, "CONCURRENTLY"))
}

/// The table that a statement alters or gives a trigger or an index.
pub fn altered_table(text: &str) -> Option<String> {
    Ddl::read(text)?.altered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destructive_ddl_is_recognized() {
        for text in [
            "TRUNCATE t",
            "truncate table only t, u cascade",
            "/* x */ ALTER TABLE t ADD v int",
            "DROP TABLE IF EXISTS t",
            "DROP SCHEMA s CASCADE",
            "DROP TYPE m CASCADE;",
            "CREATE UNIQUE INDEX ON t (v)",
            "CREATE INDEX ON t (lower(v))",
            "CREATE OR REPLACE TRIGGER a AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION f()",
        ] {
            assert!(takes_tables(text), "{text}");
        }
        for text in [
            "CREATE TABLE t (id int REFERENCES u)",
            "CREATE INDEX ON t (v)",
            "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)",
            "ALTER INDEX i RENAME TO j",
            "DROP INDEX CONCURRENTLY i",
            "ALTER TABLE t DETACH PARTITION p CONCURRENTLY",
            "DROP VIEW v",
            "VACUUM FULL t",
            "SELECT 'TRUNCATE'",
            "DROP",
            "",
        ] {
            assert!(!takes_tables(text), "{text}");
        }
    }

    #[test]
    fn the_table_that_is_named_is_found() {
        for (text, name) in [
            ("ALTER TABLE IF EXISTS ONLY s.\"T\" ADD FOREIGN KEY (a) REFERENCES u", Some("T")),
            ("create unique index i on T (v)", Some("t")),
            ("CREATE CONSTRAINT TRIGGER a AFTER INSERT ON s.t FOR EACH ROW EXECUTE FUNCTION f()", Some("t")),
            ("CREATE TABLE t (id int)", None),
        ] {
            assert_eq!(altered_table(text).as_deref(), name, "{text}");
        }
    }
}
