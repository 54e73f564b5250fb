//! Decides how a statement runs, for simple and extended queries and in every scope.
//!
//! In a global transaction a statement is a read, is protected, or is refused. A local statement is checked for global locks where
//! that is possible, and otherwise runs as it is.
//!
//! A *local* statement is one outside a global transaction. The *row counters* are the server's counts of changed rows for each
//! table (`transaction::counters`). A *fence* keeps global transactions out of whole tables.
//!
//! The route follows from the statement's `Class`. The less obvious ones:
//!
//! * `Control`: a call of an `atone` function, or a SET of the xid.
//! * `Locking(None)`: a locking read whose rows cannot be identified.
//! * `Counted`: writes that the text does not show row by row, such as `MERGE`, `COPY`, `CALL` and `EXECUTE`.
//! * `Unsupported`: anything that may make changes which cannot be undone, such as DDL. `Unsupported::Control` is a misuse of an
//!   `atone` function or of the xid.

use super::text::Statement;
use atone_sql::postgres::SessionObject;
use atone_sql::{
    Unsupported,
    control::Control,
    postgres::{Class, Counted},
};

/// The words with which a refusal describes a locking read whose rows cannot be identified.
const UNCLEAR: &str = "FOR UPDATE or FOR SHARE on anything but plain tables in the top-level FROM, in several clauses, or \
     within a cursor, COPY, view, routine or write,";

/// What the proxy does about the session's writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The session is in a global transaction, to which its writes belong.
    #[default]
    Global,
    /// The session is outside one. Its writes are checked for global locks before they commit.
    Local,
    /// The session is outside one, and that check is turned off. Its writes are neither captured nor checked.
    Unchecked,
}

/// What the route depends on, besides the statement.
#[derive(Clone, Copy, Default)]
pub(crate) struct Situation {
    pub scope: Scope,
    /// The client has a transaction block open.
    pub in_block: bool,
    /// The session's transaction block has failed.
    pub failed: bool,
    /// The local transaction may have written.
    pub written: bool,
    /// The session may be at Atone's level `read_committed`, at which its reads are checked for undecided changes.
    pub isolated: bool,
    /// A fence protects the statement.
    pub fenced: bool,
    /// The statement is a FETCH or EXECUTE of a read that locks rows.
    pub source_locks: bool,
    /// The statement's portal has run with capture before, and the client asks for more rows.
    pub resumed: bool,
}

/// How a statement is run.
#[derive(Debug)]
pub(crate) enum Route<'a> {
    /// The proxy executes it.
    Control(&'a Control),
    /// The statement is rewritten to return the rows that it writes, if its table allows that.
    Write,
    /// The statement is rewritten to return the rows that it locks. If its tables do not allow that, a local one runs as the
    /// `Unchanged` says.
    LockingRead(Unchanged<'a>),
    /// The next rows of a `Write` or `LockingRead` that has already run.
    Resume,
    /// The statement runs as the client has sent it.
    Unchanged(Unchanged<'a>),
    Command(Command<'a>),
    Refuse(Unsupported),
}

/// How a statement runs that gets no extra result columns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unchanged<'a> {
    pub watch: Watch<'a>,
    /// The statement's reply is buffered until this check has passed.
    pub check: Option<ReadCheckKind>,
}

impl Unchanged<'_> {
    /// A write or locking read of an XA branch, whose tables are known.
    pub(crate) const BY_TEXT: Self = Self { watch: Watch::ByText, check: None };
    /// A write whose rows cannot be returned.
    pub(crate) const WRITE: Self = Self { watch: Watch::Counted(&Counted::Plain), check: None };
}

/// How the proxy learns what such a statement writes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Watch<'a> {
    /// The statement's writes are not tracked.
    Untracked,
    /// The statement is taken for a read. In a global transaction the row counters prove that it writes nothing.
    Read,
    /// The statement is a local read whose locked rows cannot be identified. If it calls functions, the counters watch it too.
    LockingRead,
    /// The statement belongs to an XA branch, and changes or locks only rows of the tables that it names.
    ByText,
    /// Only the counters reveal its writes.
    Counted(&'a Counted),
    /// The statement is a local statement that is not analysed, such as DDL.
    Unparsed,
}

/// What a buffered reply waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCheckKind {
    /// The undecided transactions that have written the rows that were read, if the session turns out to use `read_committed`.
    Writers,
    /// The same as [`Self::Writers`]. At any isolation level it also waits for the holders of global locks in the tables in which
    /// it has locked rows.
    Holders,
}

/// A statement that changes the state of the session or of its transaction. `chain` stands for AND CHAIN.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Command<'a> {
    /// A statement of the class `Session`, such as a SET.
    Setting,
    ResetAll,
    DiscardAll,
    /// In a global transaction: DDL that seems to make or remove an object that ends with the session. If the object turns out to
    /// be of another kind, the statement is refused with the `Unsupported`.
    OnSessionObject(SessionObject, &'a Unsupported),
    Begin,
    /// COMMIT, or a local PREPARE TRANSACTION.
    Commit {
        chain: bool,
    },
    Rollback {
        chain: bool,
    },
    /// COMMIT or ROLLBACK where writes are not checked.
    End {
        chain: bool,
    },
    Savepoint(&'a str),
    RollbackTo(&'a str),
    Release(&'a str),
}

/// The route of a statement in this situation. The order of the cases matters: the first that fits decides.
pub(crate) fn route(statement: &Statement, now: Situation) -> Route<'_> {
    let unchanged = |watch| Unchanged { watch, check: now.check_of(statement) };
    let is_local = now.scope == Scope::Local;
    match statement.class() {
        _ if now.resumed => Route::Resume,
        Class::Control(control) => Route::Control(control),
        Class::Begin => Route::Command(Command::Begin),
        class if now.scope == Scope::Unchecked => match class {
            Class::Commit { chain } | Class::Rollback { chain } => {
                Route::Command(Command::End { chain: *chain })
            }
            // The misuse of an `atone` function is refused here too. The exception is a read that gets a check, such as
            // `SELECT atone_begin() FROM t` at `read_committed`. Its route is `Unchanged`, as it is in `Scope::Local`.
            Class::Unsupported(what @ Unsupported::Control(_)) if now.check_of(statement).is_none() => {
                Route::Refuse(what.clone())
            }
            _ => Route::Unchanged(unchanged(Watch::Untracked)),
        },
        Class::Empty | Class::Read => Route::Unchanged(unchanged(Watch::Read)),
        // Only UTF-8 can be rewritten, so a local write in another encoding is left to the row counters.
        Class::Write(_) if is_local && !statement.is_utf8() => Route::Unchanged(Unchanged::WRITE),
        Class::Write(_) => Route::Write,
        Class::Locking(Some(_)) if !is_local || statement.is_utf8() => {
            Route::LockingRead(unchanged(Watch::LockingRead))
        }
        Class::Locking(_) if is_local => Route::Unchanged(unchanged(Watch::LockingRead)),
        // `locks_within` says that the statement contains a read that locks other rows.
        Class::Counted(how) if is_local || !statement.locks_within() => {
            Route::Unchanged(unchanged(Watch::Counted(how)))
        }
        // In a global transaction, rows that are locked but cannot be identified would get no global lock.
        Class::Locking(_) | Class::Counted(_) => Route::Refuse(Unsupported::new(UNCLEAR)),
        Class::Session => Route::Command(Command::Setting),
        Class::ResetAll => Route::Command(Command::ResetAll),
        Class::DiscardAll => Route::Command(Command::DiscardAll),
        Class::Commit { chain } => Route::Command(Command::Commit { chain: *chain }),
        Class::Rollback { chain } => Route::Command(Command::Rollback { chain: *chain }),
        Class::Savepoint(name) => Route::Command(Command::Savepoint(name)),
        Class::RollbackTo(name) => Route::Command(Command::RollbackTo(name)),
        Class::Release(name) => Route::Command(Command::Release(name)),
        // The server would accept this SET of the xid, and nothing would be joined.
        Class::Unsupported(what @ Unsupported::Control(_)) if statement.starts_with(&["SET"]) => {
            Route::Refuse(what.clone())
        }
        // A prepared transaction keeps its row locks, so it is checked like a commit.
        Class::Unsupported(_)
            if is_local && (now.in_block || now.written) && statement.prepares_transaction() =>
        {
            Route::Command(Command::Commit { chain: false })
        }
        Class::Unsupported(_) if is_local => Route::Unchanged(unchanged(Watch::Unparsed)),
        Class::Unsupported(what) => match statement.plan.definition.session_object {
            Some(object) => Route::Command(Command::OnSessionObject(object, what)),
            None => Route::Refuse(what.clone()),
        },
    }
}

impl Situation {
    /// Whether this is a read that `read_committed` would check. That concerns each statement that returns table rows, unless it
    /// will fail or be refused anyway.
    pub(crate) fn isolates(self, statement: &Statement) -> bool {
        let is_refused = || self.scope == Scope::Global && matches!(statement.class(), Class::Unsupported(_));
        self.isolated && !self.failed && statement.gives_rows() && !is_refused()
    }

    /// Whether a local statement that runs unchanged may lock rows without the proxy learning which. Either it contains a locking
    /// read (`locks_within`), or it returns the rows of one.
    pub(crate) fn locks_opaquely(self, statement: &Statement) -> bool {
        if self.scope != Scope::Local || self.failed {
            return false;
        }
        let is_locking_read = self.source_locks || matches!(statement.class(), Class::Locking(_));
        // A procedure that commits by itself is protected by a fence instead of the check `Holders`. That check needs a query of
        // the proxy, and from PostgreSQL 18 on a procedure cannot commit after another statement in its pipeline.
        let is_fenced =
            self.fenced && !self.in_block && *statement.class() == Class::Counted(Counted::Procedure);
        (statement.locks_within() && !is_fenced) || (is_locking_read && statement.gives_rows())
    }

    /// The check that must pass before the client gets the statement's reply, if any.
    fn check_of(self, statement: &Statement) -> Option<ReadCheckKind> {
        if self.locks_opaquely(statement) {
            Some(ReadCheckKind::Holders)
        } else if self.isolates(statement) {
            Some(ReadCheckKind::Writers)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_route_follows_from_the_statement_and_the_situation() {
        let global = Situation::default();
        let [local, unchecked] = [Scope::Local, Scope::Unchecked].map(|scope| Situation { scope, ..global });
        for (sql, now, expected) in [
            ("", global, "Read"),
            ("SELECT v FROM t", global, "Read"),
            ("SELECT v FROM t", Situation { isolated: true, ..global }, "Read Writers"),
            ("SELECT v FROM t", Situation { isolated: true, failed: true, ..global }, "Read"),
            ("SELECT v FROM t", Situation { isolated: true, ..unchecked }, "Untracked Writers"),
            ("FETCH c", Situation { source_locks: true, ..local }, "Read Holders"),
            ("UPDATE t SET v = 1", global, "Write"),
            ("UPDATE t SET v = 1", local, "Write"),
            ("UPDATE t SET v = 1", unchecked, "Untracked"),
            ("UPDATE t SET v = 1", Situation { resumed: true, ..global }, "Resume"),
            ("SELECT v FROM t FOR UPDATE", global, "LockingRead"),
            ("DECLARE c CURSOR FOR SELECT v FROM t FOR UPDATE", global, "Refuse"),
            ("DECLARE c CURSOR FOR SELECT v FROM t FOR UPDATE", local, "LockingRead"),
            ("INSERT INTO t SELECT v FROM u FOR UPDATE", global, "Refuse"),
            ("INSERT INTO t SELECT v FROM u FOR UPDATE", local, "Counted Holders"),
            ("CALL p()", global, "Counted"),
            ("SET search_path = a", global, "Setting"),
            ("RESET ALL", global, "ResetAll"),
            ("DISCARD ALL", global, "DiscardAll"),
            ("BEGIN", global, "Begin"),
            ("END", global, "Commit"),
            ("END", unchecked, "End"),
            ("ROLLBACK", global, "Rollback"),
            ("SAVEPOINT s", global, "Savepoint"),
            ("ROLLBACK TO s", global, "RollbackTo"),
            ("RELEASE s", global, "Release"),
            ("SELECT atone_begin()", local, "Control"),
            ("DROP TABLE t", global, "OnSessionObject"),
            ("DROP VIEW v", global, "Refuse"),
            ("DROP TABLE t", local, "Unparsed"),
            ("DROP FUNCTION pg_temp.f()", global, "OnSessionObject"),
            ("PREPARE TRANSACTION 'a'", local, "Unparsed"),
            ("PREPARE TRANSACTION 'a'", Situation { written: true, ..local }, "Commit"),
            ("PREPARE TRANSACTION 'a'", Situation { in_block: true, ..global }, "Refuse"),
        ] {
            let statement = Statement::of(sql);
            let (found, check) = match route(&statement, now) {
                Route::Unchanged(how) => {
                    (format!("{:?}", how.watch), how.check.map(|check| format!(" {check:?}")))
                }
                Route::Command(command) => (format!("{command:?}"), None),
                other => (format!("{other:?}"), None),
            };
            let name = found.split(['(', ' ']).next().unwrap();
            assert_eq!(format!("{name}{}", check.unwrap_or_default()), expected, "{sql}");
        }
    }
}
