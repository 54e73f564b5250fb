//! Decides what happens to a statement in a global transaction: it is a read, is protected, or is refused.

use super::{
    kind,
    parts::{Parts, may_be_multi_statement, parts},
    read_kind::may_lock,
};
use crate::{
    config::Mode,
    mysql::Statement,
    wire::mysql::{
        scan,
        scan::{Effect, first_word},
    },
};
use atone_undo_log::{
    Unsupported,
    control::{Control, Function},
    mysql::{
        analyze::{Class, Locks, classify, locks, split},
        sql::{SqlMode, is_unconditional},
    },
};

/// Such a statement may no longer mean what the proxy would read in its text.
pub const PREPARED_BEFORE: &str =
    "a statement prepared before the session's schema or sql_mode may have changed (prepare it again)";

/// What the route depends on, besides the statement.
#[derive(Clone, Copy)]
pub struct RouteState {
    pub sql_mode: SqlMode,
    pub mode: Mode,
    /// The variable `autocommit` is on.
    pub autocommit: bool,
    /// The statement came as text, from a client that has enabled multi-statements.
    pub splits: bool,
    /// It was prepared under settings that may have changed since.
    pub stale: bool,
}

/// How a statement is run.
#[derive(Debug)]
pub enum Route {
    /// It touches no row, and has this effect on the settings.
    Relay(Effect),
    /// It is relayed unless it calls a function that writes.
    Read(Effect),
    LockingRead,
    /// Its rows are captured.
    Write,
    /// It runs in an XA branch, without capture.
    Uncaptured,
    /// It commits the open local transaction, through phase one.
    Commit(Effect),
    Rollback,
    Savepoint(String),
    RollbackTo(String),
    Release(String),
    Control(Control),
    /// Each of its statements is routed separately.
    Split(Parts),
    Refuse(Unsupported),
    /// It is refused, with the server's own error if its syntax is wrong.
    Unknown(Unsupported),
}

pub fn route(statement: &Statement, state: RouteState) -> Route {
    let (text, class) = (&statement.text, statement.class(state.sql_mode));
    if state.splits
        && may_be_multi_statement(text)
        && !only_reads(text, state.sql_mode)
        && let Some(parts) = parts(text, state.sql_mode)
    {
        return Route::Split(parts);
    }
    if is_never_captured(state.mode, &class, text, state.sql_mode) {
        return Route::Uncaptured;
    }
    let locks_rows = || may_lock(text) && locks(text, state.sql_mode) != Locks::None;
    let depends_on_mode = || text.iter().any(|byte| matches!(byte, b'"' | b'\\'));
    match class.into_owned() {
        Class::Write if state.stale => Route::Refuse(Unsupported::new(PREPARED_BEFORE)),
        Class::Read | Class::Set | Class::Autocommit(_) if state.stale && depends_on_mode() => {
            Route::Refuse(Unsupported::new(PREPARED_BEFORE))
        }
        Class::Write => Route::Write,
        Class::Read if locks_rows() => Route::LockingRead,
        Class::Read => Route::Read(Effect::None),
        Class::Set if locks_rows() => {
            Route::Refuse(Unsupported::new("a SET with a locking read (FOR UPDATE, FOR SHARE)"))
        }
        Class::Set => Route::Read(scan::effect(text)),
        Class::Empty => Route::Relay(Effect::None),
        Class::Use => Route::Relay(Effect::Reading),
        Class::Autocommit(on) => {
            let effect = if text.contains(&b',') { scan::effect(text) } else { Effect::None };
            if on && !state.autocommit { Route::Commit(effect) } else { Route::Relay(effect) }
        }
        Class::Begin | Class::Commit(_) => Route::Commit(Effect::None),
        Class::Rollback(_) => Route::Rollback,
        Class::Savepoint(name) => Route::Savepoint(name),
        Class::RollbackTo(name) => Route::RollbackTo(name),
        Class::Release(name) => Route::Release(name),
        Class::Control(control) => Route::Control(control),
        Class::Unsupported(_) if only_reads(text, state.sql_mode) => Route::Read(Effect::None),
        Class::Unsupported(what) => Route::Unknown(what),
    }
}

/// After a rollback that the client did not request, every statement fails until the client ends the transaction.
/// Returns the route of one that may run, and whether the statement ends the transaction.
pub fn route_when_aborted(class: Class) -> (Option<Route>, bool) {
    match class {
        Class::Rollback(_) | Class::Begin => (Some(Route::Relay(Effect::None)), true),
        Class::Commit(_) => (None, true),
        Class::Control(control) if matches!(control.function, Function::Rollback | Function::Leave) => {
            (Some(Route::Control(control)), true)
        }
        Class::Control(control) if control.function == Function::Xid => {
            (Some(Route::Control(control)), false)
        }
        Class::Control(_)
        | Class::Empty
        | Class::Read
        | Class::Set
        | Class::Use
        | Class::Write
        | Class::Autocommit(_)
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Unsupported(_) => (None, false),
    }
}

/// Whether the database's mode has this statement run in an XA branch, without an attempt to capture it.
pub fn is_never_captured(mode: Mode, class: &Class, text: &[u8], sql_mode: SqlMode) -> bool {
    let is = |word: &[u8]| first_word(text).eq_ignore_ascii_case(word);
    match (mode, class) {
        (Mode::Xa, Class::Write) => true,
        (Mode::Xa | Mode::Auto, Class::Unsupported(_)) => {
            (is(b"CALL") || is(b"LOAD") || kind::writes(text)) && kind::ends_plainly(text, sql_mode)
        }
        (Mode::At | Mode::Xa | Mode::Auto, _) => false,
    }
}

/// Whether this is a multi-statement of plain reads.
fn only_reads(text: &[u8], mode: SqlMode) -> bool {
    let Ok(parts) = split(text, mode) else { return false };
    let reads = |part: &[u8]| matches!(classify(part, mode), Class::Read | Class::Empty) && !may_lock(part);
    // A piece of a version comment means something else on its own.
    is_unconditional(text, mode) && parts.len() > 1 && parts.into_iter().all(|part| reads(&text[part]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_statement_has_one_route() {
        let at = RouteState {
            sql_mode: SqlMode::default(),
            mode: Mode::At,
            autocommit: true,
            splits: true,
            stale: false,
        };
        let [auto, xa] = [Mode::Auto, Mode::Xa].map(|mode| RouteState { mode, ..at });
        let (stale, manual) =
            (RouteState { splits: false, stale: true, ..at }, RouteState { autocommit: false, ..at });
        for (sql, state, expected) in [
            ("UPDATE t SET a = 1 /*atone_xid='X'*/", at, "Write"),
            ("UPDATE t SET a = 1", auto, "Write"),
            ("UPDATE t SET a = 1", xa, "Uncaptured"),
            ("UPDATE t SET a = 1", stale, "Refuse"),
            ("SELECT 'FOR UPDATE'", stale, "Read(None)"),
            ("SELECT \"a\"", stale, "Refuse"),
            ("SELECT a FROM t FOR UPDATE", xa, "LockingRead"),
            ("SELECT 1; SELECT 2", at, "Read(None)"),
            ("SELECT 1; DELETE FROM t", at, "Split"),
            ("SELECT 1; DELETE FROM t", stale, "Unknown"),
            ("SET NAMES latin1", at, "Read(Settings)"),
            ("SET @a = (SELECT a FROM t FOR UPDATE)", at, "Refuse"),
            ("USE shop", at, "Relay(Reading)"),
            ("SET autocommit = 1", at, "Relay(None)"),
            ("SET autocommit = 1", manual, "Commit(None)"),
            ("BEGIN", at, "Commit(None)"),
            ("ROLLBACK", at, "Rollback"),
            ("SAVEPOINT a", at, "Savepoint"),
            ("ROLLBACK TO a", at, "RollbackTo"),
            ("RELEASE SAVEPOINT a", at, "Release"),
            ("SELECT atone_xid()", at, "Control"),
            ("CALL p()", at, "Unknown"),
            ("CALL p()", auto, "Uncaptured"),
            ("CALL p() /*atone_xid='X'*/", xa, "Uncaptured"),
            ("CALL p() /*atone_xid='X'*/;", auto, "Uncaptured"),
            ("CALL p() /*!; COMMIT */", xa, "Unknown"),
            ("DROP TABLE t", xa, "Unknown"),
        ] {
            let found = format!("{:?}", route(&Statement::new(sql.into()), state));
            assert!(found == expected || found.starts_with(&format!("{expected}(")), "{sql}: {found}");
        }
    }

    #[test]
    fn an_aborted_transaction_runs_only_what_ends_or_names_it() {
        for (sql, expected) in [
            ("ROLLBACK", (true, true)),
            ("COMMIT", (false, true)),
            ("SELECT atone_rollback()", (true, true)),
            ("SELECT atone_xid()", (true, false)),
            ("SELECT atone_commit()", (false, false)),
            ("SELECT 1", (false, false)),
        ] {
            let (route, ends) = route_when_aborted(classify(sql.as_bytes(), SqlMode::default()));
            assert_eq!((route.is_some(), ends), expected, "{sql}");
        }
    }
}
