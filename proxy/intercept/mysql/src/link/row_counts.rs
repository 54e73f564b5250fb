//! Keeps ROW_COUNT() and FOUND_ROWS() right anywhere in a statement, although the proxy's own queries overwrite them.
//!
//! Each call is *pinned*: it is rewritten to read a user variable, which is set just before the statement. A query for nothing
//! but such values is left to `diagnostics_reply`, which also keeps the warnings.
//!
//! Without the casts, `INSERT INTO log VALUES (ROW_COUNT())` becomes:
//!
//! ```text
//! SET @`proxy row count` = 3;
//! INSERT INTO log VALUES (@`proxy row count`)
//! ```

use super::{
    command::{Command, End},
    connection::Link,
    diagnostics_reply::asks_only_diagnostics,
};
use crate::plan::Sql;
use atone_proxy_io::wire::text::mentions;
use atone_sql::{
    mysql::sql::{SqlMode, tokens},
    token::{Kind, Token},
};

/// A function, and the user variable that stands in for its calls.
struct Count {
    function: &'static str,
    variable: &'static str,
}

const COUNTS: [Count; 2] = [
    Count { function: "ROW_COUNT", variable: "@`proxy row count`" },
    Count { function: "FOUND_ROWS", variable: "@`proxy found rows`" },
];
/// The first words of statements that evaluate their expressions at once. Others, such as CREATE TRIGGER, store the call for
/// later, and must stay as they are.
const EVALUATING: [&str; 9] =
    ["SELECT", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE", "SET", "DO", "CALL"];
/// The words that may precede a select list.
const BEFORE_LIST: [&str; 10] = [
    "SELECT",
    "ALL",
    "DISTINCT",
    "HIGH_PRIORITY",
    "STRAIGHT_JOIN",
    "SQL_SMALL_RESULT",
    "SQL_BIG_RESULT",
    "SQL_BUFFER_RESULT",
    "SQL_NO_CACHE",
    "SQL_CALC_FOUND_ROWS",
];
/// The words that end a select list.
const AFTER_LIST: [&str; 12] = [
    "FROM",
    "INTO",
    "WHERE",
    "GROUP",
    "HAVING",
    "ORDER",
    "LIMIT",
    "FOR",
    "LOCK",
    "UNION",
    "EXCEPT",
    "INTERSECT",
];
/// The longest name of a column.
const MAX_ALIAS: usize = 255;

/// The text with the calls of its first statement rewritten. `None` if there are none.
pub(crate) fn with_pinned_counts(sql: &Sql) -> Option<Vec<u8>> {
    if !sql.plan.may_read_counts() {
        return None;
    }
    pin_counts(sql.text(), sql.plan.mode())
}

/// Rewrites the calls in the first statement of a text. `None` if there is none to rewrite.
///
/// A qualified name such as `db.ROW_COUNT()` is a stored function, and stays. A text that already has the variable was pinned
/// before. One that `asks_only_diagnostics` is left to `diagnostics_reply`.
fn pin_counts(text: &[u8], mode: SqlMode) -> Option<Vec<u8>> {
    let all = tokens(text, mode).ok()?;
    if asks_only_diagnostics(text) {
        return None;
    }
    let statement = all.split(|token| token.is_punct(text, b';')).next()?;
    let verb = statement.iter().find(|token| !token.is_punct(text, b'('))?;
    if !is_any(text, verb, &EVALUATING) {
        return None;
    }

    // Replace each call.
    let mut edits = Vec::new();
    for (at, call) in statement.windows(3).enumerate() {
        let Some(Count { function, variable }) =
            COUNTS.iter().find(|count| call[0].is_word(text, count.function))
        else {
            continue;
        };
        let is_call = call[1].is_punct(text, b'(') && call[2].is_punct(text, b')');
        let is_qualified = at > 0 && statement[at - 1].is_punct(text, b'.');
        let is_pinned = mentions(text, variable.as_bytes());
        if !is_call || is_qualified || is_pinned {
            continue;
        }
        // The inner cast keeps the width that the client is told for the result column close to the function's own. MariaDB takes
        // a cast's width from its argument. A variable that is not set yet, as when the statement is prepared, has no limit.
        let count = format!("CAST(CAST({variable} AS CHAR(19)) AS SIGNED)");
        // In a SELECT the call stays inside IFNULL, so that the column keeps its type and the server still gives any warning
        // about the function. The call is never evaluated, because the variable is not NULL.
        let replacement =
            if verb.is_word(text, "SELECT") { format!("IFNULL({count}, {function}())") } else { count };
        edits.push((call[0].start..call[2].end, replacement.into_bytes()));
    }

    // A column without an alias is named after its text. So a rewritten item gets its original text as an alias, with any
    // backticks doubled. An edit with an empty range is such an alias, and no call.
    for item in select_list(text, statement).into_iter().filter(|item| !has_alias(text, item)) {
        let start = item.first()?.start;
        let end = item.last()?.end;
        if edits.iter().any(|(call, _)| (start..end).contains(&call.start) && !call.is_empty()) {
            let name = text[start..end.min(start + MAX_ALIAS)]
                .split(|byte| *byte == b'`')
                .collect::<Vec<_>>()
                .join(&b"``"[..]);
            edits.push((end..end, [b" AS `", name.trim_ascii_end(), b"`"].concat()));
        }
    }

    if edits.is_empty() {
        return None;
    }

    // Apply the edits from the end, so that the offsets stay valid.
    edits.sort_by_key(|(range, _)| range.start);
    let mut pinned = text.to_vec();
    for (range, replacement) in edits.into_iter().rev() {
        pinned.splice(range, replacement);
    }
    Some(pinned)
}

fn is_any(text: &[u8], token: &Token, words: &[&str]) -> bool {
    words.iter().any(|word| token.is_word(text, word))
}

/// The items of the outermost SELECT, if the statement is one.
fn select_list<'t>(text: &[u8], statement: &'t [Token]) -> Vec<&'t [Token]> {
    let list_start = statement.iter().take_while(|token| is_any(text, token, &BEFORE_LIST)).count();
    if list_start == 0 {
        return Vec::new();
    }

    // An item ends at a comma outside parentheses. The last one ends at a word of `AFTER_LIST`, or at the end of the tokens.
    let mut items = Vec::new();
    let mut item_start = list_start;
    let mut list_end = statement.len();
    let mut depth = 0;
    for (at, token) in statement.iter().enumerate().skip(list_start) {
        if token.is_punct(text, b'(') {
            depth += 1;
        } else if token.is_punct(text, b')') {
            depth -= 1;
        } else if depth <= 0 && token.is_punct(text, b',') {
            items.push(&statement[item_start..at]);
            item_start = at + 1;
        } else if depth <= 0 && is_any(text, token, &AFTER_LIST) {
            list_end = at;
            break;
        }
    }
    items.push(&statement[item_start..list_end]);
    items
}

/// Whether a select item seems to end with an alias, with or without AS.
///
/// It does if its last token is a name or a string that follows no operator. END, NULL, TRUE and FALSE end an expression instead.
fn has_alias(text: &[u8], item: &[Token]) -> bool {
    let [.., before, last] = item else { return false };
    matches!(last.kind, Kind::Word | Kind::Quoted | Kind::String)
        && !["END", "NULL", "TRUE", "FALSE"].iter().any(|word| last.is_word(text, word))
        && (before.kind != Kind::Punct || before.is_punct(text, b')'))
}

/// Sets the variables that a statement reads, just before it runs. A query's `command` and `sql` are rewritten here. A prepared
/// statement was rewritten when it was prepared.
///
/// A variable gets the value that the proxy has saved. If there is none, the server still has the right one, and the SET reads
/// it.
pub(crate) async fn pin_row_counts(link: &mut Link, command: &mut Command, sql: &mut Sql) -> Result<(), End> {
    if !command.runs_sql() || !sql.plan.may_read_counts() {
        return Ok(());
    }
    if command.is_query() {
        let Some(pinned) = with_pinned_counts(sql) else { return Ok(()) };
        *command = command.with_text(sql.text(), &pinned);
        *sql = link.read_sql(pinned.into());
    }
    let saved = [link.diagnostics.previous_rows(), link.server.found.saved()];
    let mut assignments = Vec::new();
    for (Count { function, variable }, saved) in COUNTS.iter().zip(saved) {
        if sql.plan.says(variable.as_bytes()) {
            assignments.push(match saved {
                Some(count) => format!("{variable} = {count}"),
                None => format!("{variable} = {function}()"),
            });
        }
    }
    if !assignments.is_empty() {
        link.server.query_one(&format!("SET {}", assignments.join(", "))).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pinned(text: &str) -> Option<String> {
        let pinned = String::from_utf8(pin_counts(text.as_bytes(), SqlMode::default())?).unwrap();
        Some(
            pinned
                .replace("CAST(CAST(@`proxy row count` AS CHAR(19)) AS SIGNED)", "R")
                .replace("IFNULL(R, ROW_COUNT())", "R"),
        )
    }

    #[test]
    fn calls_read_a_variable_and_columns_keep_their_names() {
        for (text, expected) in [
            ("SELECT id FROM t WHERE ROW_COUNT() = 1", "SELECT id FROM t WHERE R = 1"),
            (
                "SELECT row_count()+`a`, f(1, ROW_COUNT()) n FROM t",
                "SELECT R+`a` AS `row_count()+``a```, f(1, R) n FROM t",
            ),
            (
                "SELECT DISTINCT 1, ROW_COUNT(); SELECT ROW_COUNT()",
                "SELECT DISTINCT 1, R AS `ROW_COUNT()`; SELECT ROW_COUNT()",
            ),
            ("INSERT INTO log VALUES (ROW_COUNT())", "INSERT INTO log VALUES (R)"),
        ] {
            assert_eq!(pinned(text).as_deref(), Some(expected));
        }
        for text in [
            "SELECT ROW_COUNT()",
            "SELECT 'ROW_COUNT()', s.row_count()",
            "CREATE VIEW v AS SELECT ROW_COUNT()",
        ] {
            assert_eq!(pinned(text), None, "{text}");
        }
    }
}
