//! The shape of a statement: what stays the same when an application sends it again, with other values.
//!
//! `UPDATE t SET n = 5 WHERE id IN (1, 2, 3)` has the shape `UPDATE t SET n = ? WHERE id IN (?)`. Reports for operators group
//! statements by it.
//!
//! Keywords are tested on a `Cursor`, which is a run of tokens. `is(at, "A B")` tests whether the token at that index is A or B,
//! and `follows(at, "A B")` tests the token before it. `has_phrase("A B|C")` looks for A followed by B or C.

use crate::token::{Cursor, Dialect, Kind, LexError, Token, TokenList};

/// The verb, the table and the locking clause are looked for among this many tokens.
const INSPECTED_TOKENS: usize = 1_000;
/// The longest text of a shape, after its lists are reduced.
const MAX_LENGTH: usize = 8 << 10;
/// The keywords that count as values where a value may stand.
const VALUE_WORDS: [&str; 4] = ["NULL", "DEFAULT", "TRUE", "FALSE"];
/// The words that begin a write, unless they belong to a clause such as FOR UPDATE.
const VERBS: &str = "INSERT UPDATE DELETE REPLACE MERGE TRUNCATE LOAD";
/// The words between a verb and its table.
const MODIFIERS: &str = "INTO FROM TABLE ONLY IGNORE LOW_PRIORITY HIGH_PRIORITY DELAYED";
/// The start of the names of the functions that the proxy executes itself.
const CONTROL_PREFIX: &[u8] = b"atone_";

/// A statement without its literals, parameters and comments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Shape {
    /// Each value is a `?`. A list of values, or of rows of values, is reduced to its first.
    pub text: String,
    /// The first table that it writes, in lowercase and without its schema. Empty if it names none.
    pub table: String,
    /// It may write or lock rows.
    pub writes: bool,
    /// It is a query that the server runs, or fetches the rows of one. A call of an `atone_` function is not, since the proxy
    /// runs it.
    pub reads: bool,
    /// It asks for an error instead of a lock wait.
    pub is_nowait: bool,
    /// A hash of the text.
    pub id: u32,
}

impl Shape {
    /// Reads a statement as far as it can be lexed.
    pub fn of(sql: &[u8], tokens: impl Iterator<Item = Result<Token, LexError>>) -> Self {
        let mut stream = tokens.map_while(Result::ok);
        let tokens: Vec<Token> = stream.by_ref().take(INSPECTED_TOKENS).collect();
        let text = text_of(sql, tokens.iter().copied().chain(stream));
        // Its keywords are the same in both dialects.
        let list = TokenList::new(sql, tokens, Dialect::MySql);
        let all = list.cursor();
        // These are no writes: the function `REPLACE(…)`, `FOR UPDATE`, `KEY UPDATE`, `ON DELETE` and `OR REPLACE`.
        let is_verb =
            |at: &usize| all.is(*at, VERBS) && !all.is_call(*at) && !all.follows(*at, "FOR KEY ON OR");
        // Only WITH has a write further on.
        let searched = if all.is(0, "WITH") { all.len() } else { 1 };
        let verb = (0..searched).find(is_verb);
        let table = match verb {
            Some(verb) => written_table(all.skip(verb)),
            None if all.is(0, "COPY") => written_table(all),
            None => None,
        };
        let is_control_call = (1..all.len()).any(|at| {
            let prefix = all.spelling(at).get(..CONTROL_PREFIX.len());
            all.is_call(at) && prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(CONTROL_PREFIX))
        });

        // This finds each locking clause, such as `FOR NO KEY UPDATE` or `LOCK IN SHARE MODE`.
        let locks = all.has_phrase("FOR|LOCK UPDATE|SHARE|NO|KEY|IN");
        let is_query = all.is(0, "SELECT WITH") || all.is_punct(0, b'(');
        Self {
            id: crc32fast::hash(text.as_bytes()),
            text,
            table: table.unwrap_or_default(),
            writes: verb.is_some() || all.is(0, "CALL DO EXECUTE COPY") || locks,
            reads: all.is(0, "FETCH TABLE") || (is_query && !is_control_call),
            is_nowait: (locks || all.is(0, "LOCK")) && all.has("NOWAIT"),
        }
    }
}

/// The first table after a verb. `write` starts at that verb. This looks only at the next few words, and does not use the full
/// analysis of `crate::outline`. A shape only labels a statement, and may have just its first tokens.
fn written_table(write: Cursor<'_>) -> Option<String> {
    // The table follows `DELETE … FROM` or `LOAD … TABLE`. After any other verb, only `MODIFIERS` stand before it.
    let keyword = if write.is(0, "LOAD") { "TABLE" } else { "FROM" };
    let before_table = if write.is(0, "DELETE LOAD") { write.find(keyword)? } else { 0 };
    Some(write.skip(before_table + 1).after(MODIFIERS).dotted_name(0).last_name()?.to_lowercase())
}

/// The statement with `?` for each value, and with each list reduced to its first element.
fn text_of(sql: &[u8], tokens: impl Iterator<Item = Token>) -> String {
    let is_literal = |token: &Token| matches!(token.kind, Kind::String | Kind::Number | Kind::Param);
    let mut tokens = tokens.peekable();
    let mut text = Vec::with_capacity(sql.len().min(256));
    // Where each open parenthesis is in `text`.
    let mut open = Vec::new();

    // Where the previous token ends in `sql`. Whitespace and comments between two tokens become one space.
    let mut end = 0;
    while let Some(token) = tokens.next().filter(|_| text.len() < MAX_LENGTH) {
        // A minus before a literal is its sign, and is dropped, unless it follows an operand.
        let follows = |signs: &[u8]| text.last().is_some_and(|last| signs.contains(last));
        let is_sign =
            token.is_punct(sql, b'-') && tokens.peek().is_some_and(is_literal) && follows(b"(,=<>+-");
        let is_value =
            is_literal(&token) || follows(b"(,=") && VALUE_WORDS.iter().any(|word| token.is_word(sql, word));
        if token.start > end && !text.is_empty() && !text.ends_with(b" ") {
            text.push(b' ');
        }
        end = token.end;

        // A value, or a row in parentheses, is dropped again if it repeats the one before it. So `(?, ?), (?, ?)` becomes `(?)`.
        if is_value {
            text.push(b'?');
            let start = text.len() - 1;
            drop_if_repeated(&mut text, start);
        } else if !is_sign {
            text.extend(token.text(sql));
        }
        if token.is_punct(sql, b'(') {
            open.push(text.len() - 1);
        } else if token.is_punct(sql, b')')
            && let Some(start) = open.pop()
        {
            drop_if_repeated(&mut text, start);
        }
    }
    String::from_utf8_lossy(text.trim_ascii_end()).trim_end_matches([';', ' ']).to_owned()
}

/// Removes the list element from `start` on, with its comma, if the element before it is the same.
fn drop_if_repeated(text: &mut Vec<u8>, start: usize) {
    let (before, element) = text.split_at(start);
    let Some(before) = before.strip_suffix(b" ").unwrap_or(before).strip_suffix(b",") else { return };
    if before.ends_with(element) {
        text.truncate(before.len());
    }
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
    fn a_bulk_insert_has_one_shape_for_any_number_of_rows() {
        for row in ["(1, NULL)", "(1, NOW(), DEFAULT, 'a')", "(-1, CAST('a' AS JSON), TRUE)"] {
            let insert = |rows: usize| {
                of(&format!(
                    "INSERT INTO t VALUES {} ON DUPLICATE KEY UPDATE a = 1",
                    vec![row; rows].join(", ")
                ))
            };
            assert!([2, 20, 2_000].into_iter().all(|rows| insert(rows) == insert(1)), "{row}");
        }
        assert_eq!(of("INSERT INTO t VALUES (1, NULL), (NULL, 2)").text, "INSERT INTO t VALUES (?)");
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
