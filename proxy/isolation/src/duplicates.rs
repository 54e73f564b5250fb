//! Finds the global locks that a duplicate-key error may depend on.
//!
//! If the existing row belongs to an undecided transaction, that may be undone, and the write should then succeed. So the error
//! is held back until such a transaction is decided, like any other result (`writer_wait`). The server names the index and shows
//! the value, but gives no lock key. Three things narrow the search: the index's name, the keys that the statement has reserved,
//! and the words of the value.
//!
//! The *view* is the proxy's copy of the global locks, and a *mark* is a time on its clock. A statement *reserves* the keys that
//! it expects to lock before it runs (`reservations`). A lock key *shows* its value as text for operators, and the words of that
//! text are compared with those of the server's message.
//!
//! For example, MySQL reports `Duplicate entry 'ann-7' for key 'email'`. The lock keys of the index `email` that show the words
//! `ann` and `7` may then be the duplicate.

use super::{
    examine::{Depth, Met, Part, PartKeys, Question, examine},
    key_set::KeySet,
    locks::Locks,
    undecided::UndecidedRows,
    writer_wait::{Finding, Purpose},
};
use crate::restricted::NoConstants;
use atone_protocol::{
    EXISTENCE, LockKey, Xid,
    planted::{Bug, planted},
};
use atone_proxy_coordinator_client::view::{Changes, KeyTest, Moment, Window};
use atone_proxy_database::Entry;
use atone_sql::table::{ColumnKind, Derived, Key, Storage, Table};
use std::{collections::BTreeSet, sync::Arc};

/// MySQL and MariaDB cut off a value of more than this many bytes in their message, so its words cannot be compared.
pub(crate) const MAX_SHOWN: usize = 60;
/// PostgreSQL's types whose values a lock key shows as the server does.
const SHOWN_ALIKE: [&str; 7] = ["int2", "int4", "int8", "text", "varchar", "bpchar", "uuid"];

/// What is known of the key value that a write has found to exist already.
#[derive(Debug, Clone)]
pub struct Duplicate {
    entry: Arc<Entry>,
    /// `None` if the message names no index of the table, as for a partition's own index.
    index: Option<String>,
    /// The keys of that index that the statement has reserved.
    reserved: KeySet,
    /// The words of the value and of the text around it, if a lock key would show the value with the same words.
    words: Option<BTreeSet<String>>,
}

/// The runs of letters and digits in a text, in lower case. `None` unless the text is printable ASCII without a backslash,
/// because a collation might call any other text equal to one with other words.
pub(crate) fn words_of(text: &str) -> Option<BTreeSet<String>> {
    if !text.bytes().all(|byte| (b' '..0x7f).contains(&byte) && byte != b'\\') {
        return None;
    }
    let words = text.split(|char: char| !char.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    Some(words.map(str::to_ascii_lowercase).collect())
}

/// Whether a lock key shows values of this kind as the server's error message does.
pub(crate) fn is_shown_alike(kind: &ColumnKind) -> bool {
    *kind == ColumnKind::Number || kind.is_mysql_text() || kind.is_postgres_type(&SHOWN_ALIKE)
}

/// A unique index of a table.
#[derive(Clone, Copy)]
struct UniqueIndex<'t> {
    name: &'t str,
    /// A lock key shows the index's values as the server does.
    is_shown_alike: bool,
}

fn unique_indexes<'t>(entry: &Entry, table: &'t Table) -> Vec<UniqueIndex<'t>> {
    // The shown values may differ for an index on a column's prefix, and for a column that converts what it stores, as by padding or
    // rounding. Such a column's storage is not `Plain`.
    let on_columns = |key: &'t Key| {
        let is_alike = key.parts.iter().all(|part| {
            part.prefix.is_none()
                && table.storage(part.column) == Storage::Plain
                && is_shown_alike(&table.columns[part.column].kind)
        });
        UniqueIndex { name: &key.name, is_shown_alike: is_alike }
    };

    // A *derived* index is on expressions or generated columns. It is *exact* if the proxy computes its values as the
    // server does.
    let derived = |index: &'t Derived| {
        let is_exact = entry.is_exact_index(&index.name);
        let is_alike = index
            .parts
            .iter()
            .all(|part| part.prefix.is_none() && part.kind.as_ref().is_none_or(is_shown_alike));
        UniqueIndex { name: &index.name, is_shown_alike: is_exact && is_alike }
    };
    std::iter::once(&table.key)
        .chain(&table.uniques)
        .map(on_columns)
        .chain(table.derived.iter().map(derived))
        .collect()
}

impl Duplicate {
    /// Describes the duplicate-key error of a write to the table `entry`. Returns `None` if the table never has global locks.
    ///
    /// `names_index` tells whether the server's error names the index that it is given. `value` is the text in which the error
    /// shows the value, if it does. `reserved` has all keys that the statement has reserved.
    pub fn new(
        entry: &Arc<Entry>,
        names_index: impl Fn(&str) -> bool,
        value: Option<&str>,
        reserved: &Locks,
    ) -> Option<Self> {
        let table = entry.table.as_ref().ok()?;
        let index = unique_indexes(entry, table).into_iter().find(|index| names_index(index.name));
        let is_in_index = |key: &&LockKey| {
            key.table() == entry.name && index.is_some_and(|index| key.index() == index.name)
        };

        // A trigger may have stored other values than the statement gives.
        let reserved = if entry.has_triggers() {
            KeySet::default()
        } else {
            reserved.exclusive.iter().filter(is_in_index).cloned().collect()
        };
        let are_words_comparable = index.is_some_and(|index| index.is_shown_alike);
        Some(Self {
            entry: entry.clone(),
            index: index.map(|index| index.name.to_owned()),
            reserved,
            words: if are_words_comparable { value.and_then(words_of) } else { None },
        })
    }

    /// Whether the server's error names one of the table's indexes.
    pub fn is_in_known_index(&self) -> bool {
        self.index.is_some()
    }

    /// Asks the view for the branches that may have stored the value. `xid` is the writer's own transaction, and `since` is a
    /// mark from before the write ran.
    ///
    /// A branch that has only changed columns outside the index does not count. The row had its value before that branch, so the
    /// error stands whatever becomes of it.
    pub async fn find(&self, undecided: &UndecidedRows, xid: Option<Xid>, since: Moment) -> Finding {
        // The index's columns. `None` if the index is not known, or is a derived one.
        let columns = self.entry.table.iter().find_map(|table| {
            let key = table.unique_keys().find(|key| Some(&key.name) == self.index.as_ref())?;
            Some(Vec::from_iter(key.parts.iter().map(|part| table.columns[part.column].name.clone())))
        });

        // Ask about one part of the table: the keys that `may_be` accepts, and the index's columns.
        let parts = [Part {
            keys: PartKeys::Matching(self),
            columns: columns.as_deref(),
            ..Part::whole(&self.entry.name)
        }];

        // The images show whether a branch has changed the index's columns. They are not used if those columns are not known, or
        // if the table has partitions, whose rows have the partition's name in an undo record. The lock keys alone then decide.
        let depth =
            if columns.is_some() && !self.entry.may_share_rows() { Depth::Images } else { Depth::Keys };

        // `Storable` stands for all changes except counter updates. The question has no condition, so it needs no constants. The
        // empty set says that no branch is known to be harmless.
        let question =
            Question { xid, window: Window::since(since), changes: Changes::Storable, depth, parts: &parts };
        let met = Box::pin(examine(undecided, &NoConstants, &question, &mut BTreeSet::new())).await;

        // `planted` is true only in a test build with a deliberate bug.
        let met = if planted(Bug::IgnoreHiddenRows) { Met::Nobody } else { met };
        Finding::new(met, Purpose::Keys(since, Changes::Storable), &parts)
    }
}

impl KeyTest for Duplicate {
    /// Whether this key of the table may be the duplicate.
    fn may_be(&self, key: &LockKey) -> bool {
        let is_in_index = match &self.index {
            Some(index) => key.index() == index,
            // Any unique index may be meant. An existence lock protects a referenced value, and belongs to none.
            None => !key.index().starts_with(EXISTENCE),
        };
        if !is_in_index {
            return false;
        }
        // The statement has expected to store this very key.
        if self.reserved.contains(key) {
            return true;
        }
        let shown = if key.shown().len() <= MAX_SHOWN { words_of(key.shown()) } else { None };
        match (&self.words, shown) {
            // The message has further words around the value.
            (Some(words), Some(shown)) => shown.is_subset(words),
            // The words cannot be compared. If the statement has reserved keys of this index, the duplicate is one of those, and
            // this key is not among them. Otherwise any key may be the duplicate.
            (None, _) | (_, None) => self.reserved.is_empty(),
        }
    }
}
