//! Reads what a statement assigns to the settings that decide what a table's name means.
//!
//! A value is known only if the statement gives it as a literal or a parameter, and assigns it unconditionally.
//!
//! For example, after `SET search_path = tenant7` the name `orders` may mean another table. `name_cache` uses these changes to
//! tell which cached names still hold.
//!
//! A list of words in a token test, as in `words.is(0, "SET RESET")`, means any one of those words.

use atone_sql::{
    postgres::{may_choose_names, token_list},
    token::{Cursor, Kind},
};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A part of a session's state on which cached names depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setting {
    SearchPath,
    Role,
    Authorization,
    /// The session's temporary tables and other DDL. GRANT and REVOKE count too, because a cached name also says whether the
    /// session may read its table.
    Definitions,
    /// `atone.lock_wait` changes no name. But the query that looks a name up also reads it, and both are cached together.
    LockWait,
}

impl Setting {
    pub(crate) const ALL: [Self; 5] =
        [Self::SearchPath, Self::Role, Self::Authorization, Self::Definitions, Self::LockWait];

    fn named(name: &[u8]) -> Option<Self> {
        match &name.to_ascii_lowercase()[..] {
            b"search_path" | b"schema" => Some(Self::SearchPath),
            b"role" => Some(Self::Role),
            b"session_authorization" | b"authorization" => Some(Self::Authorization),
            b"atone.lock_wait" => Some(Self::LockWait),
            _ => None,
        }
    }
}

/// The new value of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Value {
    /// The value with which the session has started.
    Initial,
    /// The hash of a value that the statement gives. The cache only needs to know whether two values are the same.
    Given(u64),
    /// Only the server knows the value.
    Unknown,
}

/// How long a new value lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Transaction,
    Connection,
}

/// One assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Change {
    pub setting: Setting,
    pub value: Value,
    pub lifetime: Lifetime,
}

/// The values of a statement's parameters.
pub(crate) type Parameters = [Option<Vec<u8>>];

pub(crate) fn hashed(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

/// Changes that give each of these settings this value for the rest of the connection.
fn for_session(settings: &[Setting], value: Value) -> Vec<Change> {
    settings.iter().map(|&setting| Change { setting, value, lifetime: Lifetime::Connection }).collect()
}

/// The changes of a statement that may assign anything.
pub(crate) fn unknown_changes() -> Vec<Change> {
    for_session(&Setting::ALL, Value::Unknown)
}

/// The changes that a statement's own text makes. `standard` is `standard_conforming_strings`. A DO block may assign anything if
/// its body may change the role or the search path, or create a temporary table (`may_choose_names`).
pub(crate) fn changes_in(text: &str, standard: bool, parameters: &Parameters) -> Vec<Change> {
    let Ok(list) = token_list(text, standard) else { return unknown_changes() };
    let words = list.cursor().without_semicolons();
    // A text has several statements here only if the proxy could not split it. Their effects are then not followed.
    if words.statements().len() > 1 {
        return unknown_changes();
    }
    if words.is(0, "DISCARD") && words.is(1, "ALL") {
        for_session(&Setting::ALL, Value::Initial)
    } else if words.is(0, "RESET") && words.is(1, "ALL") {
        // The server keeps the role.
        for_session(&[Setting::SearchPath, Setting::LockWait], Value::Initial)
    } else if words.is(0, "DISCARD") && words.is(1, "TEMP TEMPORARY") {
        for_session(&[Setting::Definitions], Value::Initial)
    } else if words.is(0, "SET RESET") {
        assignment(words).unwrap_or_else(unknown_changes)
    } else if words.is(0, "CREATE ALTER DROP GRANT REVOKE") {
        for_session(&[Setting::Definitions], Value::Unknown)
    } else if words.is(0, "DO") && may_choose_names(text) {
        unknown_changes()
    } else {
        calls(words, parameters).unwrap_or_else(unknown_changes)
    }
}

/// The changes of a SET or RESET. `None` if the setting's name cannot be read.
fn assignment(statement: Cursor<'_>) -> Option<Vec<Change>> {
    // The name follows any `LOCAL` or `SESSION`. So `SET SESSION AUTHORIZATION` has the name `authorization`.
    let first = (1..statement.len()).find(|at| !statement.is(*at, "LOCAL SESSION"))?;
    let end = statement.end_of_name(first) + 1;
    let name = statement.part(first..end).text().replace('"', "");
    // `U&"…"` may spell any name.
    if name.contains('&') {
        return None;
    }
    let Some(setting) = Setting::named(name.as_bytes()) else { return Some(Vec::new()) };

    // `SET … FROM CURRENT` gives no value. Any other value is hashed as it is written. The prefix keeps that hash apart from the
    // hash of a `set_config` argument, whose syntax differs.
    let value = if statement.is(0, "RESET") {
        Value::Initial
    } else if statement.is(end, "FROM") {
        Value::Unknown
    } else {
        Value::Given(hashed(("SET", statement.skip(end).text())))
    };
    let lifetime = if statement.is(1, "LOCAL") { Lifetime::Transaction } else { Lifetime::Connection };
    Some(vec![Change { setting, value, lifetime }])
}

/// The changes that a statement's calls of `set_config(name, value, is_local)` make. `None` if the name of a setting
/// cannot be read.
///
/// A value is known only if its call runs exactly once. It does in `SELECT set_config('role', 'a', false)`. With a `FROM` or a
/// `WHERE`, or inside a `CASE`, it may not run at all.
fn calls(statement: Cursor<'_>, parameters: &Parameters) -> Option<Vec<Change>> {
    let run_once = tokens_run_once(statement);
    let mut changes = Vec::new();
    for at in statement.indexes().filter(|at| statement.is_call(*at)) {
        if statement.name(at).as_deref() != Some("set_config") {
            continue;
        }
        let [name, value, is_local, ..] = statement.inside(at + 1)?.items()[..] else { return None };
        let Some(setting) = Setting::named(constant(name, parameters)?) else { continue };
        let lifetime = lifetime(is_local, parameters);
        let value = match constant(value, parameters) {
            Some(value) if run_once.binary_search(&at).is_ok() && lifetime.is_some() => {
                Value::Given(hashed(value))
            }
            Some(_) | None => Value::Unknown,
        };

        // If `is_local` cannot be read, the value is unknown for the longer of the two lifetimes.
        changes.push(Change { setting, value, lifetime: lifetime.unwrap_or(Lifetime::Connection) });
    }
    Some(changes)
}

/// The indexes of the tokens outside all parentheses, if the statement selects nothing but calls of `set_config`. Each of those
/// calls then runs exactly once. For any other statement the list is empty.
fn tokens_run_once(statement: Cursor<'_>) -> Vec<usize> {
    let belongs_to_call = |at: usize| {
        statement.is_any_punct(at, b"(,.")
            || statement.spells(at, "set_config pg_catalog AS")
            || statement.follows(at, "AS")
    };
    let is_list_of_calls = statement.is(0, "SELECT") && statement.top_level().skip(1).all(belongs_to_call);
    if is_list_of_calls { statement.top_level().collect() } else { Vec::new() }
}

/// The value of an argument that is a parameter, or a string without quotes or backslashes in it. `None` for any other, and for
/// NULL.
fn constant<'a>(argument: Cursor<'a>, parameters: &'a Parameters) -> Option<&'a [u8]> {
    // Only a cast that leaves the value as it is may follow, as in `$1::text`.
    let keeps_value = |at: usize| argument.is_punct(at, b':') || argument.is(at, "text varchar bool boolean");
    if !(1..argument.len()).all(keeps_value) {
        return None;
    }
    let text = argument.spelling(0);
    match argument.kind(0)? {
        Kind::String => {
            let content = text.strip_prefix(b"'")?.strip_suffix(b"'")?;
            (!content.contains(&b'\'') && !content.contains(&b'\\')).then_some(content)
        }
        Kind::Param => {
            let number: usize = std::str::from_utf8(&text[1..]).ok()?.parse().ok()?;
            parameters.get(number.checked_sub(1)?)?.as_deref()
        }
        Kind::Word | Kind::Quoted | Kind::Number | Kind::Variable | Kind::Punct => None,
    }
}

/// Reads `is_local`, the third argument of `set_config`. `None` if it is no constant, or has another spelling than those below.
fn lifetime(is_local: Cursor<'_>, parameters: &Parameters) -> Option<Lifetime> {
    let is_keyword = is_local.len() == 1 && is_local.is(0, "TRUE FALSE");

    // The first byte decides. The bytes 1 and 0 are parameters in the binary format.
    let value = if is_keyword { is_local.spelling(0) } else { constant(is_local, parameters)? };
    match value {
        [1 | b'1' | b't' | b'T', ..] => Some(Lifetime::Transaction),
        [0 | b'0' | b'f' | b'F', ..] => Some(Lifetime::Connection),
        _ => None,
    }
}
