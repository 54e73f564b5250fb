//! Hidden side effects: statements that write or lock through a view, policy, operator or function are
//! treated as if they said so. This is looked up before each execution, because a view may have changed since
//! the statement was prepared.

use crate::{
    postgres::{Session, prepared::Prepared, scan::first_word, statements::may_define},
    wire::text::{fields, places},
};
use atone_undo_log::postgres::{Class, Counted, Hidden};
use std::sync::Arc;

impl Session {
    /// Whether a message that looks like a plain read must be intercepted anyway.
    pub fn may_have_side_effects(&self, tag: u8, body: &[u8]) -> bool {
        let field = fields(body).nth(usize::from(tag != b'Q')).unwrap_or_default();
        let text = if tag == b'B' { self.statements.text(field).unwrap_or_default() } else { field };
        self.hidden_in(text, self.targets.defines) != Hidden::default()
            || !text.is_ascii() && self.settings.wide().is_some()
    }

    /// Resolves the side effects of a simple Query's statements.
    pub fn resolve_query_side_effects(&mut self, statements: &[Arc<Prepared>]) {
        let mut defines = self.targets.defines;
        for prepared in statements {
            prepared.hides(self.hidden_in(prepared.text.as_bytes(), defines));
            self.resolve_execute_side_effects(prepared, defines);
            defines |= may_define(prepared.text.as_bytes());
        }
    }

    /// Resolves the side effects of a statement that is being bound.
    pub fn resolve_bound_side_effects(&mut self, name: &[u8]) {
        self.resolve_side_effects(name, self.targets.defines);
        if let Some(prepared) = self.statements.statement(name) {
            self.resolve_execute_side_effects(&prepared, self.targets.defines);
        }
    }

    fn resolve_execute_side_effects(&mut self, prepared: &Prepared, defines: bool) {
        if let Class::Counted(Counted::Execute(name)) = prepared.class() {
            self.resolve_side_effects(name.as_bytes(), defines);
            let text = prepared.text.as_bytes();
            // The arguments use one pair of parentheses. Another pair may be a call.
            let calls = self.checks_local_writes() && places(text, b"(").nth(1).is_some();
            if calls || self.hidden_in(text, false).writes {
                let of_name = self.statements.text(name.as_bytes()).map(|text| self.hidden_in(text, defines));
                self.statements
                    .hides(name.as_bytes(), Hidden { writes: true, ..of_name.unwrap_or_default() });
            }
        }
    }

    fn resolve_side_effects(&mut self, name: &[u8], defines: bool) {
        if let Some(text) = self.statements.text(name) {
            self.statements.hides(name, self.hidden_in(text, defines));
        }
    }

    /// The side effects in `text`. Uncommitted DDL (`defines`) is invisible to the service account, so
    /// anything may write then. In a global transaction the counters cover all writes.
    fn hidden_in(&self, text: &[u8], defines: bool) -> Hidden {
        let Some(backend) = self.resource.backend.postgres() else { return Hidden::default() };
        let inside = self.binding.is_bound();
        let Hidden { writes, locks } = match first_word(text).eq_ignore_ascii_case(b"DO") {
            true => backend.side_effects().within_block(&String::from_utf8_lossy(text), inside),
            false => backend.side_effects().within(text, inside),
        };
        Hidden { writes: self.checks_local_writes() && (writes || defines), locks: locks && self.captures() }
    }

    /// Reloads the side effects after this session's DDL, so that its next statement sees them.
    pub async fn refresh_catalog(&mut self) {
        if std::mem::take(&mut self.targets.has_defined) {
            Box::pin(self.resource.backend.refresh_side_effects()).await;
        }
    }
}
