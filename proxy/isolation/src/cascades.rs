//! Finds the rows that a write will reach through cascading foreign keys, so that it can wait for them too.
//!
//! For example, `DELETE FROM orders WHERE id = 1` also deletes that order's lines. If one of them has an undecided change, the DELETE
//! would lock it in the database and keep its undo from running. This costs a query, so it is done only for the tables in which other
//! transactions have undecided rows.
//!
//! An `Intent` says what a statement does with its rows, and a `Reference` is a foreign key as its parent table sees it. A
//! *holder* is a global transaction with a global lock in a table.

use super::undecided::UndecidedRows;
use atone_protocol::Xid;
use atone_proxy_database::{Entry, Reference};
use atone_sql::table::Intent;
use std::sync::Arc;

/// How many foreign keys are followed in a row. A table may reference itself.
const MAX_DEPTH: usize = 4;
/// The most chains of foreign keys that are followed for one statement.
const MAX_CASCADES: usize = 64;

/// A chain of foreign keys along which a write changes rows of another table.
#[derive(Clone)]
pub struct Cascade {
    /// The table at its end.
    pub child: Arc<Entry>,
    /// What happens to those rows.
    pub intent: Intent,
    /// The foreign keys of the chain. The first one references the written table.
    keys: Vec<Reference>,
}

impl Cascade {
    /// The query for all columns of the rows at its end. `written` is such a query for the rows that the statement itself
    /// matches, and `quote` writes a name as the dialect does. For the header's example it is `SELECT * FROM shop.lines WHERE
    /// (order_id) IN (SELECT id FROM (written) p)`.
    pub fn rows(&self, written: &str, quote: impl Fn(&str) -> String) -> String {
        self.keys.iter().fold(written.to_owned(), |parents, key| {
            let referencing = Vec::from_iter(key.columns.iter().map(|(child, _)| quote(child))).join(", ");
            let referenced = Vec::from_iter(key.columns.iter().map(|(_, parent)| quote(parent))).join(", ");
            let schema = quote(&key.child.0);
            let table = quote(&key.child.1);
            format!("SELECT * FROM {schema}.{table} WHERE ({referencing}) IN (SELECT {referenced} FROM ({parents}) p)")
        })
    }
}

/// A write to one table.
pub struct Cascading<'a> {
    pub table: &'a Arc<Entry>,
    pub intent: Intent,
    /// The columns that an UPDATE assigns.
    pub assigned: &'a [String],
    /// The write's global transaction, if it has one. The write does not wait for that transaction's undecided rows.
    pub xid: Option<Xid>,
}

impl Cascading<'_> {
    /// Whether the write sets off this foreign key's action.
    fn sets_off(&self, key: &Reference) -> bool {
        let is_assigned = |column: &str| self.assigned.iter().any(|name| name.eq_ignore_ascii_case(column));
        match self.intent {
            Intent::Delete => key.on_delete,
            Intent::Update => key.on_update && key.columns.iter().any(|(_, parent)| is_assigned(parent)),
            Intent::Insert | Intent::Share => false,
        }
    }

    /// Whether the write may change rows of other tables.
    pub fn has_cascades(&self) -> bool {
        self.table.cascades.iter().any(|key| self.sets_off(key))
    }

    /// The write's cascades that end in a table with undecided rows of other transactions. `child_of` looks a referencing table up.
    pub async fn contended<F: Future<Output = Option<Arc<Entry>>>>(
        &self,
        undecided: &UndecidedRows,
        child_of: impl Fn(Reference) -> F,
    ) -> Vec<Cascade> {
        // Search breadth first. The first entry is the write itself, with no keys, and is dropped at the end.
        let mut all = vec![Cascade { child: self.table.clone(), intent: self.intent, keys: Vec::new() }];
        let mut next = 0;
        while next < all.len() && all.len() < MAX_CASCADES {
            let parent = all[next].clone();
            next += 1;
            if parent.keys.len() == MAX_DEPTH {
                continue;
            }
            // A cascade that updates rows assigns their referencing columns.
            let assigned = match parent.keys.last() {
                Some(key) => key.columns.iter().map(|(child, _)| child.clone()).collect(),
                None => self.assigned.to_vec(),
            };
            let write =
                Cascading { table: &parent.child, intent: parent.intent, assigned: &assigned, xid: self.xid };
            for key in parent.child.cascades.iter().filter(|key| write.sets_off(key)) {
                // If the lookup fails, the check at the commit finds those rows.
                let Some(child) = child_of(key.clone()).await else { continue };

                // Only ON DELETE CASCADE deletes the child. Every other action updates the child's foreign key.
                let intent = if parent.intent == Intent::Delete && !key.sets_null {
                    Intent::Delete
                } else {
                    Intent::Update
                };
                let keys = parent.keys.iter().chain([key]).cloned().collect();
                all.push(Cascade { child, intent, keys });
            }
        }
        all.retain(|cascade| {
            !cascade.keys.is_empty() && undecided.has_holders(&cascade.child.name, self.xid)
        });
        all
    }
}
