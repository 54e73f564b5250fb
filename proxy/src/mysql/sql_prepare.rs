//! Follows the SQL commands PREPARE and EXECUTE, so that the proxy knows what an EXECUTE runs.

use super::{
    Connection, End, Settings,
    statement::{kind, parts::may_be_multi_statement},
};
use crate::{backend::Reach, wire::mysql::scan::first_word};
use bytes::Bytes;

/// The most statements that are remembered.
const PREPARED: usize = 1000;

/// Records the statement if `text` is a PREPARE.
pub async fn note_prepared(conn: &mut Connection, text: &Bytes) -> Result<(), End> {
    let mode = conn.settings.mode();
    if kind::prepares_nothing(text, mode) {
        return Ok(());
    }
    let mode = Box::pin(conn.mode_of(text)).await?;
    let readable = conn.settings.current.as_ref().is_none_or(|settings| settings.readable(text));
    match kind::prepares(text, mode).filter(|_| readable) {
        Some((name, Some(what))) if conn.statements.by_name.len() < PREPARED => {
            conn.statements.by_name.insert(name, (conn.settings.epochs().context, what.into()));
        }
        Some((name, _)) => drop(conn.statements.by_name.remove(&name)),
        None => conn.statements.by_name.clear(),
    }
    Ok(())
}

/// Forgets all names before a statement that may call a procedure, which may redefine them. An EXECUTE
/// can do so only if its reach is unbounded.
pub fn invalidate_prepared(conn: &mut Connection, text: &[u8], reach: &Reach) {
    if *reach == Reach::Everything || !first_word(text).eq_ignore_ascii_case(b"EXECUTE") {
        conn.statements.by_name.clear();
    }
}

/// The text that an EXECUTE runs, if it was prepared under the current schema and `sql_mode`.
pub fn executed_text<'a>(conn: &'a Connection, text: &[u8]) -> Option<&'a Bytes> {
    let (then, text) = named_by(conn, text).filter(|(_, text)| same_in_any_mode(text))?;
    // A statement keeps the schema and `sql_mode` that it was prepared under.
    conn.settings.is_current(*then).then_some(text)
}

/// The text that an EXECUTE runs, and the default schema that it was prepared in.
pub fn executed_in<'a>(
    conn: &'a Connection,
    text: &[u8],
    now: &'a Settings,
) -> Option<(&'a Bytes, &'a Option<String>)> {
    if let Some(text) = executed_text(conn, text) {
        return Some((text, &now.schema));
    }
    let (then, text) = named_by(conn, text).filter(|(_, text)| same_in_any_mode(text))?;
    Some((text, &conn.settings.context(*then)?.schema))
}

/// The context epoch and text of the statement that an EXECUTE names.
pub fn named_by<'a>(conn: &'a Connection, text: &[u8]) -> Option<&'a (u64, Bytes)> {
    if !first_word(text).eq_ignore_ascii_case(b"EXECUTE") || may_be_multi_statement(text.trim_ascii_end()) {
        return None;
    }
    let mode = conn.settings.mode();
    conn.statements.by_name.get(&kind::executes(text, mode)?)
}

/// Whether it has the same tokens under every `sql_mode`.
fn same_in_any_mode(text: &[u8]) -> bool {
    !text.iter().any(|b| matches!(b, b'\\' | b'"'))
}

/// Whether this is one read or write, or the EXECUTE of one. Its functions and triggers can neither
/// commit nor prepare.
pub fn stays_within(conn: &Connection, text: &Bytes) -> bool {
    let word = first_word(named_by(conn, text).map_or(text, |(_, prepared)| prepared));
    let verbs = "SELECT WITH INSERT UPDATE DELETE REPLACE LOAD DO SHOW EXPLAIN";
    verbs.split(' ').any(|verb| word.eq_ignore_ascii_case(verb.as_bytes()))
}
