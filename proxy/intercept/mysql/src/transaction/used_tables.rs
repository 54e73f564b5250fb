//! The tables on which a local transaction may hold metadata locks.
//!
//! The proxy makes statements wait behind pending DDL on their tables. But if that DDL waits for this transaction's metadata
//! lock, such a wait would be a deadlock, so the transaction must go ahead.
//!
//! The server does not report these tables. They are known only while the transaction has run nothing but captured writes of
//! single tables.

use crate::plan::Plan;
use atone_protocol::FENCE;
use atone_proxy_database::Entry;
use atone_proxy_io::wire::mysql::scan::starts_with;
use std::sync::Arc;

/// The tables of the statements before the running one.
#[derive(Default)]
pub(crate) struct UsedTables {
    written: Vec<Arc<Entry>>,
    /// An earlier statement may have used any table.
    any: bool,
    /// The running statement uses no table but those in `written`.
    is_current_known: bool,
}

impl UsedTables {
    /// Records that a statement begins. If the one before it has not called `uses_only`, it may have used any table. Outside a
    /// transaction the record starts anew. A lone BEGIN or SAVEPOINT is known to use none.
    pub(crate) fn statement_begins(&mut self, plan: &Plan, in_transaction: bool) {
        self.any = in_transaction && (self.any || !self.is_current_known);
        if !in_transaction {
            self.written.clear();
        }
        let text = plan.session_text();
        self.is_current_known = starts_with(text, &["BEGIN", "START", "SAVEPOINT"]) && !text.contains(&b';');
    }

    /// The running statement uses only this table, or none. A table with cascades may lead to others, so it does not count as
    /// known.
    pub(crate) fn uses_only(&mut self, table: Option<&Arc<Entry>>) {
        self.is_current_known = table.is_none_or(|entry| entry.cascades.is_empty());
        let new = table.filter(|entry| self.written.iter().all(|known| known.name != entry.name));
        self.written.extend(new.cloned());
    }

    /// A command runs that is not inspected.
    pub(crate) fn uses_any(&mut self) {
        self.any = true;
    }

    /// Whether the transaction certainly has a metadata lock on this table.
    pub(crate) fn has_written(&self, table: &str) -> bool {
        self.written.iter().any(|entry| entry.name == table)
    }

    /// Whether the transaction may have a metadata lock on this table. A write also locks its table's neighbours by foreign keys.
    ///
    /// `FENCE` stands for the whole database, and so matches any table.
    pub(crate) fn may_include(&self, table: &str) -> bool {
        let reaches = |entry: &Arc<Entry>| {
            table == FENCE
                || entry.name == table
                || entry.parents.iter().any(|parent| parent == table)
                || entry.children().any(|child| child == table)
        };
        self.any || self.written.iter().any(reaches)
    }
}
