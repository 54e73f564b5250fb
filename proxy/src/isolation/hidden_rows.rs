//! Finds the rows that undecided branches *hide* from a statement: their before image meets its condition, and a branch has
//! changed or deleted them. One database would still show those rows, and make the statement wait for them.

use super::{
    locks::lock_key,
    matching::{Evaluator, Match, Restricted},
    undecided::{Images, UndecidedRows},
};
use crate::backend::Entry;
use atone_protocol::{
    BranchId, LockKey, UndoMark, Xid,
    planted::{Bug, planted},
    undecided::{Scope, TableColumns, Undecided, UndecidedBranch},
};
use atone_undo_log::{
    condition::{Conditions, Restriction},
    table::{Canonical, Table},
};
use std::{collections::BTreeSet, sync::Arc};

/// The hidden rows that a statement must wait for.
#[derive(Default)]
pub struct Hidden {
    pub keys: BTreeSet<LockKey>,
    /// The transactions that hide rows which certainly match.
    pub holders: BTreeSet<Xid>,
    /// The branches that hide none.
    pub harmless: BTreeSet<BranchId>,
    /// Those that have just been undone.
    pub undone: Vec<BranchId>,
}

/// How a statement chooses its rows.
#[derive(Debug, Clone, Default)]
pub struct Chosen {
    tables: Vec<Restricted>,
    /// For each of `tables`, the columns on which the choice of rows depends. They are moved here from its restriction, so
    /// that all runs of a plan, and their requests to the coordinator, share one list.
    depends_on: Arc<[TableColumns]>,
    has_limit: bool,
}

fn take_dependencies(table: &mut Restricted) -> TableColumns {
    TableColumns { table: table.entry.name.clone(), columns: table.by.depends_on.take() }
}

impl Chosen {
    /// `locked` are the tables whose rows it locks, and `is_use_of` tells which of them a name means. Without
    /// `conditions`, any of their rows may match.
    pub fn new<'e>(
        conditions: Option<&Conditions>,
        locked: impl Iterator<Item = &'e Arc<Entry>>,
        is_use_of: impl Fn(&[String], &Table) -> bool,
    ) -> Self {
        // A hidden row is locked, so it would be skipped anyway.
        let locked = locked.filter(|_| !conditions.is_some_and(Conditions::skips_locked));
        let mut tables = Vec::new();
        for (entry, table) in locked.filter_map(|entry| Some((entry, entry.table.as_ref().ok()?))) {
            let uses =
                conditions.into_iter().flat_map(Conditions::uses).filter(|one| is_use_of(&one.path(), table));
            let mut restrictions: Vec<_> = uses.map(|one| one.restriction(table)).collect();
            if restrictions.is_empty() {
                restrictions.push(Restriction::default());
            }
            tables.extend(restrictions.into_iter().map(|by| Restricted { entry: entry.clone(), by }));
        }
        let depends_on = tables.iter_mut().map(take_dependencies).collect();
        Self { tables, depends_on, has_limit: conditions.is_some_and(Conditions::has_limit) }
    }

    /// Adds a use of a table, by a statement whose matching rows cannot be read beforehand.
    pub fn add(&mut self, entry: Arc<Entry>, restriction: impl FnOnce(&Table) -> Restriction) {
        if let Ok(by) = entry.table.as_ref().map(restriction) {
            let mut table = Restricted { entry, by };
            self.depends_on =
                self.depends_on.iter().cloned().chain([take_dependencies(&mut table)]).collect();
            self.tables.push(table);
        }
    }

    /// What it says of each use of a table.
    pub fn restrictions_mut(&mut self) -> impl Iterator<Item = &mut Restriction> {
        self.tables.iter_mut().map(|table| &mut table.by)
    }

    pub fn has_limit(&self) -> bool {
        self.has_limit
    }

    /// Stops evaluating the conditions that fail this test. Every change of their columns then counts.
    pub fn evaluate_only(&mut self, may_evaluate: impl Fn(&Restricted) -> bool) {
        for table in self.tables.iter_mut().filter(|table| !may_evaluate(table)) {
            table.by = Restriction::default();
        }
    }

    /// The branches that have deleted rows of its tables, or changed a column of its conditions. Like a reservation, this is
    /// skipped without a coordinator.
    pub async fn changes(
        &self,
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        since: Option<UndoMark>,
    ) -> Option<Undecided> {
        if self.tables.is_empty() || planted(Bug::IgnoreHiddenRows) {
            return None;
        }
        undecided.list(xid, Scope::Changed(self.depends_on.clone()), since, 1).await.ok()
    }

    /// Whether an undecided row of its tables may meet its conditions as that row is now. `None` if there is no such row.
    pub async fn meet_undecided<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Option<bool>, E::Stop> {
        let tables = self.tables.iter().map(|table| table.entry.name.clone()).collect();
        let Ok(listed) = undecided.list(None, Scope::Tables(tables), None, 1).await else { return Ok(None) };
        let (records, mut matches) = (undecided.images(&listed.branches).await, Vec::new());
        for table in &self.tables {
            let mut images = Vec::new();
            for images_of_branch in &records {
                let Images::Known(record) = images_of_branch else { continue };
                let rows = record
                    .rows
                    .iter()
                    .filter_map(|row| Some((&record.tables[row.table as usize], row.after.as_ref()?)));
                images.extend(rows.filter(|(shape, _)| table.entry.is(shape)));
            }
            matches.extend(table.matches(evaluator, &images).await?);
        }
        Ok((!matches.is_empty()).then(|| matches.iter().any(|found| *found != Match::No)))
    }

    /// The hidden rows of these branches that match, or with `least` [`Match::Perhaps`] may match.
    pub async fn hidden<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
        branches: &[UndecidedBranch],
        least: Match,
    ) -> Result<Hidden, E::Stop> {
        if branches.is_empty() {
            return Ok(Hidden::default());
        }
        let (mut hidden, mut records) = (Hidden::default(), Vec::new());
        for (branch, images) in branches.iter().zip(undecided.images(branches).await) {
            match images {
                Images::Known(record) => records.push((branch, record)),
                Images::Unreadable if least == Match::Perhaps => {
                    hidden.keys.extend(branch.keys.iter().cloned())
                }
                Images::Undone => hidden.undone.push(branch.id),
                // Without a record its rows are still visible, or it has committed.
                Images::Absent | Images::Unreadable => {}
            }
        }
        hidden.harmless.extend(records.iter().map(|(branch, _)| branch.id));
        for (table, depends_on) in self.tables.iter().zip(self.depends_on.iter()) {
            let (mut rows, mut images) = (Vec::new(), Vec::new());
            for (branch, record) in &records {
                for effect in record.effects() {
                    let shape = &record.tables[effect.row.table as usize];
                    if let Some(before) = effect.hidden().filter(|_| {
                        table.entry.is(shape) && effect.changes(shape, depends_on.columns.as_deref())
                    }) {
                        rows.push((*branch, effect.row));
                        images.push((shape, before));
                    }
                }
            }
            let Some(index) = table.table().map(|table| &table.key.name) else { continue };
            for ((branch, row), found) in rows.into_iter().zip(table.matches(evaluator, &images).await?) {
                if found == Match::Yes || found == least {
                    let key = Canonical {
                        index: index.clone(),
                        bytes: row.canonical.clone(),
                        shown: row.shown.clone(),
                    };
                    hidden.keys.insert(lock_key(&table.entry.name, &key));
                    hidden.holders.extend((found == Match::Yes).then_some(branch.xid));
                    hidden.harmless.remove(&branch.id);
                }
            }
        }
        Ok(hidden)
    }
}
