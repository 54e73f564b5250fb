//! The shape of a statement: what stays the same when an application sends it again, with other values.

use crate::token::{Kind, LexError, Token};

/// No more tokens are read. The limit is not in bytes, which would depend on the values.
const MAX_TOKENS: usize = 1_000;

/// The words that begin a write, unless they follow one of [`BEFORE_CLAUSES`].
const VERBS: [&str; 7] = ["INSERT", "UPDATE", "DELETE", "REPLACE", "MERGE", "TRUNCATE", "LOAD"];
const BEFORE_CLAUSES: [&str; 4] = ["FOR", "KEY", "ON", "OR"];
/// The words between a verb and its table.
const MODIFIERS: [&str; 8] =
    ["INTO", "FROM", "TABLE", "ONLY", "IGNORE", "LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED"];
/// The first words of other statements that may write.
const MAY_WRITE: [&str; 4] = ["CALL", "DO", "EXECUTE", "COPY"];

/// A statement without its literals, parameters and comments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shape {
    /// Each value is a `?`. A list of values, or of rows of values, is reduced to its first.
    pub text: String,
    /// The first table that it writes, in lowercase and without its schema. Empty if it names none.
    pub table: String,
    /// It may write or lock rows.
    pub writes: bool,
    /// It asks for an error instead of a lock wait.
    pub is_nowait: bool,
}

impl Shape {
    /// Reads a statement as far as it can be lexed.
    pub fn of(sql: &[u8], tokens: impl Iterator<Item = Result<Token, LexError>>) -> Self {
        let tokens: Vec<Token> = tokens.map_while(Result::ok).take(MAX_TOKENS).collect();
        let is = |at: usize, words: &[&str]| {
            tokens.get(at).is_some_and(|token| words.iter().any(|word| token.is_word(sql, word)))
        };
        let is_punct = |at: usize, byte| tokens.get(at).is_some_and(|token| token.is_punct(sql, byte));
        let is_verb = |at: &usize| {
            is(*at, &VERBS) && !is_punct(at + 1, b'(') && !(*at > 0 && is(at - 1, &BEFORE_CLAUSES))
        };
        // Only WITH has a write further on.
        let verb = (0..if is(0, &["WITH"]) { tokens.len() } else { 1 }).find(is_verb);
        let table = verb.or(is(0, &["COPY"]).then_some(0)).and_then(|verb| {
            let before = if is(verb, &["DELETE"]) {
                "FROM"
            } else if is(verb, &["LOAD"]) {
                "TABLE"
            } else {
                ""
            };
            let start = (verb..tokens.len()).find(|at| before.is_empty() || is(*at, &[before]))?;
            let mut at = (start + 1..).find(|at| !is(*at, &MODIFIERS))?;
            while is_punct(at + 1, b'.') {
                at += 2;
            }
            let name = tokens.get(at).filter(|name| matches!(name.kind, Kind::Word | Kind::Quoted))?;
            Some(String::from_utf8_lossy(name.text(sql)).trim_matches(['`', '"']).to_lowercase())
        });
        let locks = |at| is(at, &["FOR", "LOCK"]) && is(at + 1, &["UPDATE", "SHARE", "NO", "KEY", "IN"]);
        Self {
            text: text_of(sql, &tokens),
            table: table.unwrap_or_default(),
            writes: verb.is_some() || is(0, &MAY_WRITE) || (0..tokens.len()).any(locks),
            is_nowait: tokens.iter().any(|token| token.is_word(sql, "NOWAIT")),
        }
    }

    /// A hash of the text.
    pub fn id(&self) -> u32 {
        crc32fast::hash(self.text.as_bytes())
    }
}

fn text_of(sql: &[u8], tokens: &[Token]) -> String {
    let (mut text, mut end) = (Vec::with_capacity(sql.len().min(256)), 0);
    for (at, token) in tokens.iter().enumerate() {
        let is_value = |token: &Token| matches!(token.kind, Kind::String | Kind::Number | Kind::Param);
        let is_sign = token.is_punct(sql, b'-')
            && tokens.get(at + 1).is_some_and(is_value)
            && text.last().is_some_and(|last| b"(,=<>+-".contains(last));
        if token.start > end && !text.is_empty() && !text.ends_with(b" ") {
            text.push(b' ');
        }
        end = token.end;
        match token {
            _ if is_sign => {}
            _ if is_value(token) => text.push(b'?'),
            _ => text.extend(token.text(sql)),
        }
        for (list, first) in [(&b"?, ?"[..], 1), (b"?,?", 1), (b"(?), (?)", 3), (b"(?),(?)", 3)] {
            if text.ends_with(list) {
                text.truncate(text.len() - list.len() + first);
            }
        }
    }
    String::from_utf8_lossy(text.trim_ascii_end()).trim_end_matches([';', ' ']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{mysql, postgres};

    fn of(sql: &str) -> Shape {
        Shape::of(sql.as_bytes(), mysql::sql::stream(sql.as_bytes(), Default::default()))
    }

    #[test]
    fn values_comments_and_the_length_of_lists_do_not_count() {
        let shape = of("/* a */ INSERT INTO t (a, b) VALUES (1, 'x'), (-2, ?); /*atone_xid='1'*/");
        assert_eq!(shape.text, "INSERT INTO t (a, b) VALUES (?)");
        assert_eq!(
            of("UPDATE t SET n = n - 1, m = -5 WHERE id IN (1,2)").text,
            "UPDATE t SET n = n - ?, m = ? WHERE id IN (?)"
        );
        let sql = b"DELETE FROM s.\"T\" WHERE id = $1";
        let shape = Shape::of(sql, postgres::stream(sql, true));
        assert_eq!((&*shape.text, &*shape.table), ("DELETE FROM s.\"T\" WHERE id = ?", "t"));
    }

    #[test]
    fn a_write_has_its_table() {
        for (sql, table, writes) in [
            ("insert ignore into `shop`.`Item` values (1)", "item", true),
            ("delete s1_0 from seat s1_0 where id = 1", "seat", true),
            ("WITH x AS (SELECT 1 FOR UPDATE) UPDATE t SET a = 1", "t", true),
            ("LOAD DATA LOCAL INFILE 'f' INTO TABLE t", "t", true),
            ("SELECT * FROM t FOR UPDATE", "", true),
            ("CALL p()", "", true),
            ("SELECT REPLACE(a, 'b', 'c'), truncate FROM t", "", false),
            ("COMMIT", "", false),
        ] {
            assert_eq!((&*of(sql).table, of(sql).writes), (table, writes), "{sql}");
        }
        assert!(of("SELECT 1 FOR UPDATE NOWAIT").is_nowait);
    }
}
