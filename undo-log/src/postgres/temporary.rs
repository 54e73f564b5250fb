//! Recognizes the statements that make an object which ends with its session, and so needs no undo.

use super::{Class, analyze::Tokens, ddl::name_at, lexer::tokens};

/// An object that lasts no longer than its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionObject {
    /// The statement creates or drops one function in `pg_temp`, and nothing else. Sequelize's `findOrCreate` sends that.
    Function,
    /// It creates a temporary table. Its query, if any, neither writes, locks nor calls a user's function.
    Table,
    /// It declares a cursor WITH HOLD for such a query. Django's `iterator()` sends that.
    HeldCursor,
    /// It drops, empties, indexes or analyzes tables, which must be temporary ones.
    NamedTables,
}

/// What a statement does, if it can concern only objects of its session.
pub fn session_object(sql: &[u8]) -> Option<SessionObject> {
    let read = |standard: bool| {
        let all = tokens(sql, standard).ok()?;
        let end = all.iter().rposition(|token| !token.is_punct(sql, b';')).map_or(0, |last| last + 1);
        Tokens { sql, tokens: &all[..end] }.session_object()
    };
    read(true).filter(|found| !sql.contains(&b'\\') || read(false) == Some(*found))
}

/// The tables of an ANALYZE, as written. `None` for any other statement, and for one that names no table.
pub fn analyzed_tables(text: &str) -> Option<Vec<&str>> {
    let sql = text.as_bytes();
    let all = tokens(sql, true).ok()?;
    let words = Tokens { sql, tokens: &all };
    if !words.is_any(0, &["ANALYZE", "ANALYSE"]) {
        return None;
    }
    let mut tables = Vec::new();
    let mut expects_table = true;
    // Options and columns are in parentheses, which are never nested.
    let mut in_list = false;
    for at in 1..all.len() {
        if in_list || words.is_punct(at, b'(') {
            in_list = !words.is_punct(at, b')');
        } else if !words.is_any(at, &["VERBOSE", "ONLY"]) {
            if expects_table {
                tables.push(name_at(text, &all, at)?.0);
            }
            expects_table = words.is_punct(at, b',');
        }
    }
    (!tables.is_empty()).then_some(tables)
}

impl Tokens<'_> {
    fn session_object(&self) -> Option<SessionObject> {
        if self.defines_temporary_function() {
            return Some(SessionObject::Function);
        }
        let position = |word: &str| (0..self.tokens.len()).find(|at| self.is(*at, word));
        if (0..self.tokens.len()).any(|at| self.is_punct(at, b';')) {
            return None;
        }
        if self.is(0, "DECLARE") {
            let query = position("HOLD").filter(|hold| self.is(hold + 1, "FOR"))? + 2;
            return self.only_reads_from(query).then_some(SessionObject::HeldCursor);
        }
        let temporary = 1 + usize::from(self.is_any(1, &["LOCAL", "GLOBAL"]));
        if self.is(0, "CREATE")
            && self.is_any(temporary, &["TEMP", "TEMPORARY"])
            && self.is(temporary + 1, "TABLE")
        {
            let starts_query = |at: &usize| {
                let first = (at + 1..).find(|next| !self.is_punct(*next, b'(')).unwrap_or_default();
                self.is(*at, "AS") && self.is_any(first, &["SELECT", "WITH", "VALUES", "TABLE", "EXECUTE"])
            };
            let query = (0..self.tokens.len()).find(starts_query);
            let is_harmless = !self.has("INHERITS") && query.is_none_or(|at| self.only_reads_from(at + 1));
            return is_harmless.then_some(SessionObject::Table);
        }
        let names_tables = self.is_any(0, &["TRUNCATE", "ANALYZE", "ANALYSE"])
            || self.is(0, "DROP") && self.is(1, "TABLE")
            || self.is(0, "CREATE") && self.is(1 + usize::from(self.is(1, "UNIQUE")), "INDEX");
        (names_tables && !self.has("CONCURRENTLY")).then_some(SessionObject::NamedTables)
    }

    /// Whether the tokens from this one on are a plain read.
    fn only_reads_from(&self, start: usize) -> bool {
        self.tokens
            .get(start..)
            .is_some_and(|tokens| Tokens { sql: self.sql, tokens }.classify() == Class::Read)
    }

    fn defines_temporary_function(&self) -> bool {
        let starts = |words: &[&str]| {
            words.iter().enumerate().all(|(at, word)| self.is(at, word)).then_some(words.len())
        };
        let forms = [
            &["CREATE", "OR", "REPLACE", "FUNCTION"][..],
            &["CREATE", "FUNCTION"],
            &["DROP", "FUNCTION", "IF", "EXISTS"],
            &["DROP", "FUNCTION"],
        ];
        let Some(at) = forms.into_iter().find_map(starts) else { return false };
        let mut depth = 0_i32;
        let goes_on = (at..self.tokens.len()).any(|at| {
            depth += i32::from(self.is_punct(at, b'(')) - i32::from(self.is_punct(at, b')'));
            let more = self.is(at, "CASCADE") || depth == 0 && self.is_punct(at, b',');
            self.is_punct(at, b';') || more && self.is(0, "DROP")
        });
        self.name(at).is_some_and(|schema| schema == "pg_temp") && self.is_punct(at + 1, b'.') && !goes_on
    }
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
