//! Decides how a statement runs. In a global transaction it is a read, is protected, or is refused.

use super::{prepared::Prepared, scan};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted, Locking, Write, defines_temporary_function},
};

/// A locking read whose rows cannot be identified.
const UNCLEAR: &str = "FOR UPDATE or FOR SHARE on anything but plain tables in the top-level FROM, in several clauses, or \
     within a cursor, COPY, view, routine or write,";

/// What the route depends on, besides the statement.
#[derive(Clone, Copy)]
pub struct RouteState {
    /// The session is outside a global transaction, and its writes are checked.
    pub local: bool,
    /// A block is open, or the implicit transaction may have written.
    pub open: bool,
    /// False once the statement's tables or the mode have ruled out extra result columns.
    pub may_rewrite: bool,
}

/// How a statement is run.
#[derive(Debug)]
pub enum Route<'a> {
    Relay,
    /// In a global transaction the counters prove that it writes nothing.
    Read,
    /// It returns the rows that it writes.
    Write(&'a Write),
    /// It returns the rows that it locks.
    LockingRead(&'a Locking),
    /// A local read whose locked rows cannot be identified.
    OpaqueLockingRead,
    /// Only the counters reveal its writes.
    Counted(&'a Counted),
    /// It changes the session's state.
    Setting,
    ResetAll,
    DiscardAll,
    Begin,
    /// COMMIT, or a local PREPARE TRANSACTION.
    Commit {
        chain: bool,
    },
    Rollback {
        chain: bool,
    },
    Savepoint(&'a str),
    RollbackTo(&'a str),
    Release(&'a str),
    Control,
    /// A local statement that is not analysed, such as DDL.
    Unparsed,
    TemporaryFunction,
    Refuse(Unsupported),
}

pub fn route(statement: &Prepared, state: RouteState) -> Route<'_> {
    let text = &statement.text;
    match statement.class() {
        Class::Empty => Route::Relay,
        Class::Read => Route::Read,
        Class::Write(write) if state.may_rewrite => Route::Write(write),
        Class::Write(_) => Route::Counted(&Counted::Plain),
        Class::Locking(Some(locking)) if state.may_rewrite => Route::LockingRead(locking),
        Class::Locking(_) if state.local => Route::OpaqueLockingRead,
        Class::Counted(how) if state.local || !statement.locks_within() => Route::Counted(how),
        Class::Locking(_) | Class::Counted(_) => Route::Refuse(Unsupported::new(UNCLEAR)),
        Class::Session => Route::Setting,
        Class::ResetAll => Route::ResetAll,
        Class::DiscardAll => Route::DiscardAll,
        Class::Begin => Route::Begin,
        Class::Commit { chain } => Route::Commit { chain: *chain },
        Class::Rollback { chain } => Route::Rollback { chain: *chain },
        Class::Savepoint(name) => Route::Savepoint(name),
        Class::RollbackTo(name) => Route::RollbackTo(name),
        Class::Release(name) => Route::Release(name),
        Class::Control(_) => Route::Control,
        // The server would accept it, and nothing would be joined.
        Class::Unsupported(what @ Unsupported::Control(_)) if scan::sets(text) => Route::Refuse(what.clone()),
        Class::Unsupported(_) if state.local && state.open && scan::prepares_transaction(text) => {
            Route::Commit { chain: false }
        }
        Class::Unsupported(_) if state.local => Route::Unparsed,
        Class::Unsupported(_) if defines_temporary_function(text.as_bytes()) => Route::TemporaryFunction,
        Class::Unsupported(what) => Route::Refuse(what.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::prepared::Strings;

    #[test]
    fn the_route_follows_from_the_statement_and_the_state() {
        let global = RouteState { local: false, open: false, may_rewrite: true };
        let local = RouteState { local: true, ..global };
        let unchanged = |state| RouteState { may_rewrite: false, ..state };
        for (sql, state, expected) in [
            ("", global, "Relay"),
            ("SELECT v FROM t", global, "Read"),
            ("UPDATE t SET v = 1", global, "Write"),
            ("UPDATE t SET v = 1", local, "Write"),
            ("UPDATE t SET v = 1", unchanged(global), "Counted"),
            ("SELECT v FROM t FOR UPDATE", global, "LockingRead"),
            ("SELECT v FROM t FOR UPDATE", unchanged(global), "Refuse"),
            ("SELECT v FROM t FOR UPDATE", unchanged(local), "OpaqueLockingRead"),
            ("INSERT INTO t SELECT v FROM u FOR UPDATE", global, "Refuse"),
            ("INSERT INTO t SELECT v FROM u FOR UPDATE", local, "Counted"),
            ("CALL p()", global, "Counted"),
            ("SET search_path = a", global, "Setting"),
            ("RESET ALL", global, "ResetAll"),
            ("DISCARD ALL", global, "DiscardAll"),
            ("BEGIN", global, "Begin"),
            ("END", global, "Commit"),
            ("ROLLBACK", global, "Rollback"),
            ("SAVEPOINT s", global, "Savepoint"),
            ("ROLLBACK TO s", global, "RollbackTo"),
            ("RELEASE s", global, "Release"),
            ("SELECT atone_begin()", local, "Control"),
            ("DROP TABLE t", global, "Refuse"),
            ("DROP TABLE t", local, "Unparsed"),
            ("DROP FUNCTION pg_temp.f()", global, "TemporaryFunction"),
            ("PREPARE TRANSACTION 'a'", local, "Unparsed"),
            ("PREPARE TRANSACTION 'a'", RouteState { open: true, ..local }, "Commit"),
            ("PREPARE TRANSACTION 'a'", RouteState { open: true, ..global }, "Refuse"),
        ] {
            let statement = Prepared::new(sql.into(), Vec::new(), Strings::Standard);
            let found = format!("{:?}", route(&statement, state));
            assert_eq!(found.split(['(', ' ']).next(), Some(expected), "{sql}");
        }
    }
}
