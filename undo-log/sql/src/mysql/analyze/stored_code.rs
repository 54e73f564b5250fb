//! What the body of a trigger or stored function does, from its tokens. The result has every effect that the body may have, and
//! perhaps more.

use super::{Names, TableName, names_in, sole_target::written_table};
use crate::{
    mysql::sql::{SqlMode, token_list},
    outline::Outline,
    token::{Cursor, Kind},
};
use std::collections::BTreeSet;

const UNREADABLE: &str = "has a definition that the service account cannot read";

/// The effects of one body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CodeEffects {
    /// The tables that its INSERT, UPDATE and DELETE statements name.
    pub written: Vec<TableName>,
    /// The columns of `NEW` that it may assign, in lower case.
    pub new_columns: BTreeSet<String>,
    /// It may raise an error of its own, by SIGNAL.
    pub may_signal: bool,
    /// It may lock rows, take a named lock, or use a user variable or sequence. A second call may then differ from the first.
    pub has_state: bool,
    /// All its names, among which are the functions and views that it uses.
    pub names: Names,
}

impl CodeEffects {
    /// Reads a body as it was written, under the `sql_mode` of its creation. The error says why its writes cannot be known. It is
    /// a phrase without a subject, such as "calls a procedure".
    pub fn under(body: &str, mode: SqlMode) -> Result<Self, &'static str> {
        if body.is_empty() {
            return Err(UNREADABLE);
        }
        let list = token_list(body, mode).map_err(|_| UNREADABLE)?;
        Ok(Self { names: names_in(body.as_bytes(), mode).ok_or(UNREADABLE)?, ..effects(list.cursor())? })
    }
}

/// The body in the output of SHOW CREATE for a routine, a package or a trigger. That of a routine begins with its characteristics.
pub fn body_of_definition(definition: &str, mode: SqlMode) -> Option<&str> {
    let list = token_list(definition, mode).ok()?;
    let all = list.cursor();
    let kind = all.find("PROCEDURE FUNCTION PACKAGE TRIGGER")?;
    let first = if all.is(kind, "TRIGGER") {
        // The body follows `FOR EACH ROW`.
        all.find("EACH")? + 2
    } else {
        // The body follows the name, and the parameter list if there is one.
        let name = if all.is_phrase(kind, "PACKAGE BODY") { kind + 2 } else { kind + 1 };
        let after_name = all.end_of_name(name) + 1;
        if all.is_punct(after_name, b'(') { all.next(after_name) } else { after_name }
    };
    // The body's first token may be inside a version comment, `/*!50003 … */`. The text starts right after the previous token, so
    // that it keeps the comment's opening.
    definition.get(all.before(first).bytes().end..)
}

/// The effects of these tokens, without their names. A test such as `is(at, "A B")` accepts any of those words.
pub(super) fn effects(body: Cursor<'_>) -> Result<CodeEffects, &'static str> {
    let mut effects = CodeEffects::default();
    for at in body.indexes() {
        if body.is(at, "CALL") {
            return Err("calls a procedure");
        } else if body.is(at, "CREATE DROP LOAD EXECUTE") {
            return Err("creates or drops a table");
        }
        if starts_write(body, at) {
            effects.written.push(target(body.skip(at))?);
        }
        effects.new_columns.extend(assigned_new_column(body, at));
        effects.may_signal |= body.is(at, "SIGNAL RESIGNAL");

        // The first test finds `FOR UPDATE`, `FOR SHARE`, `LOCK IN SHARE MODE` and `NEXT VALUE`.
        effects.has_state |= body.is(at, "UPDATE SHARE VALUE") && body.follows(at, "FOR IN NEXT")
            || body.is(at, "GET_LOCK RELEASE_LOCK RELEASE_ALL_LOCKS LAST_INSERT_ID NEXTVAL SETVAL")
            || body.kind(at) == Some(Kind::Variable);
    }
    Ok(effects)
}

/// Whether an INSERT, REPLACE, UPDATE or DELETE statement begins at this token.
pub(super) fn starts_write(body: Cursor<'_>, at: usize) -> bool {
    // INSERT() and REPLACE() are string functions. UPDATE may be part of a locking read or an upsert.
    body.is(at, "INSERT REPLACE") && !body.is_call(at)
        || body.is(at, "UPDATE") && !body.follows(at, "FOR KEY")
        || body.is(at, "DELETE")
}

/// The table of the write with which these tokens begin.
pub(super) fn target(rest: Cursor<'_>) -> Result<TableName, &'static str> {
    let outline = Outline::new(rest.first_statement().to_list());
    outline.blocks().map_err(|_| "has a write that cannot be analysed")?;
    written_table(&outline).ok_or("has a write that names several tables")
}

/// The column, if `NEW.column` starts at this token and may be the target of an assignment.
fn assigned_new_column(body: Cursor<'_>, at: usize) -> Option<String> {
    if !body.is_punct(at + 1, b'.') || body.lower_name(at)? != "new" {
        return None;
    }

    // `NEW.column` has three tokens. It is assigned in `SET NEW.a = 1, NEW.b = 2`, before `:=`, and after INTO.
    let starts_item = body.follows(at, "SET") || body.follows_punct(at, b',');
    let is_target =
        starts_item && body.is_punct(at + 3, b'=') || body.is_punct(at + 3, b':') || body.follows(at, "INTO");
    body.lower_name(at + 2).filter(|_| is_target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_and_assignments_are_found() {
        let body = "BEGIN IF NEW.a = 1 THEN SET NEW.b = REPLACE(NEW.c, 'UPDATE x', ''), `NEW`.`D` := 2; END IF; \
            INSERT IGNORE INTO log.h VALUES (1) ON DUPLICATE KEY UPDATE n = 1; UPDATE t AS u SET n = 0; DELETE FROM v WHERE 1; END";
        let effects = CodeEffects::under(body, SqlMode::default()).unwrap();
        assert_eq!(Vec::from_iter(effects.written.iter().map(ToString::to_string)), ["log.h", "t", "v"]);
        assert_eq!(Vec::from_iter(effects.new_columns), ["b", "d"]);
        assert!(!effects.may_signal && !effects.has_state);
    }

    #[test]
    fn unknown_writes_are_an_error() {
        for body in [
            "CALL p()",
            "UPDATE a, b SET n = 1",
            "UPDATE a JOIN b SET n = 1",
            "DELETE a FROM a",
            "DELETE FROM a USING a, b",
            "",
        ] {
            assert!(CodeEffects::under(body, SqlMode::default()).is_err(), "{body}");
        }
    }
}
