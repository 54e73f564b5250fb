//! The part of a plan that says what its statement changes in the session: the settings on which the proxy depends, the meaning of
//! names, and the statements that are prepared in SQL.
//!
//! `starts_with(text, "A B")` accepts any one of the words. `mentions` is a search for bytes, which also finds them in strings
//! and comments. The `bool` of `tokens` and `stream` is the value of `standard_conforming_strings` with which the text is lexed.

use crate::statement::first_word::{skip_comments, starts_with};
use atone_proxy_config::Isolation;
use atone_proxy_io::wire::text::{mentions, mentions_atone, places};
use atone_proxy_isolation::lock_wait;
use atone_sql::postgres::{prepared_names, prepares_read, stream, tokens};
use std::time::Duration;

/// The setting that decides how string literals are lexed.
pub(crate) const STRINGS: &str = "standard_conforming_strings";

/// The setting for the client's encoding.
pub(crate) const ENCODING: &str = "client_encoding";

/// The proxy's own settings. The server stores them like any custom setting.
pub(crate) const ISOLATION: &str = "atone.isolation";
pub(crate) const LOCK_WAIT: &str = "atone.lock_wait";

/// What a statement changes in its session.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SessionChanges {
    /// The statement's changes to `standard_conforming_strings`.
    pub(crate) strings: Assigned,
    /// The statement mentions `standard_conforming_strings` in any way. From then on, the session allows for that setting having
    /// been off, under which a backslash in a string is an escape.
    pub(crate) mentions_strings: bool,
    /// The statement's changes to `client_encoding`.
    pub(crate) encoding: Assigned,
    /// The statement's change to `atone.lock_wait`. A later query confirms the value, since a rollback may revert it.
    ///
    /// | statement | value |
    /// |---|---|
    /// | `SET atone.lock_wait = '2s'` | `Some(Ok(Some(2 s)))` |
    /// | `RESET atone.lock_wait`, or a SET to `DEFAULT` | `Some(Ok(None))` |
    /// | An invalid value for `atone.lock_wait` or for `atone.isolation` | `Some(Err(message))` |
    /// | Any other | `None` |
    pub lock_wait: Option<Result<Option<Duration>, String>>,
    /// The statement's first keyword shows that it may change what names mean or what the session may do, as `SET search_path`,
    /// `SET ROLE` and DDL do. ROLLBACK counts because it can revert those, and CALL and DO because their code can run them.
    changes_names: bool,
    /// The statement calls `set_config`. The first argument decides whether that changes what names mean.
    calls_set_config: bool,
    /// The statement may drop prepared statements.
    pub(crate) may_deallocate: bool,
    /// The statement may drop all prepared statements.
    pub(crate) may_deallocate_all: bool,
    /// The statements that it may define with SQL's PREPARE. Most statements have an empty list of names.
    pub(crate) prepares: Prepares,
    /// The prepared statements that its EXECUTE or DEALLOCATE names.
    pub(crate) named_statements: Vec<NamedStatement>,
}

/// What SQL's PREPARE does in a statement.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Prepares {
    /// The statement may prepare statements under these names. `only_reads`: they are certainly reads.
    Named { names: Vec<String>, only_reads: bool },
    /// The statement may prepare a statement under any name.
    Anything,
}

/// A prepared statement that SQL's EXECUTE or DEALLOCATE names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NamedStatement {
    pub name: Vec<u8>,
    /// The named statement is executed, and not deallocated.
    pub(crate) is_executed: bool,
}

/// The values that a statement assigns to one setting, in lower case and without punctuation. An empty one stands for a value
/// that is not known.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Assigned(Vec<Vec<u8>>);

impl Assigned {
    /// Whether a setting that has `value` before the statement still has it afterwards. That is common: a dump starts with
    /// assignments such as `SET standard_conforming_strings = on`, which usually change nothing.
    pub(crate) fn keeps(&self, value: &str) -> bool {
        self.0.iter().all(|assigned| !assigned.is_empty() && *assigned == normalized(value.as_bytes()))
    }
}

impl SessionChanges {
    /// Analyses a statement's text. `names_atone` says that the word `atone` occurs outside its comments.
    pub(super) fn of(text: &[u8], names_atone: bool) -> Self {
        const MAY_CHANGE_NAMES: &str = "SET RESET DISCARD CREATE ALTER DROP GRANT REVOKE ROLLBACK CALL DO";
        let says = |word: &str| mentions(text, word.as_bytes());
        let mentions_strings = says(STRINGS);
        let mentions_encoding = says(ENCODING) || (starts_with(text, "SET") && says("NAMES"));
        let discards = says("DISCARD");
        let deallocates = says("DEALLOCATE");

        let prepares = if !says("PREPARE") {
            Prepares::Named { names: Vec::new(), only_reads: false }
        } else if let Some(names) = prepared_names(text) {
            Prepares::Named { names, only_reads: prepares_read(text) }
        } else {
            Prepares::Anything
        };
        Self {
            strings: if mentions_strings { assigned(text, STRINGS) } else { Assigned::default() },
            mentions_strings,
            encoding: if mentions_encoding { assigned(text, ENCODING) } else { Assigned::default() },
            lock_wait: if names_atone { assigned_lock_wait(text) } else { None },
            changes_names: starts_with(text, MAY_CHANGE_NAMES) && !keeps_names(text),
            calls_set_config: says("set_config"),
            may_deallocate: discards || deallocates,
            may_deallocate_all: discards || (deallocates && says(" ALL")),
            prepares,
            named_statements: if deallocates || says("EXECUTE") {
                named_statements(text)
            } else {
                Vec::new()
            },
        }
    }

    /// Whether a statement with this plan may change what names mean. The plan's template does not show the arguments of
    /// `set_config`, so `text` is the statement's own, with its values.
    pub(crate) fn changes_names(&self, text: &[u8]) -> bool {
        self.changes_names || (self.calls_set_config && configures_server_setting(text))
    }
}

/// Whether a string literal names a setting whose changes a plan records, as in `set_config('client_encoding', …)`. A template
/// would replace that literal with a marker, so the caller analyses the statement's own text. `string` includes its quotes, and
/// so is longer than the name.
pub(crate) fn names_followed_setting(string: &[u8]) -> bool {
    [STRINGS, ENCODING].iter().any(|name| string.len() > name.len() && mentions(string, name.as_bytes()))
}

/// The text's letters and digits, in lower case.
fn normalized(text: &[u8]) -> Vec<u8> {
    text.iter().filter(|byte| byte.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase).collect()
}

/// The values that the text assigns to a setting.
fn assigned(text: &[u8], setting: &str) -> Assigned {
    let all = match tokens(text, true).or_else(|_| tokens(text, false)) {
        Ok(all) => all,
        // The text is too large to lex, so it may assign any value.
        Err(error) if error.is_limit() => return Assigned(vec![Vec::new()]),
        // The server does not run it.
        Err(_) => return Assigned::default(),
    };
    let is_word = |at: usize, word: &str| all.get(at).is_some_and(|token| token.is_word(text, word));
    let follows = |at: usize, word: &str| at > 0 && is_word(at - 1, word);
    let is_punct = |at: usize, sign: u8| all.get(at).is_some_and(|token| token.is_punct(text, sign));
    let value_at = |at: usize| all.get(at).map(|token| normalized(token.text(text))).unwrap_or_default();

    let mut values = Vec::new();
    for at in 0..all.len() {
        if is_word(at, setting) {
            if follows(at, "RESET") {
                // `RESET name` gives a value that is not known.
                values.push(Vec::new());
            } else if follows(at, "SET") || follows(at, "LOCAL") || follows(at, "SESSION") {
                // `SET name = value`
                values.push(value_at(at + 2));
            }
        } else if is_word(at, "set_config")
            && is_punct(at + 1, b'(')
            && value_at(at + 2) == normalized(setting.as_bytes())
        {
            // `set_config('name', value, …)`
            values.push(value_at(at + 4));
        } else if setting == ENCODING && is_word(at, "NAMES") && follows(at, "SET") {
            // `SET NAMES value`. But `SET names = …` assigns a column in an UPDATE.
            if !is_punct(at + 1, b'=') {
                values.push(value_at(at + 1));
            }
        }
    }
    Assigned(values)
}

/// The name after each EXECUTE or DEALLOCATE in the text, as the server folds it.
fn named_statements(text: &[u8]) -> Vec<NamedStatement> {
    // The word PREPARE is dropped, because it is optional in `DEALLOCATE PREPARE name`.
    let all = stream(text, true).map_while(Result::ok).filter(|token| !token.is_word(text, "PREPARE"));
    let all = Vec::from_iter(all);
    let mut named = Vec::new();
    for (verb, name) in all.iter().zip(all.iter().skip(1)) {
        let is_executed = verb.is_word(text, "EXECUTE");
        if is_executed || verb.is_word(text, "DEALLOCATE") {
            let written = name.text(text);
            let quoted = written.strip_prefix(b"\"").and_then(|name| name.strip_suffix(b"\""));
            let name = quoted.map_or_else(|| written.to_ascii_lowercase(), <[u8]>::to_vec);
            named.push(NamedStatement { name, is_executed });
        }
    }
    named
}

/// Reads `SET atone.lock_wait`, and validates `SET atone.isolation`. See the field `lock_wait` of `SessionChanges` for the
/// result.
fn assigned_lock_wait(text: &[u8]) -> Option<Result<Option<Duration>, String>> {
    let all = tokens(text, true).ok()?;
    let is_word = |at: usize, word: &str| all.get(at).is_some_and(|token| token.is_word(text, word));

    // The form is `SET [LOCAL | SESSION] atone . name = value`, with `=` or `TO`. A RESET has no value.
    let atone_at = if is_word(1, "LOCAL") || is_word(1, "SESSION") { 2 } else { 1 };
    let name_at = atone_at + 2;
    let value_at = atone_at + 4;
    let sets_or_resets = is_word(0, "SET") || is_word(0, "RESET");
    if !sets_or_resets || !is_word(atone_at, "atone") {
        return None;
    }
    let value = match all.get(value_at) {
        Some(token) if !token.is_word(text, "DEFAULT") => std::str::from_utf8(token.text(text)).ok(),
        _ => None,
    };
    let value = value.map(|value| value.trim_matches('\''));
    if is_word(name_at, "lock_wait") {
        return Some(lock_wait::read(LOCK_WAIT, value));
    }

    // For `atone.isolation`, only an invalid value gives a result.
    if is_word(name_at, "isolation")
        && let Err(message) = Isolation::parse(ISOLATION, value)
    {
        return Some(Err(message));
    }
    None
}

/// Whether the statement is a SET or RESET that cannot affect name resolution.
fn keeps_names(text: &[u8]) -> bool {
    // These parts occur in the settings that affect names or rights, such as `search_path` and `ROLE`, in `RESET ALL`, or in a
    // text that could hide one.
    const SUSPECT_PARTS: [&str; 10] =
        ["path", "role", "auth", "schema", "security", "atone", "all", "(", "\"", "\\"];

    let is_one_statement = !text.trim_ascii_end().strip_suffix(b";").unwrap_or(text).contains(&b';');
    if !is_one_statement || !starts_with(text, "SET RESET") {
        return false;
    }

    // The setting's name is the first word after SET or RESET, and after any LOCAL or SESSION.
    let words =
        skip_comments(text).split(|b| b.is_ascii_whitespace() || *b == b'=').filter(|word| !word.is_empty());
    let is_scope = |word: &[u8]| word.eq_ignore_ascii_case(b"LOCAL") || word.eq_ignore_ascii_case(b"SESSION");
    let name = words.skip(1).find(|word| !is_scope(word));

    // An application's custom setting is harmless whatever its value.
    name.is_some_and(is_application_setting)
        || !SUSPECT_PARTS.iter().any(|part| mentions(text, part.as_bytes()))
}

/// Whether the name is an application's own custom setting, such as `app.user`, which has no effect on the server. Of the proxy's
/// settings only `atone.xid` counts as such, because it changes no name.
fn is_application_setting(name: &[u8]) -> bool {
    let is_name_byte = |b: &u8| b.is_ascii_alphanumeric() || b"._".contains(b);
    let is_setting_of_proxy = mentions_atone(name) && !name.eq_ignore_ascii_case(b"atone.xid");
    name.contains(&b'.') && name.iter().all(is_name_byte) && !is_setting_of_proxy
}

/// Whether `set_config` is called for anything but an application's own setting (`is_application_setting`). A first argument that is no plain
/// string literal may be any setting.
fn configures_server_setting(text: &[u8]) -> bool {
    const CALL: &[u8] = b"set_config";
    places(text, CALL).any(|at| {
        let setting = first_string_argument(&text[at + CALL.len()..]);
        !setting.is_some_and(is_application_setting)
    })
}

/// The content of the string literal with which an argument list begins: `a.b` for `('a.b', 1)`.
fn first_string_argument(arguments: &[u8]) -> Option<&[u8]> {
    let inside = arguments.trim_ascii_start().strip_prefix(b"(")?;
    let literal = inside.trim_ascii_start().strip_prefix(b"'")?;
    literal.split(|b| *b == b'\'').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeps(text: &[u8], setting: &str, value: &str) -> bool {
        assigned(text, setting).keeps(value)
    }

    fn changes_names(text: &[u8]) -> bool {
        SessionChanges::of(text, false).changes_names(text)
    }

    #[test]
    fn setting_the_current_value_changes_nothing() {
        for text in [
            "SET client_encoding = 'UTF8'; SELECT pg_catalog.set_config('search_path', '', false)",
            "set names utf8; SET SESSION client_encoding TO \"utf-8\"; SHOW client_encoding",
            "UPDATE person SET names = 'x'; SELECT pg_client_encoding() -- client_encoding = LATIN1",
            "SELECT set_config('client_encoding', 'utf8', true)",
        ] {
            assert!(keeps(text.as_bytes(), ENCODING, "UTF8"), "{text}");
        }
        for text in [
            "SET client_encoding = 'LATIN1'",
            "SET NAMES 'latin1'",
            "RESET client_encoding",
            "SELECT set_config('client_encoding', 'latin1', true)",
        ] {
            assert!(!keeps(text.as_bytes(), ENCODING, "UTF8"), "{text}");
        }
        assert!(keeps(b"SET standard_conforming_strings = on", STRINGS, "on"));
        assert!(!keeps(b"SET LOCAL standard_conforming_strings TO off", STRINGS, "on"));
    }

    #[test]
    fn most_settings_change_no_name() {
        for text in [
            "SET application_name = 'a'",
            "reset work_mem;",
            "SET LOCAL lock_timeout = 5",
            "SELECT 1",
            "SET LOCAL app.role = 'path'",
            "SELECT set_config('request.jwt.claims', $1, true)",
        ] {
            assert!(!changes_names(text.as_bytes()), "{text}");
        }
        for text in [
            "SET search_path = b",
            "SET ROLE x",
            "SET SESSION AUTHORIZATION x",
            "SET SCHEMA 'b'",
            "RESET ALL",
            "DISCARD ALL",
            "ROLLBACK",
            "ROLLBACK TO a",
            "SET a = 1; DROP TABLE t",
            "SET U&\"search\\005fpath\" = b",
            "DROP TABLE t",
            "SET atone.lock_wait = 0",
            "/* app.orders */ SET search_path TO b",
            "-- app.x\nSET ROLE b",
            "SET LOCAL app.role = 'a'; SET ROLE b",
            "SELECT set_config('app.a', 'b', true), set_config ( 'search_path', 'b', false)",
            "SELECT set_config($1, $2, true)",
        ] {
            assert!(changes_names(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn an_invalid_setting_value_is_detected() {
        for text in ["SET atone.isolation = 'x'", "set local ATONE.Isolation to serializable"] {
            assert!(
                assigned_lock_wait(text.as_bytes())
                    .is_some_and(|set| set.unwrap_err().contains("read_uncommitted")),
                "{text}"
            );
        }
        for text in [
            "SET atone.isolation = 'read_committed'",
            "SET SESSION atone.isolation TO read_uncommitted",
            "SET atone.isolation TO DEFAULT",
            "RESET atone.isolation",
            "SHOW atone.isolation",
            "SELECT set_config('atone.isolation', 'x', false)",
        ] {
            assert_eq!(assigned_lock_wait(text.as_bytes()), None, "{text}");
        }
        let ms = |ms| Some(Ok(Some(Duration::from_millis(ms))));
        assert_eq!(assigned_lock_wait(b"SET atone.lock_wait = 50"), ms(50));
        assert_eq!(assigned_lock_wait(b"SET SESSION atone.lock_wait TO '2s'"), ms(2000));
        assert_eq!(assigned_lock_wait(b"RESET atone.lock_wait"), Some(Ok(None)));
        assert!(assigned_lock_wait(b"SET atone.lock_wait = '1 hour'").unwrap().is_err());
    }
}
