//! The part of a statement's plan that describes DDL, and the fences that a statement needs.
//!
//! Most statements are checked for global locks at their commit. That would be too late for some, such as a procedure that
//! commits by itself. Those run behind a *fence*, which keeps global transactions out of whole tables.
//!
//! `starts_with(text, "A B")` and `is(at, &[…])` accept any one of the given words.

use super::fences::{Need, fences_needed, naming};
use crate::statement::first_word::starts_with;
use atone_proxy_io::wire::text::mentions;
use atone_sql::{
    alter::Extension,
    postgres::{Class, Counted, Ddl, NestedDdl, SessionObject, session_object, tokens},
};

/// What a statement does to the definitions of tables. For a query or a write, nothing is set.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Definition {
    /// The statement is a CREATE, ALTER or DROP.
    pub(crate) may_define: bool,
    /// The statement may create an object through which a read can write or lock, such as a view. The proxy must know that object
    /// before the client gets the reply, so it intercepts the statement instead of relaying it as bytes.
    pub(crate) may_create_side_effects: bool,
    /// The statement may truncate, drop or alter tables, after which an undo might not find its rows. Its commit then checks
    /// those tables for global locks.
    pub(crate) takes_tables: bool,
    /// The statement is a CREATE with a foreign key. Its commit checks the referenced tables for global locks.
    pub(crate) adds_reference: bool,
    /// Set if it may concern only objects that end with the session, such as temporary tables.
    pub(crate) session_object: Option<SessionObject>,
    /// Set if it is DDL on tables or indexes.
    pub(crate) on_tables: Option<TableDdl>,
    /// The DDL in the body of a DO.
    pub(crate) nested: Option<NestedDdl>,
    /// The fences that it needs. `ddl::fences` explains each `Need`.
    pub(crate) fences: Vec<Need>,
    /// The text in which to search for the tables to fence. It is empty if no fence is needed.
    pub(crate) fenced_names: String,
}

/// DDL on tables or indexes. It is an owned form of [`Ddl`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TableDdl {
    /// The tables and indexes that it names, as written.
    pub(crate) relations: Vec<String>,
    /// The table that it alters, or gives a trigger or an index.
    pub(crate) altered: Option<String>,
    /// What it adds to the altered table, such as a column. This is no PostgreSQL extension. `None` if the table's older undo
    /// records certainly no longer apply afterwards.
    pub(crate) extension: Option<Extension>,
    /// It drops something or cascades, and so may also lock tables that it does not name.
    pub(crate) reaches_further: bool,
    /// The statement has CONCURRENTLY, and so lets others keep writing.
    pub(crate) is_concurrent: bool,
}

/// Whether the text has the keyword of a kind of object that runs code within a read.
fn names_object_with_code(text: &[u8]) -> bool {
    const KINDS: [&str; 4] = ["VIEW", "FUNCTION", "OPERATOR", "POLICY"];
    let mut words = text.split(u8::is_ascii_whitespace);
    words.any(|word| KINDS.iter().any(|kind| word.eq_ignore_ascii_case(kind.as_bytes())))
}

impl Definition {
    pub(super) fn of(sql: &str, class: &Class) -> Self {
        let text = sql.as_bytes();

        // Only DDL, CALL and DO have anything to describe. DDL has the class `Unsupported`, since a global transaction refuses
        // it.
        if !matches!(class, Class::Unsupported(_) | Class::Counted(Counted::Procedure)) {
            return Self::default();
        }
        let on_tables = Ddl::read(sql).map(|ddl| TableDdl {
            relations: ddl.relations.into_iter().map(str::to_owned).collect(),
            altered: ddl.altered,
            extension: ddl.extension,
            reaches_further: ddl.reaches_further,
            is_concurrent: mentions(text, b"CONCURRENTLY"),
        });
        let fences = fences_needed(text);
        Self {
            may_define: starts_with(text, "CREATE ALTER DROP"),
            may_create_side_effects: starts_with(text, "CREATE") && names_object_with_code(text),
            takes_tables: takes_tables(sql),
            adds_reference: starts_with(text, "CREATE") && mentions(text, b"REFERENCES"),
            session_object: session_object(text),
            on_tables,
            nested: if starts_with(text, "DO") { NestedDdl::of(sql) } else { None },
            fenced_names: if fences.is_empty() { String::new() } else { naming(text) },
            fences,
        }
    }

    /// The table that it alters, or gives a trigger or an index.
    pub(crate) fn altered_table(&self) -> Option<&str> {
        self.on_tables.as_ref()?.altered.as_deref()
    }
}

/// Whether the statement may truncate, drop or alter tables. A new rule, trigger or index counts as altering its table. DDL with
/// CONCURRENTLY is excluded: it commits by itself, so a check at the commit would be too late. It does its waiting before it
/// runs, in the queue for DDL (`Need::Turn`).
fn takes_tables(text: &str) -> bool {
    let sql = text.as_bytes();

    // The text is lexed with `standard_conforming_strings` on, or else off.
    let Ok(tokens) = tokens(sql, true).or_else(|_| tokens(sql, false)) else { return false };
    let is = |at: usize, words: &[&str]| {
        tokens.get(at).is_some_and(|token| words.iter().any(|word| token.is_word(sql, word)))
    };
    let takes = if is(0, &["TRUNCATE"]) {
        true
    } else if is(0, &["ALTER"]) {
        is(1, &["TABLE"])
    } else if is(0, &["DROP"]) {
        // CASCADE may drop tables or columns that depend on the object. Nothing can depend on a subscription.
        let cascades = !is(1, &["SUBSCRIPTION"]) && (2..tokens.len()).any(|at| is(at, &["CASCADE"]));
        is(1, &["TABLE", "SCHEMA", "OWNED", "TYPE", "DOMAIN", "INDEX"]) || cascades
    } else if is(0, &["CREATE"]) {
        let creates_rule = is(1, &["RULE"]) || (is(2, &["REPLACE"]) && is(3, &["RULE"]));
        creates_rule || Ddl::read(text).is_some_and(|ddl| ddl.altered.is_some())
    } else {
        false
    };
    takes && !tokens.iter().any(|token| token.is_word(sql, "CONCURRENTLY"))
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
            "CREATE INDEX ON t (v)",
            "CREATE TABLE p PARTITION OF t FOR VALUES IN (1)",
            "CREATE OR REPLACE TRIGGER a AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION f()",
        ] {
            assert!(takes_tables(text), "{text}");
        }
        for text in [
            "CREATE TABLE t (id int REFERENCES u)",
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
            let class = atone_sql::postgres::classify(text.as_bytes(), true);
            assert_eq!(Definition::of(text, &class).altered_table(), name, "{text}");
        }
    }
}
