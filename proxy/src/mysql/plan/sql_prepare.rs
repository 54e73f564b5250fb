//! Follows the SQL commands PREPARE and EXECUTE, so that the proxy knows what an EXECUTE runs.

use crate::{
    backend::Reach,
    mysql::{
        link::{End, Link},
        shared::Settings,
        statement::{executes, prepares, prepares_nothing},
    },
    wire::mysql::scan::{may_be_multi_statement, same_in_any_mode, starts_with},
};
use bytes::Bytes;

/// Records the statement if `text` is a PREPARE.
pub async fn note_prepared(link: &mut Link, text: &Bytes) -> Result<(), End> {
    let mode = link.settings.mode();
    if prepares_nothing(text, mode) {
        return Ok(());
    }
    let mode = Box::pin(link.mode_of(text)).await?;
    let readable = link.settings.current().is_none_or(|settings| settings.readable(text));
    match prepares(text, mode).filter(|_| readable) {
        Some((name, what)) => {
            link.statements.name_defined(name, what.map(|what| (link.settings.epochs().context, what.into())))
        }
        None => link.statements.forget_names(),
    }
    Ok(())
}

/// Forgets all names before a statement that may call a procedure, which may redefine them. An EXECUTE
/// can do so only if its reach is unbounded.
pub fn invalidate_prepared(link: &mut Link, text: &[u8], reach: &Reach) {
    if *reach == Reach::Everything || !starts_with(text, &["EXECUTE"]) {
        link.statements.forget_names();
    }
}

/// The text that an EXECUTE runs, if it was prepared under the current schema and `sql_mode`.
pub fn executed_text<'a>(link: &'a Link, text: &[u8]) -> Option<&'a Bytes> {
    let (then, text) = named_by(link, text).filter(|(_, text)| same_in_any_mode(text))?;
    // A statement keeps the schema and `sql_mode` that it was prepared under.
    link.settings.is_current(*then).then_some(text)
}

/// The text that an EXECUTE runs, and the default schema that it was prepared in.
pub fn executed_in<'a>(
    link: &'a Link,
    text: &[u8],
    now: &'a Settings,
) -> Option<(&'a Bytes, &'a Option<String>)> {
    if let Some(text) = executed_text(link, text) {
        return Some((text, &now.schema));
    }
    let (then, text) = named_by(link, text).filter(|(_, text)| same_in_any_mode(text))?;
    Some((text, &link.settings.context(*then)?.schema))
}

/// The context epoch and text of the statement that an EXECUTE names.
pub fn named_by<'a>(link: &'a Link, text: &[u8]) -> Option<&'a (u64, Bytes)> {
    if !starts_with(text, &["EXECUTE"]) || may_be_multi_statement(text.trim_ascii_end()) {
        return None;
    }
    let mode = link.settings.mode();
    link.statements.named(&executes(text, mode)?)
}

/// Whether this is one read or write, or the EXECUTE of one. Its functions and triggers can neither
/// commit nor prepare.
pub fn stays_within(link: &Link, text: &Bytes) -> bool {
    let verbs = ["SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "DO", "SHOW", "EXPLAIN"];
    starts_with(named_by(link, text).map_or(text, |(_, prepared)| prepared), &verbs)
}
