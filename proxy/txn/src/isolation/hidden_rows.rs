//! Finds the rows that undecided branches *hide* from a statement: their before image meets its condition, and a branch has
//! changed or deleted them. One database would still show those rows, and make the statement wait for them.

use super::{
    examine::{Evidence, Met, MetRow, Part, Question, examine},
    key_set::KeySet,
    matching::{Evaluator, Match, Restricted},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{
    BranchId, TxStatus, Xid,
    planted::{Bug, planted},
    undecided::{Scope, TableColumns},
    view::{BranchState, Changes, Moment, Window},
};
use atone_proxy_backend::Entry;
use atone_undo_log::{
    condition::{Conditions, Restriction},
    table::Table,
};
use std::{collections::BTreeSet, sync::Arc};

/// The hidden rows that a statement must wait for.
#[derive(Default)]
pub(crate) struct Hidden {
    pub keys: KeySet,
    /// The transactions that hide rows which certainly match.
    pub holders: BTreeSet<Xid>,

    /// The branches that hide the rows in `keys`.
    pub hiders: BTreeSet<BranchId>,
    /// The branches that have just been undone.
    pub undone: Vec<BranchId>,
}

impl Hidden {
    /// The rows that match, or with `least` [`Match::Perhaps`] may match.
    pub(crate) fn among(rows: Vec<MetRow>, least: Match) -> Self {
        let mut hidden = Self::default();
        for row in rows {
            let is_certain = row.evidence == Evidence::Certain;
            if row.state != BranchState::Undecided {
                hidden.undone.push(row.branch);
            } else if is_certain || least == Match::Perhaps {
                hidden.keys.insert(row.key);
                hidden.hiders.insert(row.branch);
                hidden.holders.extend(is_certain.then_some(row.writer));
            }
        }
        hidden
    }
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

    /// Whether an undecided row of its tables may meet its conditions as that row is now. `None` if there is no such row.
    pub(crate) async fn meet_undecided<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Option<bool>, E::Stop> {
        let tables = self.tables.iter().map(|table| table.entry.name.clone()).collect();
        // The answer only decides whether a large write closes its tables first.
        let Ok(listed) = undecided.list(None, Scope::Tables(tables), 1).await else { return Ok(None) };
        let records = undecided.images(&listed).await;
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

    /// The rows that transactions other than `xid` have hidden from the statement at any time since a moment.
    pub(crate) async fn hidden<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
        xid: Option<Xid>,
        since: Moment,
        harmless: &mut BTreeSet<BranchId>,
    ) -> Result<Met, E::Stop> {
        if planted(Bug::IgnoreHiddenRows) {
            return Ok(Met::Nobody);
        }
        let parts = Vec::from_iter(
            self.tables
                .iter()
                .zip(self.columns())
                .map(|(table, wanted)| Part::matching(table, wanted.columns.as_deref())),
        );
        let question =
            Question { xid, window: Window::since(since), changes: Changes::Hiding, parts: &parts };
        examine(undecided, evaluator, &question, harmless).await
    }

    /// Whether a transaction other than `xid` seems to be undoing a change to a column of the conditions.
    pub(crate) fn is_being_undone(&self, undecided: &UndecidedRows, xid: Option<Xid>) -> bool {
        let listed =
            undecided.view().peek(|view| view.list(xid, &Scope::Changed(self.depends_on.clone()), 1));
        listed.iter().flatten().any(|branch| branch.status == TxStatus::RollingBack)
    }
}
