//! Local writes that name one row by its key. The key comes from the statement, so nothing is read first.
//!
//! If an UPDATE touches no unique column and no foreign key, only the row's key must be free. A holder of one
//! of its other values also holds the row, unless the value came from a write that was itself checked.

use super::write_set::{WriteEntry, described};
use crate::{
    isolation::locks::{Locks, lock_key},
    mysql::capture::plan::Plan,
};
use atone_undo_log::mysql::{analyze::Verb, capture};

/// What the statement writes if its row exists. `None`: the row must be read first.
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

/// Whether an UPDATE leaves all key, unique, referenced and foreign-key columns alone.
pub fn keeps_links(plan: &Plan) -> bool {
    let assigned = &plan.write.assigned;
    plan.key_change.is_none()
        && described(&plan.entry)
            .is_some_and(|table| !table.assigns_unique(assigned) && !table.assigns_references(assigned))
}
