//! Hidden side effects: statements that write or lock through a view, policy, operator or function are
//! treated as if they said so. This is looked up before each execution, because a view may have changed since
//! the statement was prepared.

use super::targets::Targets;
use crate::{
    postgres::{Connection, Transaction, prepared::Prepared, scan::first_word, statements::may_define},
    resource::Resource,
    wire::text::{fields, places},
};
use atone_undo_log::postgres::{Class, Counted, Hidden};
use std::sync::Arc;

/// Whether a message that looks like a plain read must be intercepted anyway.
pub fn may_have_side_effects(conn: &Connection, txn: &Transaction, tag: u8, body: &[u8]) -> bool {
    let field = fields(body).nth(usize::from(tag != b'Q')).unwrap_or_default();
    let text = if tag == b'B' { conn.statements.text(field).unwrap_or_default() } else { field };
    hidden_in(conn, txn, text, txn.targets.defines) != Hidden::default()
        || !text.is_ascii() && conn.settings.wide().is_some()
}

/// Resolves the side effects of a simple Query's statements.
pub fn resolve_query_side_effects(conn: &mut Connection, txn: &Transaction, statements: &[Arc<Prepared>]) {
    let mut defines = txn.targets.defines;
    for prepared in statements {
        prepared.hides(hidden_in(conn, txn, prepared.text.as_bytes(), defines));
        resolve_execute_side_effects(conn, txn, prepared, defines);
        defines |= may_define(prepared.text.as_bytes());
    }
}

/// Resolves the side effects of a statement that is being bound.
pub fn resolve_bound_side_effects(conn: &mut Connection, txn: &Transaction, name: &[u8]) {
    resolve_side_effects(conn, txn, name, txn.targets.defines);
    if let Some(prepared) = conn.statements.statement(name) {
        resolve_execute_side_effects(conn, txn, &prepared, txn.targets.defines);
    }
}

fn resolve_execute_side_effects(
    conn: &mut Connection,
    txn: &Transaction,
    prepared: &Prepared,
    defines: bool,
) {
    if let Class::Counted(Counted::Execute(name)) = prepared.class() {
        resolve_side_effects(conn, txn, name.as_bytes(), defines);
        let text = prepared.text.as_bytes();
        // The arguments use one pair of parentheses. Another pair may be a call.
        let calls = txn.checks_local_writes(&conn.settings) && places(text, b"(").nth(1).is_some();
        if calls || hidden_in(conn, txn, text, false).writes {
            let of_name =
                conn.statements.text(name.as_bytes()).map(|text| hidden_in(conn, txn, text, defines));
            conn.statements.hides(name.as_bytes(), Hidden { writes: true, ..of_name.unwrap_or_default() });
        }
    }
}

fn resolve_side_effects(conn: &mut Connection, txn: &Transaction, name: &[u8], defines: bool) {
    if let Some(text) = conn.statements.text(name) {
        conn.statements.hides(name, hidden_in(conn, txn, text, defines));
    }
}

/// The side effects in `text`. Uncommitted DDL (`defines`) is invisible to the service account, so
/// anything may write then. In a global transaction the counters cover all writes.
fn hidden_in(conn: &Connection, txn: &Transaction, text: &[u8], defines: bool) -> Hidden {
    let Some(backend) = conn.resource.backend.postgres() else { return Hidden::default() };
    let inside = txn.binding.is_bound();
    let Hidden { writes, locks } = match first_word(text).eq_ignore_ascii_case(b"DO") {
        true => backend.side_effects().within_block(&String::from_utf8_lossy(text), inside),
        false => backend.side_effects().within(text, inside),
    };
    Hidden {
        writes: txn.checks_local_writes(&conn.settings) && (writes || defines),
        locks: locks && txn.captures(&conn.settings),
    }
}

/// Reloads the side effects after this session's DDL, so that its next statement sees them.
pub async fn refresh_catalog(resource: &Resource, targets: &mut Targets) {
    if std::mem::take(&mut targets.has_defined) {
        Box::pin(resource.backend.refresh_side_effects()).await;
    }
}
