//! Capture by comparison: the rows that a statement may change, and how they differ after it. The undo follows from that
//! difference.
//!
//! Such a row is *watched*: it is locked and read before the statement, and read again afterwards. A row of a table without a
//! primary key cannot be read again by key. There a *scope* is compared: a part of the table that holds the watched rows whatever
//! the statement does to them.
//!
//! For example, `UPDATE log SET state = 2 WHERE job = 7` on a table without a key may get the scope `job = 7`, with any `state`.
//! The scope is read before and after. Such a table may have several equal rows, or *copies*, and the whole row serves as their
//! key. The copies that the scope has lost are `gone`, and those that it has gained are `new`.
//!
//! A `Captured` is a row image with its lock keys. A `RowEffect` says what may happen to a row: whether it is deleted, and which
//! columns change.

use crate::{plan::RowEffect, transaction::Branch};
use atone_proxy_branch::Change;
use atone_proxy_database::Entry;
use atone_sql::table::{Captured, Datum, Table};
use atone_undo_log::images::mysql::Scope;
use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

/// The watched rows of one table.
pub(crate) struct Watched {
    pub entry: Arc<Entry>,
    /// The rows' before images, in the order in which they were found.
    pub before: Vec<Captured>,
    /// The keys of the rows in `before`.
    keys: HashSet<Datum>,
    /// Everything that may happen to any of them.
    pub effect: RowEffect,
    /// The columns to which the statement may give any value, in lower case. A scope cannot restrict them. A column that can only
    /// become NULL, as by `ON DELETE SET NULL`, is not among them.
    unrestricted_columns: BTreeSet<String>,
    /// The keys of the rows that a cascade reaches.
    pub cascaded: HashSet<Datum>,
    /// Set only for a table without a key.
    pub scope: Option<WatchedScope>,
    /// The rows after the statement. Those with keys that are not watched are new.
    pub after: Vec<Captured>,
}

/// What a statement did to one table. Without a key, a changed row is one that is gone and one that is new.
pub(crate) struct Difference {
    pub entry: Arc<Entry>,
    /// The before images of the rows that no longer exist.
    pub gone: Vec<Captured>,
    /// The before images of the rows that exist with other values.
    pub changed: Vec<Captured>,
    /// The watched rows that are unchanged.
    pub kept: Vec<Captured>,
    /// The after images of the rows that did not exist before.
    pub new: Vec<Captured>,
}

/// All rows that a statement may change.
#[derive(Default)]
pub(crate) struct Watch {
    /// Parents come before their children. The first table is the statement's own, or the first target of a join.
    pub tables: Vec<Watched>,
}

/// The part of a table without a key that holds the watched rows, before and after the statement.
pub(crate) struct WatchedScope {
    pub query: String,
    /// The query's result before the statement.
    pub before: Vec<Captured>,
}

/// The values that the changing columns of some rows may get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewValues {
    Any,
    /// As by `ON DELETE SET NULL`.
    OnlyNull,
}

/// Whether the watched rows that a statement has left unchanged need global locks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeptRows {
    /// They get shared locks, because the statement would have had another effect without them. An example is the row that makes
    /// INSERT IGNORE skip.
    ReliedOn,
    Irrelevant,
}

impl Watch {
    /// The index of a table, which is added if it is new. It must be a table whose rows can be captured.
    pub(crate) fn table(&mut self, entry: &Arc<Entry>) -> usize {
        if let Some(index) = self.tables.iter().position(|watched| watched.entry.name == entry.name) {
            return index;
        }
        self.tables.push(Watched {
            entry: entry.clone(),
            before: Vec::new(),
            keys: HashSet::new(),
            effect: RowEffect::default(),
            unrestricted_columns: BTreeSet::new(),
            cascaded: HashSet::new(),
            scope: None,
            after: Vec::new(),
        });
        self.tables.len() - 1
    }

    /// The number of watched rows, and their size.
    pub(crate) fn size(&self) -> (usize, usize) {
        let rows = || self.tables.iter().flat_map(|watched| &watched.before);
        (rows().count(), rows().map(|row| row.row.size()).sum())
    }
}

impl Watched {
    /// Whether a row with this key is watched.
    pub(crate) fn has(&self, row: &Captured) -> bool {
        self.keys.contains(&row.key.bytes)
    }

    /// The number of rows after the statement that are not watched, and so are new.
    pub(crate) fn count_new(&self) -> usize {
        self.after.iter().filter(|row| !self.has(row)).count()
    }

    /// The watched rows that were not found at their keys after the statement.
    pub(crate) fn gone(&self) -> impl Iterator<Item = &Captured> {
        let now: HashSet<&[u8]> = self.after.iter().map(|row| &*row.key.bytes).collect();
        self.before.iter().filter(move |row| !now.contains(&*row.key.bytes))
    }

    /// Takes the after images of the watched rows among these, which were read after the statement.
    pub(crate) fn found_again<'r>(&mut self, rows: impl Iterator<Item = &'r Captured>) {
        let mut seen = HashSet::with_capacity(self.keys.len());
        let watched = rows.filter(|row| self.keys.contains(&row.key.bytes) && seen.insert(&row.key.bytes));
        self.after = watched.cloned().collect();
    }

    /// Watches these rows too, and notes what may happen to them.
    pub(crate) fn add(&mut self, rows: &[Captured], effect: &RowEffect, new_values: NewValues) {
        self.before.extend(rows.iter().filter(|row| self.keys.insert(row.key.bytes.clone())).cloned());
        self.effect.deletes |= effect.deletes;
        self.effect.columns.extend(effect.columns.iter().cloned());
        if new_values == NewValues::Any {
            self.unrestricted_columns.extend(effect.columns.iter().cloned());
        }
    }

    /// Keeps only the first `count` watched rows. The later ones have turned out to be unrelated to the statement.
    pub(crate) fn forget_since(&mut self, count: usize) {
        let unrelated: HashSet<Datum> = self.before.drain(count..).map(|row| row.key.bytes).collect();
        self.keys.retain(|key| !unrelated.contains(key));
        self.after.retain(|row| !unrelated.contains(&row.key.bytes));
    }

    /// Without a key: a scope that holds the watched rows whatever happens to them. None if a value is damaged.
    pub(crate) fn scope_of_rows(&self, table: &Table) -> Option<Scope> {
        let updates = !self.effect.columns.is_empty();
        let may_get_any_value = |at: usize| {
            let column = &table.columns[at];
            // Any temporal column may have ON UPDATE CURRENT_TIMESTAMP.
            let may_be_set_by_server = updates && column.kind.is_temporal();
            may_be_set_by_server || self.unrestricted_columns.contains(&column.name.to_lowercase())
        };
        let mut scope = Scope::around(table, self.before.iter().map(|row| &row.row), may_get_any_value)?;

        // A changing column that cannot get any value keeps its old one, or becomes NULL by a cascade.
        (0..table.columns.len())
            .filter(|at| self.effect.changes(table, *at))
            .for_each(|at| scope.allow_null(at));
        Some(scope)
    }

    /// Compares the rows before and after the statement. `inserts` says that the statement inserts into this table. None if the
    /// result cannot be all that the statement did, or includes another session's changes.
    pub(crate) fn difference(self, inserts: bool) -> Option<Difference> {
        let Self { entry, before, keys, effect, scope, after, .. } = self;
        let mut found =
            Difference { entry, gone: Vec::new(), changed: Vec::new(), kept: Vec::new(), new: Vec::new() };
        let updates = !effect.columns.is_empty();
        if let Some(scope) = scope {
            // `surplus(a, b)` gives the copies that `a` has more of than `b`.
            found.gone = Captured::surplus(&scope.before, &after);
            found.new = Captured::surplus(&after, &scope.before);
            let gone_from_scope = found.gone.len();
            found.gone.retain(|row| keys.contains(&row.key.bytes));

            // The scope also shows other sessions' changes. A gone row that was not watched is another session's. If that session
            // has updated it, its new version cannot be told from those of our own UPDATE.
            if updates && found.gone.len() != gone_from_scope {
                return None;
            }

            // A statement that only deletes adds no rows, so any new ones are another session's.
            if !updates && !inserts {
                found.new.clear();
            }
        } else {
            let now: HashMap<&[u8], &Captured> = after.iter().map(|row| (&*row.key.bytes, row)).collect();
            for row in before {
                match now.get(&*row.key.bytes) {
                    None => found.gone.push(row),
                    Some(now) if now.row != row.row => found.changed.push(row),
                    Some(_) => found.kept.push(row),
                }
            }
            found.new = after.into_iter().filter(|row| !keys.contains(&row.key.bytes)).collect();
        }

        // A row that is gone without a DELETE, or new without an INSERT, must have moved to another key or have come from one. So
        // without a DELETE each gone row needs a new one, and without an INSERT each new row needs a gone one.
        let gone = found.gone.len();
        let new = found.new.len();
        let gone_rows_are_explained = effect.deletes || gone <= new;
        let new_rows_are_explained = inserts || new <= gone;
        (gone_rows_are_explained && new_rows_are_explained).then_some(found)
    }
}

impl Difference {
    /// The number of changes that it adds to a branch.
    pub(crate) fn len(&self) -> usize {
        self.gone.len() + self.changed.len() + self.new.len()
    }

    /// Turns each changed row into one that is gone and one that is new. `after` includes their after images. This is for a
    /// REPLACE on a table whose trigger advances a column, such as a version number. An undo by UPDATE would advance the
    /// replacing row's value and lose the old one, so the undo must delete and insert instead.
    pub(crate) fn split_changed(&mut self, after: Vec<Captured>) {
        let keys: HashSet<&Datum> = self.changed.iter().map(|row| &row.key.bytes).collect();
        self.new.extend(after.into_iter().filter(|row| keys.contains(&row.key.bytes)));
        self.gone.append(&mut self.changed);
    }

    /// Adds the changes to a branch.
    pub(crate) fn add_to(self, branch: &mut Branch, kept_rows: KeptRows) {
        let Self { entry, mut gone, changed, kept, new } = self;
        let table = branch.table(&entry);
        // It is not recorded which columns differ, so any of them may belong to a foreign key. The flag makes phase one read the
        // after images before it builds the lock keys.
        branch.may_change_references |= !changed.is_empty();

        // In a table that references itself, children were found after their parents, and must be inserted again after them. The
        // undo takes the changes from last to first, so the deleted rows are added in reverse.
        gone.reverse();

        // The last argument says whether the rows were deleted.
        branch.captured(table, changed, false);
        branch.captured(table, gone, true);
        if !new.is_empty() {
            // `Resolved` holds inserted rows with their images.
            branch.bytes += new.iter().map(|row| row.row.size()).sum::<usize>();
            branch.changes.push(Change::Resolved(table, new));
        }
        if kept_rows == KeptRows::ReliedOn {
            let locked = |row: Captured| Change::Locked { table, key: row.key, shared: true };
            branch.changes.extend(kept.into_iter().map(locked));
        }
    }
}
