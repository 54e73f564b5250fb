//! Answers SHOW WARNINGS, ROW_COUNT() and the like from the saved diagnostics, where the server's own would be wrong.
//!
//! They are wrong after the proxy has run queries of its own behind the client's statement (`super::diagnostics`). The saved
//! `Diagnostics` have ROW_COUNT() (`rows`) and FOUND_ROWS() (`found`). After warnings, `reply` also has the raw replies to four
//! SHOW statements.
//!
//! Such a SHOW statement gets the saved reply, and never reaches the server. A SELECT of diagnostic values runs on the server,
//! which gives the reply its form, and the proxy puts the saved values into its row.

use super::{
    command::{Command, End},
    connection::Link,
    diagnostics::{Diagnostics, NO_ROWS},
    found_rows::FoundRows,
    relay::buffer_reply,
    result_set::{QueryResult, count_in, first_rows, with_values},
};
use crate::plan::Sql;
use atone_proxy_io::wire::mysql::{command, reply::Expect};
use atone_sql::{
    mysql::sql::{SqlMode, tokens},
    token::Token,
};

/// The indexes of the replies in `Diagnostics::reply`.
const SHOW_WARNINGS: usize = 0;
const SHOW_ERRORS: usize = 1;
const SHOW_WARNING_COUNT: usize = 2;
const SHOW_ERROR_COUNT: usize = 3;

/// What a client's query wants from the saved diagnostics.
enum DiagnosticsQuery {
    Show {
        /// The index of its saved reply.
        which: usize,
        limit: Option<usize>,
    },
    Select {
        /// The index and the saved value of each column to replace.
        values: Vec<(usize, i64)>,
        /// It selects a warning or error count. MariaDB keeps the diagnostics after such a query.
        counts_conditions: bool,
    },
}

/// A diagnostic value in a select list: ROW_COUNT(), FOUND_ROWS(), LAST_INSERT_ID(), `@@warning_count` or `@@error_count`.
enum Item {
    Rows,
    Found,
    LastId,
    Warnings,
    Errors,
}

fn number(text: &[u8]) -> Option<usize> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses one select item, with an optional alias. `None`: it is no diagnostic value, and may have any effect.
fn select_item(text: &[u8], item: &[Token]) -> Option<Item> {
    let (found, alias) = match item {
        [function, open, close, alias @ ..] if open.is_punct(text, b'(') && close.is_punct(text, b')') => {
            let known =
                [("ROW_COUNT", Item::Rows), ("FOUND_ROWS", Item::Found), ("LAST_INSERT_ID", Item::LastId)];
            let (_, item) = known.into_iter().find(|(name, _)| function.is_word(text, name))?;
            (item, alias)
        }
        [variable, alias @ ..] => {
            let name = variable.text(text).to_ascii_lowercase();
            match name.as_slice() {
                b"@@warning_count" | b"@@session.warning_count" => (Item::Warnings, alias),
                b"@@error_count" | b"@@session.error_count" => (Item::Errors, alias),
                _ => return None,
            }
        }
        [] => return None,
    };
    let is_alias = match alias {
        [] | [_] => true,
        [word, _] => word.is_word(text, "AS"),
        _ => false,
    };
    is_alias.then_some(found)
}

/// Whether a text selects ROW_COUNT() or FOUND_ROWS(), and nothing but diagnostic values.
pub(super) fn asks_only_diagnostics(text: &[u8]) -> bool {
    // The values are dummies. They only make `parse_query` accept ROW_COUNT() and FOUND_ROWS().
    let any = Diagnostics { rows: Some(0), found: Some(0), reply: None };
    any.parse_query(text, false).is_some()
}

/// Called at the start of a command. Returns true if this has answered the command, because it is a ping or asks for the saved
/// diagnostics of the previous statement. Otherwise the caller must run it.
pub(crate) async fn reply_from_diagnostics(
    link: &mut Link,
    command: &Command,
    sql: &Sql,
) -> Result<bool, End> {
    // Take the saved diagnostics. A saved FOUND_ROWS() moves to `server.found`, since it may outlast this command.
    let saved = link.diagnostics.begin_command();
    link.server.found = FoundRows::new(saved.as_ref().and_then(|diagnostics| diagnostics.found));
    let Some(diagnostics) = saved else { return Ok(false) };
    if command.code() == command::PING {
        return ping(link, diagnostics, command).await.map(|()| true);
    }
    let prepared = command.code() == command::STMT_EXECUTE;
    let deprecate_eof = link.server.deprecates_eof();

    // The plan rules most statements out, so that they need not be lexed. An execution that opens a cursor returns no row yet.
    let returns_rows_at_once = command.is_query() || (prepared && !command.opens_cursor());
    let may_ask = sql.plan.may_ask_diagnostics() && returns_rows_at_once;
    let query = if may_ask { diagnostics.parse_query(sql.text(), deprecate_eof) } else { None };
    match (query, &diagnostics.reply) {
        // The saved replies have text rows, which do not suit a prepared SHOW.
        (Some(DiagnosticsQuery::Show { which, limit }), Some(reply)) if !prepared => {
            let cut = limit.and_then(|limit| first_rows(&reply[which], limit, deprecate_eof));
            link.client.write(cut.as_ref().unwrap_or(&reply[which])).await?;
            // Save the diagnostics again, since the client may ask once more. After a result set, ROW_COUNT() is -1 (`NO_ROWS`).
            link.diagnostics.statement_left(Some(Diagnostics { rows: Some(NO_ROWS), ..diagnostics }));
        }
        (Some(DiagnosticsQuery::Select { values, counts_conditions }), _) => {
            link.server.send(command).await?;
            let result = buffer_reply(&mut link.server, Expect::Results).await?;
            let reply = with_values(&result, &values, prepared, deprecate_eof).unwrap_or(result);
            link.client.write(&reply).await?;
            if counts_conditions && link.mysql.is_mariadb() {
                let kept = Diagnostics { rows: Some(NO_ROWS), found: None, ..diagnostics };
                link.diagnostics.statement_left(Some(kept));
            }
        }
        // The command goes its usual way. If the proxy refuses it, the saved diagnostics must still be there.
        (Some(DiagnosticsQuery::Show { .. }) | None, _) => {
            link.diagnostics.keep_for_refusal(diagnostics);
            return Ok(false);
        }
    }
    Ok(true)
}

/// Relays a ping. A ping preserves the warnings, and MySQL's reply counts them. So the saved count is written into the reply,
/// where it follows the two bytes of status flags.
async fn ping(link: &mut Link, diagnostics: Diagnostics, command: &Command) -> Result<(), End> {
    let QueryResult::Ok(ok, payload) = link.server.run(command).await? else {
        return Err(End::Done);
    };
    let deprecate_eof = link.server.deprecates_eof();
    let reply = diagnostics.reply.as_ref().filter(|_| !link.mysql.is_mariadb());

    let warnings = reply.and_then(|reply| count_in(&reply[SHOW_WARNING_COUNT], deprecate_eof));
    let mut payload = payload.to_vec();
    if let Some(warnings) = warnings.and_then(|count| u16::try_from(count).ok()) {
        payload[ok.status_at + 2..ok.status_at + 4].copy_from_slice(&warnings.to_le_bytes());
    }
    link.state.server_replied(ok.status);
    link.diagnostics.statement_left(Some(diagnostics));
    link.send_reply(&payload).await
}

impl Diagnostics {
    /// Parses a client's query for the saved values that it wants. `None` if it is any other query, or if none of them is saved.
    fn parse_query(&self, text: &[u8], deprecate_eof: bool) -> Option<DiagnosticsQuery> {
        let mut tokens = tokens(text, SqlMode::default()).ok()?;
        while tokens.last().is_some_and(|token| token.is_punct(text, b';')) {
            tokens.pop();
        }
        let [first, rest @ ..] = tokens.as_slice() else { return None };
        if first.is_word(text, "SHOW") {
            self.reply.as_ref()?;
            let words: Vec<Vec<u8>> = rest.iter().map(|t| t.text(text).to_ascii_uppercase()).collect();
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let (which, limit) = match words.as_slice() {
                [b"WARNINGS"] => (SHOW_WARNINGS, None),
                [b"ERRORS"] => (SHOW_ERRORS, None),
                [b"WARNINGS", b"LIMIT", limit] => (SHOW_WARNINGS, Some(number(limit)?)),
                [b"ERRORS", b"LIMIT", limit] => (SHOW_ERRORS, Some(number(limit)?)),
                [b"COUNT", b"(", b"*", b")", b"WARNINGS"] => (SHOW_WARNING_COUNT, None),
                [b"COUNT", b"(", b"*", b")", b"ERRORS"] => (SHOW_ERROR_COUNT, None),
                _ => return None,
            };
            return Some(DiagnosticsQuery::Show { which, limit });
        }
        if !first.is_word(text, "SELECT") {
            return None;
        }

        // A SELECT must have only diagnostic values. Those that are saved replace the server's.
        let items = rest.split(|token| token.is_punct(text, b','));
        let items: Vec<Item> = items.map(|item| select_item(text, item)).collect::<Option<_>>()?;
        let value = |(at, item): (usize, &Item)| {
            let count = |which: usize| count_in(self.reply.as_ref()?.get(which)?, deprecate_eof);
            let value = match item {
                Item::Rows => self.rows,
                Item::Found => self.found,
                Item::Warnings => count(SHOW_WARNING_COUNT),
                Item::Errors => count(SHOW_ERROR_COUNT),
                // LAST_INSERT_ID() may stand in the list, but it is not saved, so the server's value stays.
                Item::LastId => None,
            };
            Some((at, value?))
        };
        let values: Vec<(usize, i64)> = items.iter().enumerate().filter_map(value).collect();
        if values.is_empty() {
            return None;
        }
        let counts_conditions = items.iter().any(|item| matches!(item, Item::Warnings | Item::Errors));
        Some(DiagnosticsQuery::Select { values, counts_conditions })
    }
}
