//! Chooses a statement's *route*, which says how the proxy runs it. The driver then calls the *stage* for that route, which is
//! the function that does the work.
//!
//! In a global transaction a statement either only reads, or runs so that its writes can be rolled back, or is refused. Outside
//! one nothing is refused: what cannot be analysed is checked by table, or runs behind a fence.
//!
//! To check *by table* is to look afterwards which undecided rows of the statement's tables it has touched. A *fence* keeps
//! global transactions out of whole tables while a statement runs.
//!
//! The plan classifies a statement in three ways. `Class` is its kind for a global transaction, and `Kind` the one for a local
//! transaction. `Inspection` is a quick first pass for local statements: `None` if it only reads, `Calls` if it is a read that
//! may call functions, and otherwise `Full`.
//!
//! `Mentions` says what a text that contains `atone` wants of the proxy, such as a `Control`, which is a call of one of Atone's
//! functions. To *relay* a statement is to pass it to the server as it is.

use super::command::{Body, Statement};
use crate::{
    error,
    plan::{Commits, Inspection, Kind, Mentions, Parts, Plan, Savepoint, Scope},
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Mode;
use atone_proxy_io::wire::mysql::{
    command,
    scan::{Effect, same_in_any_mode},
};
use atone_sql::{
    Unsupported,
    control::{Control, Function},
    mysql::analyze::{Class, Taken},
};

/// The refusal of a statement that was prepared under other settings. It may no longer mean what the proxy would read in its text.
pub(crate) const PREPARED_BEFORE: &str =
    "a statement prepared before the session's schema or sql_mode may have changed (prepare it again)";

/// What the route depends on, besides the statement.
#[derive(Clone, Copy)]
pub(crate) struct RouteState<'a> {
    /// Whether the statement runs in a global transaction.
    pub scope: Scope,
    /// The database's `mode`. A branch commits with an undo record (`At`), is prepared (`Xa`), or is prepared only if one of its
    /// writes was not captured (`Auto`).
    pub mode: Mode,
    pub is_mariadb: bool,
    /// The database has local writes checked for global locks.
    pub checks_writes: bool,
    /// Some view may call a stored function.
    pub views_call: bool,
    /// The variable `autocommit` is on.
    pub autocommit: bool,
    /// The client may send several statements in one text, a *multi-statement*.
    pub multi_statements: bool,
    /// The session is under LOCK TABLES.
    pub tables_locked: bool,
    /// The local transaction has writes or savepoints.
    pub has_writes: bool,
    /// Set if the transaction is *aborted*: it was rolled back without the client's request, and the client has not ended it yet.
    /// Its statements get this error.
    pub aborted: Option<&'a ClientError>,
    /// The session's character set, if that may hide quotes in this text from the lexer.
    pub unreadable: Option<&'a str>,
    /// The statement was prepared under settings that may have changed since.
    pub stale: bool,
    /// The statement's parameters cannot be decoded.
    pub lacks_params: bool,
    /// The statement writes only a table in `exclude_tables`.
    pub is_excluded: bool,
}

/// How a statement is run. An [`Effect`] is what it may do to the settings of a session in a global transaction.
#[derive(Debug)]
pub(crate) enum Route {
    /// The statement touches no protected row.
    Relay(Effect),
    /// The statement is relayed unless it calls a function that writes or locks.
    Read(Effect),
    LockingRead,
    Write,
    Rollback,
    Savepoint(Savepoint),
    /// The proxy executes the statement itself, as it does `SELECT atone_commit(…)`.
    Control(Control),
    /// The text has several statements, and each is routed separately.
    Split(Parts),
    Refuse(ClientError),

    // Only in a global transaction:
    /// The statement commits the open local transaction, through phase one.
    Commit(Effect),
    /// The statement runs in an XA branch, without capture.
    Uncaptured,
    /// The statement is a CALL. It is relayed if the procedure needs no undo, and otherwise runs in an XA branch or is refused.
    Call,
    /// MariaDB's COM_STMT_BULK_EXECUTE.
    Bulk,
    /// The statement ends an aborted transaction, and then takes this route.
    EndsAborted(Box<Self>),
    /// The statement is refused, with the server's own error if its syntax is wrong.
    Unknown(Unsupported),

    // Only outside one:
    /// The statement may commit the open transaction, so the writes so far are first checked for global locks. `Commits` says
    /// which kind of statement it is, and is `Perhaps` if only the reply will show whether it has committed.
    CheckAndCommit(Commits),
    /// The statement may write in ways that the proxy does not analyse, so it is checked by table.
    Unparsed,
    /// The statement executes a statement that was too large to keep, and so may write any table.
    Oversized,
    /// The statement may write and commit, so it runs behind a fence.
    Fenced,
    /// The statement is DDL. `Taken` names the tables whose undo records it may invalidate.
    Ddl(Taken),
    /// The statement is the client's XA END. No query can run after it, so the keys of the written rows are read before it.
    /// XA PREPARE or XA COMMIT then checks them for global locks.
    XaEnd,
    /// The catalog chooses between two routes. The second applies if the statement uses a function or view that writes or locks,
    /// and otherwise the first.
    BySideEffect(Box<[Self; 2]>),
}

impl Route {
    /// Whether the driver must check a write on this route for a *stale save* before its stage begins. A stale save overwrites a
    /// commit that the session has not seen, because one of its reads was given a before image.
    ///
    /// These routes need no such check:
    ///
    /// * `Write` makes it itself, after its wait for rows.
    /// * `Split`, `EndsAborted` and `BySideEffect` lead to another route.
    /// * `Refuse` and `Unknown` do not run the statement.
    pub(crate) fn needs_stale_save_check(&self) -> bool {
        !matches!(
            self,
            Self::Write
                | Self::Split(_)
                | Self::EndsAborted(_)
                | Self::BySideEffect(_)
                | Self::Refuse(_)
                | Self::Unknown(_)
        )
    }
}

const RELAY: Route = Route::Relay(Effect::None);

/// Chooses the stage that runs a statement.
pub(crate) fn route(statement: &Statement, state: RouteState<'_>) -> Route {
    let code = statement.command.code();
    let executes = matches!(code, command::STMT_EXECUTE | command::STMT_BULK_EXECUTE);
    match (state.scope, code, &statement.body) {
        _ if state.is_excluded => RELAY,
        // In a global transaction, a command is understood or refused. `Body` is what the proxy has of the command's SQL. A query
        // lacks its text only if the query attributes before that text are malformed.
        (Scope::Global, command::QUERY, Body::Missing | Body::Oversized) => {
            refuse("a query with unreadable attributes")
        }
        (Scope::Global, command::STMT_EXECUTE, Body::Control(control)) => match state.aborted {
            Some(why) => {
                when_aborted(&Class::Control(control.clone()), why, |control| Route::Control(control.clone()))
            }
            None => Route::Control(control.clone()),
        },
        (Scope::Global, command::STMT_EXECUTE, _) if state.lacks_params => {
            refuse("a prepared statement whose text or parameters the proxy has not seen")
        }
        (Scope::Global, command::QUERY | command::STMT_EXECUTE, _) => in_global(statement, state),
        (Scope::Global, command::STMT_BULK_EXECUTE, _) if state.is_mariadb => Route::Bulk,
        (Scope::Global, ..) if code == command::INIT_DB || command::harmless(code) => RELAY,
        (Scope::Global, ..) => refuse(&format!("command 0x{code:02x}")),

        // Outside one, a command is relayed unless it addresses the proxy, or may write or lock rows.
        (Scope::Local, _, Body::Control(control)) if executes => Route::Control(control.clone()),
        (Scope::Local, _, Body::Text) if statement.is_for_proxy() => match statement.mentions() {
            Some(Mentions { invalid_value: Some(why), .. }) => Route::Refuse(ClientError::invalid_value(why)),
            Some(Mentions { control: Some(control), .. }) => {
                match control.as_ref().map_err(Clone::clone).and_then(|control| statement.sql.call(control)) {
                    Ok(control) => Route::Control(control),
                    Err(what) => Route::Refuse(ClientError::misuse(what.to_string())),
                }
            }
            Some(_) | None => Route::Refuse(error::reserved_schema()),
        },
        (Scope::Local, ..) if !state.checks_writes => RELAY,
        (Scope::Local, _, Body::Oversized) if executes => Route::Oversized,
        (Scope::Local, _, Body::Text) if executes || code == command::QUERY => {
            inspect_local(statement, state, executes)
        }
        (Scope::Local, ..) => RELAY,
    }
}

/// The route of SQL outside a global transaction, where local writes are checked. `is_prepared` says that the command executes a
/// prepared statement, which is never a multi-statement.
fn inspect_local(statement: &Statement, state: RouteState<'_>, is_prepared: bool) -> Route {
    let plan = statement.plan();
    // If the transaction has writes or table locks, a statement such as COMMIT gets `Inspection::Full` too.
    match plan.inspection(state.has_writes || state.tables_locked) {
        // Even a read without a call may reach a function through a view.
        Inspection::None if state.views_call && plan.is_read() => Route::Read(Effect::None),
        Inspection::None if plan.may_lock() => Route::LockingRead,
        Inspection::None => RELAY,
        Inspection::Calls => Route::Read(Effect::None),
        Inspection::Full if is_prepared || !plan.may_be_multi_statement() => one_local_statement(plan, state),
        // From here on, the text may be a multi-statement. One that the lexer may misread cannot be split.
        Inspection::Full if state.unreadable.is_some() => Route::Unparsed,
        // No statement in the text writes or ends the transaction, except through a function or view. So the text is relayed
        // whole, unless it uses a function or view that writes or locks.
        Inspection::Full if plan.needs_no_split(state.has_writes, state.tables_locked) => {
            Route::BySideEffect(Box::new([RELAY, local_text_with_semicolon(statement, state)]))
        }
        Inspection::Full => local_text_with_semicolon(statement, state),
    }
}

fn refuse(what: &str) -> Route {
    Route::Refuse(ClientError::unsupported(&Unsupported::new(what)))
}

/// The route of SQL in a global transaction.
fn in_global(statement: &Statement, state: RouteState<'_>) -> Route {
    if let Some(charset) = state.unreadable {
        return refuse(&format!("a non-ASCII name or malformed text in {charset} (use utf8mb4)"));
    }
    let plan = statement.plan();
    let class = &plan.facts().class;
    let locks_rows = plan.facts().locks_rows;
    let mentions = statement.mentions();

    // Three cases are decided before the class: an aborted transaction, a misuse of Atone's variables or schema, and a
    // multi-statement. `mentions` describes how the text uses Atone's names.
    if let Some(why) = state.aborted {
        return when_aborted(class, why, |control| call(statement, control));
    } else if let Some(why) = mentions.and_then(|mentions| mentions.invalid_value.as_ref()) {
        return Route::Refuse(ClientError::invalid_value(why));
    } else if mentions.is_some_and(|mentions| mentions.names_schema) {
        return Route::Refuse(error::reserved_schema());
    } else if statement.command.is_query()
        && state.multi_statements
        && plan.may_be_multi_statement()
        && !plan.only_reads()
        && let Some(parts) = statement.sql.parts()
    {
        return Route::Split(parts);
    }
    match class {
        // `Unsupported` is whatever may write in a way that cannot be captured. `ends_plainly` says that the text is one
        // statement.
        Class::Unsupported(_) if plan.starts_with(&["CALL"]) && plan.ends_plainly() => Route::Call,
        _ if is_never_captured(state.mode, plan) => Route::Uncaptured,
        // The server would run the write's old meaning, while the proxy might capture a table of the new default schema.
        Class::Write if state.stale => refuse(PREPARED_BEFORE),
        // A read is not captured, so its tokens need only show that it is a read. One that was prepared under other settings is
        // accepted if those are the same in every mode. `analyze_read` still refuses it if it locks rows.
        Class::Read | Class::Set | Class::Autocommit(_)
            if state.stale && !same_in_any_mode(statement.sql.text()) =>
        {
            refuse(PREPARED_BEFORE)
        }
        Class::Write => Route::Write,
        Class::Read if locks_rows => Route::LockingRead,
        Class::Read => Route::Read(Effect::None),
        Class::Set if locks_rows => refuse("a SET with a locking read (FOR UPDATE, FOR SHARE)"),
        // A SET is routed as a read, because its expressions may call functions.
        Class::Set => Route::Read(plan.effect()),
        Class::Empty => RELAY,
        // `Effect::Reading` says that the default schema may change, and with it the meaning of prepared statements.
        Class::Use => Route::Relay(Effect::Reading),
        Class::Autocommit(on) => {
            // After a comma, the SET assigns other variables too. Turning autocommit on commits the open transaction.
            let others = if plan.text().contains(&b',') { plan.effect() } else { Effect::None };
            if *on && !state.autocommit { Route::Commit(others) } else { Route::Relay(others) }
        }
        Class::Begin | Class::Commit(_) => Route::Commit(Effect::None),
        Class::Rollback(_) => Route::Rollback,
        Class::Savepoint(name) => Route::Savepoint(Savepoint::Set(name.clone())),
        Class::RollbackTo(name) => Route::Savepoint(Savepoint::RollbackTo(name.clone())),
        Class::Release(name) => Route::Savepoint(Savepoint::Release(name.clone())),
        Class::Control(control) => call(statement, control),
        // A multi-statement of plain reads needs no split.
        Class::Unsupported(_) if plan.only_reads() => Route::Read(Effect::None),
        // Creating or dropping a temporary table commits nothing, so this DDL is allowed. Like a read, it may call functions.
        Class::Unsupported(_) if plan.facts().defines_temporary_table => Route::Read(Effect::TemporaryTables),
        Class::Unsupported(what) => Route::Unknown(what.clone()),
    }
}

/// The route of a call of one of Atone's functions, which gets the statement's literals as its arguments.
fn call(statement: &Statement, control: &Control) -> Route {
    statement.sql.call(control).map_or_else(Route::Unknown, Route::Control)
}

/// The route in an aborted transaction. Statements fail with `why` until the client ends the transaction, but the client may
/// still ask for its xid. `call` gives the route of a call of one of Atone's functions.
fn when_aborted(class: &Class, why: &ClientError, call: impl Fn(&Control) -> Route) -> Route {
    let ends = |route| Route::EndsAborted(Box::new(route));
    match class {
        Class::Rollback(_) | Class::Begin => ends(RELAY),
        // A COMMIT ends it too, but fails, because its writes are gone.
        Class::Commit(_) => ends(Route::Refuse(why.clone())),
        Class::Control(control) if matches!(control.function, Function::Rollback | Function::Leave) => {
            ends(call(control))
        }
        Class::Control(control) if control.function == Function::Xid => call(control),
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
        | Class::Unsupported(_) => Route::Refuse(why.clone()),
    }
}

/// The route of a text outside a global transaction that needs `Inspection::Full`, and has a semicolon before its end.
fn local_text_with_semicolon(statement: &Statement, state: RouteState<'_>) -> Route {
    let plan = statement.plan();
    if let Some(parts) = statement.sql.parts() {
        return Route::Split(parts);
    }

    // The text cannot be split. Unless it defines a routine, whose body may have semicolons, a text with several statements is
    // checked by table.
    if !plan.defines_routine() {
        return if plan.ends_plainly() { one_local_statement(plan, state) } else { Route::Unparsed };
    }

    // Statements that follow the definition may write and commit, so they need a fence.
    if state.multi_statements && !state.tables_locked && plan.has_more_statements() {
        return Route::Fenced;
    }

    // A routine's definition commits, but runs none of its body. That of a trigger concerns a table, and is `Ddl`.
    let committing = match &plan.facts().kind {
        Kind::Ddl(taken) => Route::Ddl(taken.clone()),
        _ => Route::CheckAndCommit(Commits::Perhaps),
    };
    guard_if_it_computes(committing, plan, state)
}

/// The route of one statement outside a global transaction that needs `Inspection::Full`.
fn one_local_statement(plan: &Plan, state: RouteState<'_>) -> Route {
    match plan.facts().kind.clone() {
        Kind::Ddl(taken) => guard_if_it_computes(Route::Ddl(taken), plan, state),
        // `Perhaps` includes CREATE TABLE … AS, which needs the guard. COMMIT AND CHAIN has no query, and keeps its route.
        Kind::Commits(how @ (Commits::Perhaps | Commits::AndChain)) => {
            guard_if_it_computes(Route::CheckAndCommit(how), plan, state)
        }
        Kind::Commits(how) => Route::CheckAndCommit(how),
        Kind::Inert => RELAY,
        Kind::Read => Route::Read(Effect::None),
        // Under LOCK TABLES a write is checked by table, before it runs. A check after it would need a BEGIN in autocommit, and
        // that releases the table locks.
        Kind::Write if !state.tables_locked => Route::Write,
        Kind::Write | Kind::Unparsed => Route::Unparsed,
        Kind::Rollback => Route::Rollback,
        Kind::Savepoint(savepoint) => Route::Savepoint(savepoint),
        Kind::XaEnd => Route::XaEnd,
    }
}

/// The route of a statement that commits, which is usually `committing`. If it `computes` a query, as CREATE TABLE … AS does, it
/// also commits whatever that locks or writes, before any check. Then it needs a fence, or under LOCK TABLES a check before it
/// runs.
fn guard_if_it_computes(committing: Route, plan: &Plan, state: RouteState<'_>) -> Route {
    let guarded = if state.tables_locked { Route::Unparsed } else { Route::Fenced };
    match plan.computes() {
        false => committing,
        // `may_lock` is a rough search of the text, and `is_surely_free` rules out some of its false alarms.
        true if plan.may_lock() && !plan.is_surely_free() => guarded,
        true => Route::BySideEffect(Box::new([committing, guarded])),
    }
}

/// Whether the database's mode has this statement run in an XA branch, without an attempt to capture it.
pub(crate) fn is_never_captured(mode: Mode, plan: &Plan) -> bool {
    match (mode, &plan.facts().class) {
        (Mode::Xa, Class::Write) => true,
        (Mode::Xa | Mode::Auto, Class::Unsupported(_)) => {
            (plan.starts_with(&["CALL", "LOAD"]) || plan.is_write()) && plan.ends_plainly()
        }
        (Mode::At | Mode::Xa | Mode::Auto, _) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle(scope: Scope) -> RouteState<'static> {
        RouteState {
            scope,
            mode: Mode::At,
            is_mariadb: true,
            checks_writes: true,
            views_call: false,
            autocommit: true,
            multi_statements: true,
            tables_locked: false,
            has_writes: false,
            aborted: None,
            unreadable: None,
            stale: false,
            lacks_params: false,
            is_excluded: false,
        }
    }

    fn route_of(sql: &'static str, state: RouteState<'_>) -> String {
        let command = crate::link::Command::new([&[command::QUERY], sql.as_bytes()].concat());
        let sql = crate::plan::Plans::new(Default::default()).read(sql.into(), None);
        format!("{:?}", route(&Statement::derived(command, sql), state))
    }

    #[test]
    fn each_statement_has_one_route_in_a_global_transaction() {
        let at = idle(Scope::Global);
        let [auto, xa] = [Mode::Auto, Mode::Xa].map(|mode| RouteState { mode, ..at });
        let stale = RouteState { multi_statements: false, stale: true, ..at };
        let manual = RouteState { autocommit: false, ..at };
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
            ("SAVEPOINT a", at, "Savepoint(Set"),
            ("ROLLBACK TO a", at, "Savepoint(RollbackTo"),
            ("RELEASE SAVEPOINT a", at, "Savepoint(Release"),
            ("SELECT atone_xid()", at, "Control"),
            ("CALL p()", at, "Call"),
            ("CALL p()", auto, "Call"),
            ("CALL p() /*atone_xid='X'*/", xa, "Call"),
            ("CALL p() /*atone_xid='X'*/;", auto, "Call"),
            ("CALL p() /*!; COMMIT */", xa, "Unknown"),
            ("DROP TABLE t", xa, "Unknown"),
        ] {
            let found = route_of(sql, state);
            assert!(found == expected || found.starts_with(&format!("{expected}(")), "{sql}: {found}");
        }
    }

    #[test]
    fn a_local_route_follows_the_sessions_state() {
        let idle = idle(Scope::Local);
        let locked = RouteState { tables_locked: true, ..idle };
        for (sql, state, expected) in [
            ("SELECT 1", idle, "Relay"),
            ("SELECT f(1)", idle, "Read"),
            ("SELECT a FROM t FOR UPDATE", idle, "LockingRead"),
            ("UPDATE t SET a = ';' /* note */", idle, "Write"),
            ("UPDATE t SET a = 1", locked, "Unparsed"),
            ("UPDATE t SET a = 1", RouteState { checks_writes: false, ..idle }, "Relay"),
            ("COMMIT", idle, "Relay"),
            ("COMMIT", RouteState { has_writes: true, ..idle }, "CheckAndCommit(Perhaps)"),
            ("SELECT 1; SELECT f(2)", idle, "BySideEffect([Relay(None), Split"),
            ("SELECT 1; DELETE FROM t", idle, "Split"),
            ("SELECT 1; DELETE FROM t", RouteState { unreadable: Some("gbk"), ..idle }, "Unparsed"),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; END", idle, "CheckAndCommit(Perhaps)"),
            ("CREATE PROCEDURE p() BEGIN DELETE FROM t; END; CALL p()", idle, "Fenced"),
            ("CREATE TABLE u SELECT a FROM t FOR UPDATE", idle, "Fenced"),
            ("CREATE TABLE u SELECT a FROM t FOR UPDATE", locked, "Unparsed"),
        ] {
            let found = route_of(sql, state);
            assert!(found.starts_with(expected), "{sql}: {found}");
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
            let why = error::rolled_back("x");
            let found = route_of(sql, RouteState { aborted: Some(&why), ..idle(Scope::Global) });
            assert_eq!((!found.contains("Refuse"), found.starts_with("EndsAborted")), expected, "{sql}");
        }
    }
}
