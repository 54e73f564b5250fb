//! Finds a statement's *hidden side effects*: writes and row locks that come from a view, policy, operator or function. The
//! statement is then treated as if its text had them. They are looked up before each execution, because a view may have changed
//! since the statement was prepared.
//!
//! For example, `SELECT * FROM v` locks rows if the view has `FOR UPDATE`, and writes if it calls a function that does. `Hidden`
//! has those two flags. To *resolve* them is to look them up in the service account's catalog and to store them in the statement
//! (`hides`), where its routing finds them.

use crate::{
    link::Link,
    statement::{Statement, Subject},
    transaction::Transaction,
};
use atone_sql::postgres::{Class, Counted, Hidden};
use std::sync::Arc;

/// Whether a client's message that looks like a plain read must be intercepted anyway. `about` has its statements, and `body` its
/// bytes.
pub(crate) fn may_have_side_effects(link: &Link, txn: &Transaction, about: &Subject, body: &[u8]) -> bool {
    // In a *wide* encoding, such as SJIS, a multibyte character may contain ASCII bytes. They could be mistaken for a quote or a
    // backslash, so a text with such characters is intercepted too.
    let is_wide = link.settings.reported_syntax().wide.is_some();
    link.statements.all_of(about, body).iter().any(|statement| {
        hidden_in(link, txn, statement, txn.targets.has_ddl()) != Hidden::default()
            || is_wide && !statement.text.is_ascii()
    })
}

/// Resolves the side effects of a simple Query's statements.
pub(crate) fn resolve_query_side_effects(link: &mut Link, txn: &Transaction, statements: &[Arc<Statement>]) {
    let mut has_uncommitted_ddl = txn.targets.has_ddl();
    for statement in statements {
        statement.hides(hidden_in(link, txn, statement, has_uncommitted_ddl));
        resolve_execute_side_effects(link, txn, statement, has_uncommitted_ddl);
        has_uncommitted_ddl |= statement.plan.definition.may_define;
    }
}

/// Resolves the side effects of the prepared statement `name`, for a Bind. `statement` is that statement if a Parse message has
/// prepared it. It is `None` if the SQL command PREPARE has, or if the name is unknown.
pub(crate) fn resolve_bound_side_effects(
    link: &mut Link,
    txn: &Transaction,
    name: &[u8],
    statement: Option<&Statement>,
) {
    let has_uncommitted_ddl = txn.targets.has_ddl();
    let Some(statement) = statement else {
        // The arguments of a Bind are plain values.
        let arguments_write = false;
        return resolve_side_effects(link, txn, name, has_uncommitted_ddl, arguments_write);
    };
    statement.hides(hidden_in(link, txn, statement, has_uncommitted_ddl));
    resolve_execute_side_effects(link, txn, statement, has_uncommitted_ddl);
}

/// Refreshes the proxy's copy of the catalog, and resolves the side effects again. The copy may be a second old, and so lack a
/// function or trigger that was not created through a proxy. Later runs usually skip the refresh (`is_code_confirmed`).
pub(crate) async fn confirm_side_effects(link: &mut Link, txn: &Transaction, statement: &Statement) {
    if txn.captures(link)
        && !txn.targets.is_code_confirmed(&link.resource, statement)
        && txn.targets.confirm_code(&link.resource, statement).await
    {
        let has_uncommitted_ddl = txn.targets.has_ddl();
        statement.hides(hidden_in(link, txn, statement, has_uncommitted_ddl));
        resolve_execute_side_effects(link, txn, statement, has_uncommitted_ddl);
    }
}

/// If `statement` is an `EXECUTE`, resolves the side effects of the prepared statement that it runs.
fn resolve_execute_side_effects(
    link: &mut Link,
    txn: &Transaction,
    statement: &Statement,
    has_uncommitted_ddl: bool,
) {
    if let Class::Counted(Counted::Execute(name)) = statement.class() {
        // The arguments may write too, as in `EXECUTE p(next_number())`. One pair of parentheses encloses them, so a second one
        // may be a function call. Uncommitted DDL is ignored for them (`false`), since it counts for the prepared statement.
        let may_call = txn.checks_local_writes(link) && statement.plan.traits.has_second_parenthesis;
        let arguments_write = may_call || hidden_in(link, txn, statement, false).writes;
        resolve_side_effects(link, txn, name.as_bytes(), has_uncommitted_ddl, arguments_write);
    }
}

/// Resolves the side effects of the prepared statement with this name. It counts as a write if its `arguments_write`.
fn resolve_side_effects(
    link: &mut Link,
    txn: &Transaction,
    name: &[u8],
    has_uncommitted_ddl: bool,
    arguments_write: bool,
) {
    let prepared = link.statements.find(name);
    let mut hidden =
        prepared.map(|statement| hidden_in(link, txn, statement, has_uncommitted_ddl)).unwrap_or_default();
    hidden.writes |= arguments_write;
    link.statements.hides(name, hidden);
}

/// The side effects of a statement that matter to this session. Uncommitted DDL is invisible to the service account,
/// so anything may write then. In a global transaction `writes` is false, because the row counters reveal all writes there.
fn hidden_in(link: &Link, txn: &Transaction, statement: &Statement, has_uncommitted_ddl: bool) -> Hidden {
    // `is_bound`: the session is in a global transaction. `checks_local_writes`: it is outside one, and its writes are checked
    // for global locks. `captures` means either. In any other session, side effects do not matter.
    let Hidden { writes, locks } = link.effects_of(statement).hidden(txn.binding.is_bound());
    Hidden {
        writes: txn.checks_local_writes(link) && (writes || has_uncommitted_ddl),
        locks: locks && txn.captures(link),
    }
}
