//! Statements that address Atone itself: calls of the `atone_*` functions, which the proxy executes, its variables, and its
//! schema, which clients may not use.

use super::words::is_write;
use crate::settings::{SETTING, WAIT};
use atone_proxy_config::Isolation;
use atone_proxy_io::wire::mysql::scan::{may_be_multi_statement, names_schema, starts_with};
use atone_proxy_isolation::lock_wait;
use atone_sql::{
    Unsupported,
    control::Control,
    mysql::{
        analyze::{Class, classify, split},
        sql::{SqlMode, tokens},
    },
    outline::{Outline, StatementKind},
    token::Kind as TokenKind,
};

/// What a text that mentions `atone` wants of the proxy.
#[derive(Debug, Default)]
pub(crate) struct Mentions {
    /// Why the value that the text gives to one of Atone's variables is invalid.
    pub(crate) invalid_value: Option<String>,
    /// The operation that the proxy executes, such as `SELECT atone_commit(…)`. `Err` if the text has one in a form that is
    /// refused.
    pub(crate) control: Option<Result<Control, Unsupported>>,
    /// The text may name the schema `atone`.
    pub(crate) names_schema: bool,
}

impl Mentions {
    /// Analyses a text. `outline` has its tokens, and is given only if the server certainly finds the same ones.
    pub(crate) fn of(text: &[u8], mode: SqlMode, outline: Option<&Outline<'_>>) -> Self {
        // A single INSERT, UPDATE, DELETE or REPLACE is no control statement, so it need not be parsed for one.
        let control =
            if is_write(text) && !may_be_multi_statement(text) { None } else { read_control(text, mode) };

        // Find out whether the text names the schema. If all its strings are only data, only identifiers count. Otherwise the
        // whole text is searched, since a string may be run as SQL later.
        let names_schema = match outline.filter(|outline| has_only_data(outline)) {
            Some(outline) => outline
                .cursor()
                .indexes()
                .any(|at| outline.cursor().lower_name(at).as_deref() == Some("atone")),
            None => names_schema(text),
        };
        Self { invalid_value: invalid_value(text), control, names_schema }
    }

    /// Whether the proxy must answer or refuse the statement itself, so that the server never sees it as it is.
    pub(crate) fn any(&self) -> bool {
        self.invalid_value.is_some() || self.control.is_some() || self.names_schema
    }
}

/// Whether the strings of a text are data, which the server neither executes nor keeps for a later PREPARE. That holds if the
/// text has only queries and writes, no variable, and no version comment such as `/*!80000 … */`.
fn has_only_data(outline: &Outline<'_>) -> bool {
    let all = outline.cursor();
    outline.statements().iter().all(|statement| statement.kind != StatementKind::Command)
        && !outline.has_version_comment()
        && !all.tokens().iter().any(|token| token.kind == TokenKind::Variable)
}

/// Parses a control statement. `None`: the SQL contains none. One among other statements is an error, since
/// it would go unnoticed.
fn read_control(text: &[u8], mode: SqlMode) -> Option<Result<Control, Unsupported>> {
    let parts = split(text, mode).ok()?;
    let ours = |part: &[u8]| match classify(part, mode) {
        Class::Control(control) => Some(Ok(control)),
        Class::Unsupported(what @ Unsupported::Control(_)) => Some(Err(what)),
        _ => None,
    };
    match parts.as_slice() {
        [] => None,
        [one] => ours(&text[one.clone()]),
        many => many.iter().find_map(|part| ours(&text[part.clone()])).map(|_| {
            Err(Unsupported::control("an atone function or SET of the xid in a multi-statement query"))
        }),
    }
}

/// The error for an invalid literal in `SET @atone_isolation` or `SET @atone_lock_wait_ms`.
fn invalid_value(text: &[u8]) -> Option<String> {
    if !starts_with(text, &["SET"]) {
        return None;
    }
    let all = tokens(text, SqlMode::default()).ok()?;
    let variable = all.get(1)?.text(text);
    let value = all[2..].iter().find(|t| !t.is_punct(text, b'=') && !t.is_punct(text, b':'))?;
    if !matches!(value.kind, TokenKind::String | TokenKind::Number) {
        return None;
    }
    let value = Some(std::str::from_utf8(value.text(text)).ok()?.trim_matches(['\'', '"']));
    if variable.eq_ignore_ascii_case(SETTING.as_bytes()) {
        return Isolation::parse(SETTING, value).err();
    }
    if variable.eq_ignore_ascii_case(WAIT.as_bytes()) {
        return lock_wait::read(WAIT, value).err();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_setting_value_is_detected() {
        for sql in [
            "SET @atone_isolation = 'x'",
            "set @Atone_Isolation := \"serializable\"",
            "SET @atone_lock_wait_ms = 600001",
        ] {
            assert!(invalid_value(sql.as_bytes()).is_some(), "{sql}");
        }
        for sql in [
            "SET @atone_isolation = 'read_committed'",
            "SET @atone_isolation = NULL",
            "SET @atone_isolation = ?",
            "SELECT @atone_isolation",
            "SET @atone_lock_wait_ms = 0",
            "SET @atone_lock_wait_ms = '2s'",
            "SET @atone_lock_wait_ms = @other",
        ] {
            assert_eq!(invalid_value(sql.as_bytes()), None, "{sql}");
        }
    }
}
