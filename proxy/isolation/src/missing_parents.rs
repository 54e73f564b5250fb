//! Finds the global locks that a foreign-key error may depend on.
//!
//! If an undecided transaction has deleted the parent, that may be undone, and the write should then succeed. A write that gives the
//! parent's key as a constant has reserved it, and has waited already. For any other, the error is checked like a result (`writer_wait`).
//!
//! The *view* is the proxy's copy of the global locks, and a *mark* is a time on its clock. A branch that inserts or deletes a
//! referenced value holds an *existence lock* on it. The server's error gives no lock key, so the words of its message are
//! compared with the text of each such lock. For example, `Key (id)=(7) is not present` may concern a lock that shows `7`, but
//! not one that shows `8`.

use crate::restricted::NoConstants;
use crate::{
    duplicates::{MAX_SHOWN, is_shown_alike, words_of},
    examine::{Depth, Part, PartKeys, Question, examine},
    undecided::UndecidedRows,
    writer_wait::{Finding, Purpose},
};
use atone_protocol::{EXISTENCE, LockKey, Xid};
use atone_proxy_coordinator_client::view::{Changes, KeyTest, Moment, Window};
use atone_proxy_database::Entry;
use std::collections::BTreeSet;

/// What is known of the parent that a write has not found.
pub struct MissingParent<'a> {
    child: &'a Entry,
    /// The words of the server's text with the key's value, if a lock key would show the value with the same words.
    words: Option<BTreeSet<String>>,
}

impl<'a> MissingParent<'a> {
    /// `value` is the text in which the server shows the missing key, if it does.
    pub fn new(child: &'a Entry, value: Option<&str>) -> Self {
        // The words are compared only if each foreign key has columns that a lock key shows as the server does. A *derived* key,
        // on expressions or generated columns, rules that out.
        let is_alike = child.table.as_ref().is_ok_and(|table| {
            let mut parts = table.parents.iter().flat_map(|parent| &parent.key.parts);
            table.derived.is_empty() && parts.all(|part| is_shown_alike(&table.columns[part.column].kind))
        });
        Self { child, words: value.filter(|_| is_alike).and_then(words_of) }
    }

    /// Asks the view for the branches that may have removed the parent. `since` is a mark from before the write ran.
    pub async fn find(&self, undecided: &UndecidedRows, xid: Option<Xid>, since: Moment) -> Finding {
        let parents = self.child.parents.iter();
        let parts = Vec::from_iter(
            parents.map(|table| Part { keys: PartKeys::Matching(self), ..Part::whole(table) }),
        );

        // Only branches that have deleted or overwritten a row matter (`Hiding`). They are judged by their lock keys, without
        // reading images (`Keys`).
        let question = Question {
            xid,
            window: Window::since(since),
            changes: Changes::Hiding,
            depth: Depth::Keys,
            parts: &parts,
        };
        let met = Box::pin(examine(undecided, &NoConstants, &question, &mut BTreeSet::new())).await;
        Finding::new(met, Purpose::Keys(since, Changes::Hiding), &parts)
    }
}

impl KeyTest for MissingParent<'_> {
    /// Whether this key of a parent table may be the missing value. It must be an existence lock. If the words cannot be
    /// compared, every such lock counts. So does a lock whose value is longer than `MAX_SHOWN`, because the server's message may
    /// have cut that off.
    fn may_be(&self, key: &LockKey) -> bool {
        let shown = Some(key.shown()).filter(|shown| shown.len() <= MAX_SHOWN).and_then(words_of);
        key.index().starts_with(EXISTENCE)
            && self.words.as_ref().zip(shown).is_none_or(|(words, shown)| shown.is_subset(words))
    }
}
