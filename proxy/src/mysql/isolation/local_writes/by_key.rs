//! Writes outside global transactions that name their one row by its key: what they wrote is known from their text and
//! parameters, so that nothing is read before them.
//!
//! Of an UPDATE that touches neither unique columns nor foreign keys the row's own key is all that must be free. Who holds
//! another value of the row's holds the row too, or the value came to it by a write that was asked about.

use super::write_set::{WriteEntry, described};
use crate::{
    isolation::locks::{Locks, lock_key},
    mysql::capture::plan::Plan,
};
use atone_undo_log::mysql::{analyze::Verb, capture};

/// What was written if the statement met its row. None: it must be read before.
pub fn known(plan: &Plan) -> Option<WriteEntry> {
    let (named, table) = (plan.named.as_ref()?, described(&plan.entry)?);
    let mut keys = capture::key_of_numbers(table, named).map(|key| vec![key]);
    match plan.write.verb {
        Verb::Update if keeps_links(plan) => {}
        Verb::Delete => keys.as_mut()?.extend(capture::referenced_by_numbers(table, named)?),
        Verb::Update | Verb::Insert => return None,
    }
    let exclusive = keys?.iter().map(|key| lock_key(&plan.entry.name, key)).collect();
    Some(WriteEntry::Keys(Locks { exclusive, ..Locks::default() }))
}

/// Does an UPDATE leave all that a row is found by, or referred to by, or refers to?
pub fn keeps_links(plan: &Plan) -> bool {
    let assigned = &plan.write.assigned;
    plan.key_change.is_none()
        && described(&plan.entry)
            .is_some_and(|table| !table.assigns_unique(assigned) && !table.assigns_references(assigned))
}
