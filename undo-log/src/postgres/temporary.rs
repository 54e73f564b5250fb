//! Recognizes DDL that concerns only a temporary function. Sequelize's `findOrCreate` sends it.

use super::{analyze::Tokens, lexer::tokens};

/// Whether it creates or drops one function in `pg_temp`, and nothing else.
pub fn defines_temporary_function(sql: &[u8]) -> bool {
    let is = |standard: bool| {
        let Ok(all) = tokens(sql, standard) else { return false };
        let end = all.iter().rposition(|token| !token.is_punct(sql, b';')).map_or(0, |last| last + 1);
        Tokens { sql, tokens: &all[..end] }.defines_temporary_function()
    };
    is(true) && (!sql.contains(&b'\\') || is(false))
}

impl Tokens<'_> {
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

    #[test]
    fn only_one_temporary_function_counts() {
        for sql in [
            "CREATE OR REPLACE FUNCTION pg_temp.f(OUT a t, OUT b text) AS $a$ BEGIN x; END $a$ LANGUAGE plpgsql",
            "drop function if exists \"pg_temp\".f(int, int);",
        ] {
            assert!(defines_temporary_function(sql.as_bytes()), "{sql}");
        }
        for sql in [
            "CREATE FUNCTION f() RETURNS int RETURN 1",
            "CREATE FUNCTION pg_temp() RETURNS int RETURN 1",
            "DROP FUNCTION pg_temp.f(), g()",
            "DROP FUNCTION pg_temp.f() CASCADE",
            "DROP FUNCTION pg_temp.f(); DROP TABLE t",
            "CREATE TABLE pg_temp.t ()",
        ] {
            assert!(!defines_temporary_function(sql.as_bytes()), "{sql}");
        }
    }
}
