//! Classifies statements for `read_committed`, and validates the `atone` settings.

use super::read_committed::SETTING;
use crate::{
    isolation::{lock_wait, read_committed},
    postgres::prepared::Prepared,
    wire::text::mentions,
};
use atone_undo_log::{
    postgres::{Class, Counted, tokens},
    token::Token,
};
use std::time::Duration;

/// Whether a message mentions the isolation setting.
pub fn names_setting(body: &[u8]) -> bool {
    crate::wire::text::mentions_atone(body) && mentions(body, b"isolation")
}

/// Whether it starts with BEGIN or START.
pub fn begins_block(text: &[u8]) -> bool {
    let word = crate::postgres::scan::first_word(text);
    word.eq_ignore_ascii_case(b"BEGIN") || word.eq_ignore_ascii_case(b"START")
}

/// The new value in `SET atone.lock_wait`, or the error for an invalid `atone` setting. A later query
/// confirms the value, since a rollback may revert it.
pub fn set(text: &[u8]) -> Option<Result<Option<Duration>, String>> {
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
        return Some(lock_wait::read("atone.lock_wait", value));
    }
    word(at + 2, "isolation").then(|| read_committed::read(SETTING, value).err()).flatten().map(Err)
}

/// Whether it returns table rows and, by its text, only reads.
pub fn gives_rows(prepared: &Prepared) -> bool {
    match prepared.class() {
        Class::Read | Class::Counted(Counted::Plain) | Class::Locking(_) | Class::Unsupported(_) => {}
        Class::Counted(Counted::Execute(_)) => return true,
        Class::Empty
        | Class::Session
        | Class::Write(_)
        | Class::Counted(_)
        | Class::Begin
        | Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::DiscardAll
        | Class::ResetAll
        | Class::Control(_) => return false,
    }
    let text = prepared.text.as_bytes();
    let Ok(all) = tokens(text, true) else { return true };
    let first = all.iter().find(|t| !t.is_punct(text, b'('));
    let first = first.map_or(&b""[..], |t| t.text(text)).to_ascii_uppercase();
    let says = |words: &[&str]| all.iter().any(|t| words.iter().any(|word| t.is_word(text, word)));
    let updates = |pair: &[Token]| {
        pair[1].is_word(text, "UPDATE") && !["FOR", "KEY"].iter().any(|word| pair[0].is_word(text, word))
    };
    let writes = || says(&["INSERT", "DELETE", "MERGE"]) || all.windows(2).any(updates);
    match first.as_slice() {
        b"SELECT" | b"VALUES" | b"TABLE" | b"FETCH" | b"COPY" => true,
        b"WITH" => *prepared.class() == Class::Read || !writes(),
        b"EXPLAIN" => says(&["ANALYZE", "ANALYSE"]) && !writes(),
        _ => false,
    }
}

/// Whether a locking read also returns rows of tables that it does not lock.
pub fn reads_more(prepared: &Prepared) -> bool {
    let text = prepared.text.as_bytes();
    let all = tokens(text, true).unwrap_or_default();
    let count = |word| all.iter().filter(|t| t.is_word(text, word)).count();
    count("SELECT") != 1 || count("OF") > 0
}

/// Whether it can be repeated without side effects, provided that it wrote no rows.
pub fn repeats(prepared: &Prepared) -> bool {
    let text = prepared.text.to_ascii_lowercase();
    !["advisory", "nextval", "setval", "set_config"].iter().any(|word| text.contains(word))
}

/// The cursor in a DECLARE or FETCH, and whether a DECLARE makes it binary.
pub fn cursor_of(prepared: &Prepared) -> Option<(String, bool)> {
    let text = prepared.text.as_bytes();
    let all = tokens(text, true).ok()?;
    let declares = all.first()?.is_word(text, "DECLARE");
    let name = match declares {
        true => all.get(1)?,
        false => all.iter().rfind(|t| !t.is_punct(text, b';'))?,
    };
    let name = std::str::from_utf8(name.text(text)).ok()?;
    let folded = match name.strip_prefix('"').and_then(|name| name.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => name.to_ascii_lowercase(),
    };
    Some((folded, declares && all.iter().skip(2).take(3).any(|t| t.is_word(text, "BINARY"))))
}

/// Whether it is a FETCH.
pub fn is_fetch(prepared: &Prepared) -> bool {
    let text = prepared.text.as_bytes();
    tokens(text, true).is_ok_and(|all| all.first().is_some_and(|t| t.is_word(text, "FETCH")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::prepared::Strings;

    fn prepared(text: &str) -> Prepared {
        Prepared::new(text.to_owned(), Vec::new(), Strings::Standard)
    }

    #[test]
    fn reads_are_checked_and_writes_are_not() {
        for text in [
            "SELECT 1",
            "-- x\n(SELECT v FROM t)",
            "WITH a AS (SELECT 1) SELECT * FROM a",
            "WITH a AS (SELECT 1) (SELECT * FROM a)",
            "TABLE t",
            "VALUES (1)",
            "SELECT f(1) FROM t",
            "EXPLAIN ANALYZE SELECT * FROM t",
            "COPY (SELECT 1) TO STDOUT",
            "EXECUTE a",
            "FETCH ALL FROM c",
            "SELECT * FROM (SELECT 1) a FOR UPDATE",
        ] {
            assert!(gives_rows(&prepared(text)), "{text}");
        }
        for text in [
            "UPDATE t SET v = 1 RETURNING v",
            "WITH a AS (DELETE FROM t RETURNING *) SELECT * FROM a",
            "EXPLAIN SELECT 1",
            "COPY t FROM STDIN",
            "SHOW atone.isolation",
            "DECLARE c CURSOR FOR SELECT 1",
            "CALL f()",
            "BEGIN",
            "CREATE TABLE t AS SELECT 1",
        ] {
            assert!(!gives_rows(&prepared(text)), "{text}");
        }
    }

    #[test]
    fn an_invalid_setting_value_is_detected() {
        for text in ["SET atone.isolation = 'x'", "set local ATONE.Isolation to serializable"] {
            assert!(
                set(text.as_bytes()).is_some_and(|set| set.unwrap_err().contains("read_uncommitted")),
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
            assert_eq!(set(text.as_bytes()), None, "{text}");
        }
        let ms = |ms| Some(Ok(Some(Duration::from_millis(ms))));
        assert_eq!(set(b"SET atone.lock_wait = 50"), ms(50));
        assert_eq!(set(b"SET SESSION atone.lock_wait TO '2s'"), ms(2000));
        assert_eq!(set(b"RESET atone.lock_wait"), Some(Ok(None)));
        assert!(set(b"SET atone.lock_wait = '1 hour'").unwrap().is_err());
    }
}
