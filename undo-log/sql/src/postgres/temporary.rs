//! Recognizes the statements that make an object which ends with its session, and so needs no undo.

use super::{Class, ddl::name_at, lexer::token_list};
use crate::{outline::Outline, token::Cursor};

/// An object that lasts no longer than its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionObject {
    /// The statement creates or drops one function in `pg_temp`, and nothing else. Sequelize's `findOrCreate` sends that.
    Function,
    /// It creates a temporary table. Its query, if any, neither writes, locks nor calls a user's function.
    Table,
    /// It declares a cursor WITH HOLD for such a query. Django's `iterator()` sends that.
    HeldCursor,
    /// It drops, empties, indexes or analyzes tables. The caller must check that they are all temporary.
    NamedTables,
}

/// What a statement does, if it can concern only objects of its session.
pub fn session_object(sql: &[u8]) -> Option<SessionObject> {
    let read = |standard: bool| object_of(token_list(sql, standard).ok()?.cursor().without_semicolons());
    // With a backslash, the result must be the same under both values of `standard_conforming_strings`.
    read(true).filter(|found| !sql.contains(&b'\\') || read(false) == Some(*found))
}

/// The tables of an ANALYZE, as written. `None` for any other statement, and for one that names no table.
pub fn analyzed_tables(text: &str) -> Option<Vec<&str>> {
    let list = token_list(text, true).ok()?;
    let all = list.cursor().without_semicolons();
    if !all.is(0, "ANALYZE ANALYSE") {
        return None;
    }
    // Options and columns are in parentheses.
    let table = |item: Cursor<'_>| {
        let first = item.top_level().find(|at| !item.is_punct(*at, b'(') && !item.is(*at, "VERBOSE ONLY"))?;
        Some(&text[name_at(item, first)?.bytes()])
    };
    all.skip(1).items().into_iter().map(table).collect()
}

/// Like `session_object`, for the tokens under one value of `standard_conforming_strings`. A list of words, as in `is(at, "A
/// B")`, means any one of them.
fn object_of(tokens: Cursor<'_>) -> Option<SessionObject> {
    if tokens.statements().len() > 1 {
        return None;
    } else if defines_temporary_function(tokens) {
        return Some(SessionObject::Function);
    } else if tokens.is(0, "DECLARE") {
        let hold = tokens.find("HOLD").filter(|hold| tokens.is(hold + 1, "FOR"))?;
        return only_reads(tokens.skip(hold + 2)).then_some(SessionObject::HeldCursor);
    }
    let after_scope = if tokens.is(1, "LOCAL GLOBAL") { 2 } else { 1 };
    if tokens.is(0, "CREATE") && tokens.is_phrase(after_scope, "TEMP|TEMPORARY TABLE") {
        // With INHERITS, the table becomes part of another one, which may be permanent. An AS at the top level begins the table's
        // query. In a column's definition, AS stands within parentheses.
        let is_harmless =
            !tokens.has("INHERITS") && tokens.find("AS").is_none_or(|at| only_reads(tokens.skip(at + 1)));
        return is_harmless.then_some(SessionObject::Table);
    }
    let creates_index = tokens.is_phrase(0, "CREATE INDEX") || tokens.is_phrase(0, "CREATE UNIQUE INDEX");
    let names_tables =
        creates_index || tokens.is(0, "TRUNCATE ANALYZE ANALYSE") || tokens.is_phrase(0, "DROP TABLE");
    // DDL with CONCURRENTLY commits by itself, so it cannot be part of a branch.
    (names_tables && !tokens.has("CONCURRENTLY")).then_some(SessionObject::NamedTables)
}

/// Whether the tokens are a plain read. `true` is the value of `standard_conforming_strings`.
fn only_reads(query: Cursor<'_>) -> bool {
    Class::of(&Outline::new(query.to_list()), true) == Class::Read
}

/// Whether the statement creates or drops one function in `pg_temp`. A DROP with CASCADE or a list may drop permanent objects
/// too.
fn defines_temporary_function(tokens: Cursor<'_>) -> bool {
    let forms = ["CREATE OR REPLACE FUNCTION", "CREATE FUNCTION", "DROP FUNCTION IF EXISTS", "DROP FUNCTION"];
    let Some(form) = forms.into_iter().find(|form| tokens.is_phrase(0, form)) else { return false };
    let rest = tokens.skip(form.split(' ').count());
    let drops_more = tokens.is(0, "DROP") && (rest.has("CASCADE") || rest.items().len() > 1);
    rest.name(0).is_some_and(|schema| schema == "pg_temp") && rest.is_punct(1, b'.') && !drops_more
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_function(sql: &[u8]) -> bool {
        session_object(sql) == Some(SessionObject::Function)
    }

    #[test]
    fn only_one_temporary_function_counts() {
        for sql in [
            "CREATE OR REPLACE FUNCTION pg_temp.f(OUT a t, OUT b text) AS $a$ BEGIN x; END $a$ LANGUAGE plpgsql",
            "drop function if exists \"pg_temp\".f(int, int);",
        ] {
            assert!(is_function(sql.as_bytes()), "{sql}");
        }
        for sql in [
            "CREATE FUNCTION f() RETURNS int RETURN 1",
            "CREATE FUNCTION pg_temp() RETURNS int RETURN 1",
            "DROP FUNCTION pg_temp.f(), g()",
            "DROP FUNCTION pg_temp.f() CASCADE",
            "DROP FUNCTION pg_temp.f(); DROP TABLE t",
            "CREATE TABLE pg_temp.t ()",
        ] {
            assert!(!is_function(sql.as_bytes()), "{sql}");
        }
    }
}
