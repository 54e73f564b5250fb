//! Reads the SQL commands PREPARE and EXECUTE.
//!
//! For `PREPARE s FROM 'UPDATE …'`, the proxy needs the name and the text, so that it knows what a later `EXECUTE s` does. These
//! are the commands in SQL text, and not the protocol's COM_STMT_PREPARE.

use atone_proxy_io::wire::text::mentions;
use atone_sql::{
    mysql::sql::{SqlMode, content, tokens},
    token::{Kind as TokenKind, Token},
};

/// A prepared statement's name, in lower case and without quotes. `None` for a name outside ASCII, which the proxy might not
/// compare as the server does.
pub(crate) fn prepared_name(text: &[u8], token: &Token) -> Option<String> {
    let name = std::str::from_utf8(token.text(text)).ok().filter(|name| name.is_ascii())?.to_lowercase();
    match token.kind {
        TokenKind::Word => Some(name),
        TokenKind::Quoted => {
            let quote = &name[..1];
            Some(name[1..name.len() - 1].replace(&quote.repeat(2), quote))
        }
        _ => None,
    }
}

/// Whether the SQL definitely prepares no statement. It is false for a text that has the word PREPARE and cannot be lexed.
pub(crate) fn prepares_nothing(text: &[u8], mode: SqlMode) -> bool {
    const PREPARE: &[u8] = b"PREPARE";
    if !mentions(text, PREPARE) {
        return true;
    }
    let Ok(all) = tokens(text, mode) else { return false };

    // DEALLOCATE PREPARE, DROP PREPARE and XA PREPARE have the word, but define nothing. That counts only if no other statement
    // follows.
    let defines_nothing =
        ["DEALLOCATE", "DROP", "XA"].iter().any(|word| all.first().is_some_and(|t| t.is_word(text, word)));
    let is_semicolon = |token: &Token| token.is_punct(text, b';');
    let is_one_statement = !all.iter().rev().skip_while(|token| is_semicolon(token)).any(is_semicolon);
    (defines_nothing && is_one_statement) || !all.iter().any(|t| t.is_word(text, "PREPARE"))
}

/// The name in a PREPARE, and the statement if it is one string literal. `None`: even the name is unknown.
pub(crate) fn prepares(text: &[u8], mode: SqlMode) -> Option<(String, Option<Vec<u8>>)> {
    let mut all = tokens(text, mode).ok()?;
    while all.last().is_some_and(|t| t.is_punct(text, b';')) {
        all.pop();
    }

    // The text must be one statement, without a version comment (`conditional`), whose tokens only some servers run.
    let one = !all.iter().any(|t| t.is_punct(text, b';') || t.conditional);
    if !one || !all.first()?.is_word(text, "PREPARE") {
        return None;
    }
    let name = prepared_name(text, all.get(1)?)?;
    // MariaDB accepts any expression, which may start with a string.
    let what = match &all[2..] {
        [from, what] if from.is_word(text, "FROM") && what.kind == TokenKind::String => {
            content(what.text(text), mode)
        }
        _ => None,
    };
    Some((name, what))
}

/// The name in an EXECUTE.
pub(crate) fn executes(text: &[u8], mode: SqlMode) -> Option<String> {
    prepared_name(text, tokens(text, mode).ok()?.get(1)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_prepared_statements_are_the_servers() {
        let of = |sql: &str| {
            prepares(sql.as_bytes(), SqlMode::default()).map(|(name, what)| (name, what.is_some()))
        };
        assert_eq!(of("PREPARE `S` FROM 'SELECT 1'"), Some(("s".into(), true)));
        assert_eq!(of("-- c\nPREPARE s FROM 'SELECT 1';"), Some(("s".into(), true)));
        for sql in
            ["prepare s from @a", "PREPARE s FROM 'DO ' 'f()'", "PREPARE s FROM 'DO ' || @a", "PREPARE s"]
        {
            assert_eq!(of(sql), Some(("s".into(), false)), "{sql}");
        }
        for sql in [
            "SELECT 1; PREPARE s FROM 'SELECT 1'",
            "PREPARE é FROM 'SELECT 1'",
            "PREPARE s FROM 'SELECT 1'; SELECT 2",
        ] {
            assert_eq!(of(sql), None, "{sql}");
            assert!(!prepares_nothing(sql.as_bytes(), SqlMode::default()), "{sql}");
        }
        for sql in ["SELECT 'PREPARE'", "DEALLOCATE PREPARE s", "XA PREPARE 'a'"] {
            assert!(prepares_nothing(sql.as_bytes(), SqlMode::default()), "{sql}");
        }
        assert_eq!(executes(b"EXECUTE `S` USING @a", SqlMode::default()).as_deref(), Some("s"));
    }
}
