//! Hidden side effects: statements that write or lock through a view, policy, operator or function are
//! treated as if they said so. This is looked up before each execution, because a view may have changed since
//! the statement was prepared.

use crate::postgres::{
    catalog::backend_of,
    link::Link,
    statement::{Statement, may_define, starts_with},
    transaction::Transaction,
};
use crate::wire::text::places;
use atone_undo_log::postgres::{Class, Counted, Hidden};
use std::sync::Arc;

/// Whether a message that looks like a plain read must be intercepted anyway.
pub fn may_have_side_effects(link: &Link, txn: &Transaction, tag: u8, body: &[u8]) -> bool {
    let text = link.statements.text_of(tag, body);
    hidden_in(link, txn, text, txn.targets.has_ddl()) != Hidden::default()
        || !text.is_ascii() && link.settings.wide().is_some()
}

/// Resolves the side effects of a simple Query's statements.
pub fn resolve_query_side_effects(link: &mut Link, txn: &Transaction, statements: &[Arc<Statement>]) {
    let mut defines = txn.targets.has_ddl();
    for statement in statements {
        statement.hides(hidden_in(link, txn, statement.text.as_bytes(), defines));
        resolve_execute_side_effects(link, txn, statement, defines);
        defines |= may_define(statement.text.as_bytes());
    }
}

/// Resolves the side effects of a statement that is being bound.
pub fn resolve_bound_side_effects(link: &mut Link, txn: &Transaction, name: &[u8]) {
    resolve_side_effects(link, txn, name, txn.targets.has_ddl());
    if let Some(statement) = link.statements.get(name) {
        resolve_execute_side_effects(link, txn, &statement, txn.targets.has_ddl());
    }
}

fn resolve_execute_side_effects(link: &mut Link, txn: &Transaction, statement: &Statement, defines: bool) {
    if let Class::Counted(Counted::Execute(name)) = statement.class() {
        resolve_side_effects(link, txn, name.as_bytes(), defines);
        let text = statement.text.as_bytes();
        // The arguments use one pair of parentheses. Another pair may be a call.
        let calls = txn.checks_local_writes(link) && places(text, b"(").nth(1).is_some();
        if calls || hidden_in(link, txn, text, false).writes {
            let of_name =
                link.statements.text(name.as_bytes()).map(|text| hidden_in(link, txn, text, defines));
            link.statements.hides(name.as_bytes(), Hidden { writes: true, ..of_name.unwrap_or_default() });
        }
    }
}

fn resolve_side_effects(link: &mut Link, txn: &Transaction, name: &[u8], defines: bool) {
    if let Some(text) = link.statements.text(name) {
        link.statements.hides(name, hidden_in(link, txn, text, defines));
    }
}

/// The side effects in `text`. Uncommitted DDL (`defines`) is invisible to the service account, so
/// anything may write then. In a global transaction the counters cover all writes.
fn hidden_in(link: &Link, txn: &Transaction, text: &[u8], defines: bool) -> Hidden {
    let (backend, inside) = (backend_of(&link.resource), txn.binding.is_bound());
    let Hidden { writes, locks } = match starts_with(text, "DO") {
        true => backend.side_effects().within_block(&String::from_utf8_lossy(text), inside),
        false => backend.side_effects().within(text, inside),
    };
    Hidden {
        writes: txn.checks_local_writes(link) && (writes || defines),
        locks: locks && txn.captures(link),
    }
}
