//! Recognizes the statements that change a setting on which the proxy depends.

use super::scan::{skip_comments, starts_with};
use crate::{
    isolation::{lock_wait, read_committed},
    wire::text::{fields, mentions, mentions_atone, places},
};
use atone_undo_log::postgres::tokens;
use std::time::Duration;

/// The setting that decides how string literals are lexed.
pub const STRINGS: &str = "standard_conforming_strings";

/// The setting for the client's encoding.
pub const ENCODING: &str = "client_encoding";

/// The proxy's own settings. The server stores them like any custom setting.
pub const ISOLATION: &str = "atone.isolation";
pub const LOCK_WAIT: &str = "atone.lock_wait";

/// Whether every change of `setting` in the text keeps `value`. Dumps start by setting values that usually
/// hold already.
pub fn keeps(text: &[u8], setting: &str, value: &str) -> bool {
    let all = match tokens(text, true).or_else(|_| tokens(text, false)) {
        Ok(all) => all,
        Err(error) => return !(error.is_limit() && mentions(text, setting.as_bytes())),
    };
    let says = |at: Option<usize>, word: &str| {
        at.and_then(|at| all.get(at)).is_some_and(|token| token.is_word(text, word))
    };
    let sign = |at: usize, sign: u8| all.get(at).is_some_and(|token| token.is_punct(text, sign));
    let plain = |text: &[u8]| -> Vec<u8> {
        text.iter().filter(|b| b.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase).collect()
    };
    let is = |at: usize, what: &str| {
        all.get(at).is_some_and(|token| plain(token.text(text)) == plain(what.as_bytes()))
    };
    (0..all.len()).all(|at| {
        let before = at.checked_sub(1);
        if says(Some(at), setting) {
            let set = ["SET", "LOCAL", "SESSION"].iter().any(|word| says(before, word));
            !says(before, "RESET") && (!set || is(at + 2, value))
        } else if says(Some(at), "set_config") && sign(at + 1, b'(') && is(at + 2, setting) {
            is(at + 4, value)
        } else if setting == ENCODING && says(Some(at), "NAMES") && says(before, "SET") {
            // `SET names = …` assigns a column in an UPDATE.
            sign(at + 1, b'=') || is(at + 1, value)
        } else {
            true
        }
    })
}

/// Whether it may change the client encoding from `current`.
pub fn changes_encoding(text: &[u8], current: &str) -> bool {
    let names_it =
        mentions(text, ENCODING.as_bytes()) || starts_with(text, "SET") && mentions(text, b"NAMES");
    names_it && !keeps(text, ENCODING, current)
}

/// Whether a message mentions the isolation setting.
pub fn mentions_isolation(body: &[u8]) -> bool {
    mentions_atone(body) && mentions(body, b"isolation")
}

/// The new value in `SET atone.lock_wait`, or the error for an invalid `atone` setting. A later query
/// confirms the value, since a rollback may revert it.
pub fn assigned_lock_wait(text: &[u8]) -> Option<Result<Option<Duration>, String>> {
    let all = tokens(text, true).ok()?;
    let word = |at: usize, word: &str| all.get(at).is_some_and(|t| t.is_word(text, word));
    let at = 1 + usize::from(word(1, "LOCAL") || word(1, "SESSION"));
    if !(word(0, "SET") || word(0, "RESET")) || !word(at, "atone") {
        return None;
    }
    let value = all.get(at + 4).filter(|_| !word(at + 4, "DEFAULT"));
    let value =
        value.and_then(|t| std::str::from_utf8(t.text(text)).ok()).map(|value| value.trim_matches('\''));
    if word(at + 2, "lock_wait") {
        return Some(lock_wait::read(LOCK_WAIT, value));
    }
    word(at + 2, "isolation").then(|| read_committed::read(ISOLATION, value).err()).flatten().map(Err)
}

/// Whether it is a SET or RESET that cannot affect name resolution.
fn keeps_names(text: &[u8]) -> bool {
    let says = |word: &str| mentions(text, word.as_bytes());
    let one = !text.trim_ascii_end().strip_suffix(b";").unwrap_or(text).contains(&b';');
    let names = ["path", "role", "auth", "schema", "security", "atone", "all", "(", "\"", "\\"];
    let leading =
        skip_comments(text).split(|b| b.is_ascii_whitespace() || *b == b'=').filter(|word| !word.is_empty());
    let range = |word: &&[u8]| ["LOCAL", "SESSION"].iter().any(|w| word.eq_ignore_ascii_case(w.as_bytes()));
    let own = leading.skip(1).find(|word| !range(word)).is_some_and(is_own);
    one && starts_with(text, "SET RESET") && (own || !names.iter().any(|name| says(name)))
}

/// Whether it is an application's custom setting, such as `app.user`, which has no effect on the server.
fn is_own(name: &[u8]) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"._".contains(b);
    let is_setting_of_proxy = mentions_atone(name) && !name.eq_ignore_ascii_case(b"atone.xid");
    name.contains(&b'.') && name.iter().all(plain) && !is_setting_of_proxy
}

/// Whether `set_config` is called for anything but a custom setting.
fn configures(body: &[u8]) -> bool {
    const CALL: &[u8] = b"set_config";
    places(body, CALL).any(|at| {
        let name =
            body[at + CALL.len()..].trim_ascii_start().strip_prefix(b"(").map(<[u8]>::trim_ascii_start);
        let name = name.and_then(|name| name.strip_prefix(b"'")).unwrap_or_default();
        !name.split(|b| *b == b'\'').next().is_some_and(is_own)
    })
}

/// Whether a Query or Parse body may change name resolution.
pub fn changes_names(body: &[u8]) -> bool {
    const WORDS: &str = "SET RESET DISCARD CREATE ALTER DROP GRANT REVOKE ROLLBACK CALL DO";
    fields(body).take(3).any(|text| starts_with(text, WORDS) && !keeps_names(text)) || configures(body)
}

#[cfg(test)]
mod tests {
    use super::*;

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
