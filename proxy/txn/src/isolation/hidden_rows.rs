//! Finds the rows that undecided branches *hide* from a statement: their before image meets its condition, and a branch has
//! changed or deleted them. One database would still show those rows, and make the statement wait for them.

use super::{
    key_set::KeySet,
    locks::lock_key,
    matching::{Evaluator, Match, Restricted},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{
    BranchId, CallError, LockKey, UndoMark, Xid,
    planted::{Bug, planted},
    undecided::{Scope, TableColumns, Undecided, UndecidedBranch},
};
use atone_proxy_backend::Entry;
use atone_undo_log::{
    condition::{Conditions, Restriction},
    record::UndoRecord,
    table::{Canonical, Table},
};
use std::{collections::BTreeSet, sync::Arc};

/// The hidden rows that a statement must wait for.
#[derive(Default)]
pub struct Hidden {
    pub keys: KeySet,
    /// The transactions that hide rows which certainly match.
    pub holders: BTreeSet<Xid>,
    /// The branches that hide none.
    pub harmless: BTreeSet<BranchId>,
    /// The branches that hide the rows in `keys`.
    pub hiders: BTreeSet<BranchId>,
    /// The branches that have just been undone.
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

    /// Each use of a table, with what it says of it.
    pub fn restricted(&self) -> &[Restricted] {
        &self.tables
    }

    /// What the statement says of each use of a table.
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

    /// Whether the statement has no table in which a row could be hidden.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// The columns on which its choice of rows depends.
    pub fn columns(&self) -> &[TableColumns] {
        &self.depends_on
    }

    /// The branches that have deleted rows of its tables, or changed a column of its conditions. `None` if it has no such table.
    pub async fn changes(
        &self,
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        since: Option<UndoMark>,
    ) -> Result<Option<Undecided>, CallError> {
        if self.tables.is_empty() || planted(Bug::IgnoreHiddenRows) {
            return Ok(None);
        }
        undecided.list(xid, Scope::Changed(self.depends_on.clone()), since, 1).await.map(Some)
    }

    /// Whether an undecided row of its tables may meet its conditions as that row is now. `None` if there is no such row.
    pub(crate) async fn meet_undecided<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Option<bool>, E::Stop> {
        let tables = self.tables.iter().map(|table| table.entry.name.clone()).collect();
        // The answer only decides whether a large write closes its tables first.
        let Ok(listed) = undecided.list(None, Scope::Tables(tables), None, 1).await else { return Ok(None) };
        let records = undecided.images(&listed.branches).await;
        let mut matches = Vec::new();
        for table in &self.tables {
            let mut images = Vec::new();
            for images_of_branch in &records {
                let Images::Known(record) = images_of_branch else { continue };
                let rows = record
                    .rows
                    .iter()
                    .filter_map(|row| Some((&*record.tables[row.table as usize], row.after.as_ref()?)));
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
        let mut hidden = Hidden::default();
        let mut records = Vec::new();
        for (branch, images) in branches.iter().zip(undecided.images(branches).await) {
            match images {
                Images::Known(record) => records.push((branch, record)),
                Images::Unreadable if least == Match::Perhaps => {
                    hidden.keys.extend(branch.keys.iter().cloned());
                    hidden.hiders.insert(branch.id);
                }
                Images::Undone => hidden.undone.push(branch.id),
                // Without a record its rows are still visible, or it has committed.
                Images::Absent | Images::Unreadable => {}
            }
        }
        hidden.harmless.extend(records.iter().map(|(branch, _)| branch.id));
        for HiddenRow { owner: branch, key, found } in self.judge(evaluator, &records).await? {
            hidden.harmless.remove(&branch.id);
            if found == Match::Yes || found == least {
                hidden.keys.insert(key);
                hidden.hiders.insert(branch.id);
                hidden.holders.extend((found == Match::Yes).then_some(branch.xid));
            }
        }
        Ok(hidden)
    }

    /// Whether one of these undone branches may have hidden a matching row. Its record is deleted soon after an undo, so only a cached one can
    /// show that it has not.
    pub(crate) async fn may_have_been_hidden<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
        undone: &[BranchId],
    ) -> Result<bool, E::Stop> {
        let records = undone.iter().map(|branch| Some(((), undecided.cached(*branch)?)));
        let Some(records) = records.collect::<Option<Vec<_>>>() else { return Ok(true) };
        Ok(!self.judge(evaluator, &records).await?.is_empty())
    }

    /// The rows whose before image in these records may meet the conditions.
    async fn judge<T: Copy, E: Evaluator>(
        &self,
        evaluator: &mut E,
        records: &[(T, Arc<UndoRecord>)],
    ) -> Result<Vec<HiddenRow<T>>, E::Stop> {
        let mut hidden = Vec::new();
        for (table, depends_on) in self.tables.iter().zip(self.depends_on.iter()) {
            let Some(index) = table.table().map(|table| &table.key.name) else { continue };
            let mut rows = Vec::new();
            let mut images = Vec::new();
            for (owner, record) in records {
                for effect in record.effects() {
                    let shape = &*record.tables[effect.row.table as usize];
                    let concerns =
                        table.entry.is(shape) && effect.changes(shape, depends_on.columns.as_deref());
                    if let Some(before) = effect.hidden().filter(|_| concerns) {
                        rows.push((*owner, effect.row));
                        images.push((shape, before));
                    }
                }
            }
            for ((owner, row), found) in rows.into_iter().zip(table.matches(evaluator, &images).await?) {
                if found != Match::No {
                    let key = Canonical {
                        index: index.into(),
                        bytes: row.canonical.clone(),
                        shown: row.shown.clone(),
                    };
                    hidden.push(HiddenRow { owner, key: lock_key(&table.entry.name, &key), found });
                }
            }
        }
        Ok(hidden)
    }
}

/// A row whose before image matches, or may.
struct HiddenRow<T> {
    /// The label of its record.
    owner: T,
    key: LockKey,
    found: Match,
}
