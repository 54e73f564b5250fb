//! Finds the table of a write that names exactly one target, whatever else the statement contains.

use super::names::{TableName, name};
use crate::mysql::sql::{SqlMode, tokens};

const MODIFIERS: [&str; 5] = ["LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "QUICK", "IGNORE"];

/// `None` unless it is one INSERT or REPLACE, or one UPDATE or DELETE without a join.
pub fn sole_target(sql: &[u8], mode: SqlMode) -> Option<TableName> {
    let all = tokens(sql, mode).ok()?;
    let all = &all[..=all.iter().rposition(|token| !token.is_punct(sql, b';'))?];
    if all.iter().any(|token| token.conditional || token.is_punct(sql, b';')) {
        return None;
    }
    let is = |at: usize, words: &[&str]| all.get(at).is_some_and(|t| words.iter().any(|w| t.is_word(sql, w)));
    let mut at = 1 + (1..all.len()).take_while(|at| is(*at, &MODIFIERS)).count();
    let inserts = is(0, &["INSERT", "REPLACE"]);
    match () {
        () if inserts => at += usize::from(is(at, &["INTO"])),
        () if is(0, &["DELETE"]) && is(at, &["FROM"]) => at += 1,
        () if is(0, &["UPDATE"]) => {}
        () => return None,
    }
    let mut table = TableName { schema: None, name: name(sql, all.get(at)?)? };
    if all.get(at + 1).is_some_and(|token| token.is_punct(sql, b'.')) {
        at += 2;
        table = TableName { schema: Some(table.name), name: name(sql, all.get(at)?)? };
    }
    let ends = |at: usize| at == all.len() || is(at, &["SET", "WHERE", "ORDER", "LIMIT", "RETURNING"]);
    let alias = at + 1 + usize::from(is(at + 1, &["AS"]));
    let aliased = all.get(alias).is_some_and(|token| name(sql, token).is_some()) && ends(alias + 1);
    (inserts || ends(at + 1) || aliased).then_some(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_target_is_found() {
        let target =
            |sql: &str| sole_target(sql.as_bytes(), SqlMode::default()).map(|table| table.to_string());
        for sql in [
            "INSERT IGNORE s.t SELECT * FROM u",
            "replace into `s`.`t` values (1);",
            "UPDATE LOW_PRIORITY s.t AS a SET n = (SELECT 1 FROM u)",
            "DELETE FROM s.t",
            "DELETE FROM s.t a WHERE n = 1",
        ] {
            assert_eq!(target(sql).as_deref(), Some("s.t"), "{sql}");
        }
        for sql in [
            "UPDATE t, u SET u.n = 1",
            "UPDATE t JOIN u SET u.n = 1",
            "UPDATE t a JOIN u SET u.n = 1",
            "DELETE FROM t, u USING t JOIN u",
            "DELETE FROM t USING u AS t",
            "DELETE t FROM u t",
            "DELETE FROM t; DELETE FROM u",
            "UPDATE t /*!, u */ SET n = 1",
            "SELECT 1",
        ] {
            assert_eq!(target(sql), None, "{sql}");
        }
    }
}
