//! Finds the rows that undecided branches *hide* from a statement: their before image meets its condition, and a branch has
//! changed or deleted them. One database would still show those rows, and make the statement wait for them.

use super::{
    examine::{Depth, Evidence, Met, MetRow, Part, PartKeys, Question, examine},
    key_set::KeySet,
    matching::{Evaluator, Match, Restricted},
    table_uses::{Role, TableUses},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{
    BranchId, TxStatus, Xid,
    planted::{Bug, planted},
    undecided::Scope,
    view::{BranchState, Changes, Moment, Seen, Window},
};
use atone_undo_log::condition::Restriction;
use std::collections::BTreeSet;

/// The hidden rows that a statement must wait for.
#[derive(Default)]
pub(crate) struct Hidden {
    pub keys: KeySet,
    /// The transactions that hide rows which certainly match.
    pub holders: BTreeSet<Xid>,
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
                hidden.holders.extend(is_certain.then_some(row.writer));
            }
        }
        hidden
    }
}

impl TableUses {
    /// Stops evaluating the conditions that fail this test. Every change of their columns then counts.
    pub fn evaluate_only(&mut self, may_evaluate: impl Fn(&Restricted) -> bool) {
        for rows in self.restricted_mut().filter(|rows| !may_evaluate(rows)) {
            rows.by = Restriction::default();
        }
    }

    /// Whether an undecided row of its tables may meet its conditions as that row is now. `None` if there is no such row.
    pub(crate) async fn meet_undecided<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Option<bool>, E::Stop> {
        let tables = self.restricted().map(|table| table.entry.name.clone()).collect();
        // The answer only decides whether a large write closes its tables first.
        let Ok(listed) = undecided.list(None, Scope::Tables(tables), 1).await else { return Ok(None) };
        let records = undecided.images(&listed).await;
        let mut matches = Vec::new();
        for table in self.restricted() {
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
        let parts = self.parts(Role::Locked, |_| PartKeys::All);
        let question = Question {
            xid,
            window: Window::since(since),
            changes: Changes::Hiding,
            depth: Depth::Images,
            parts: &parts,
        };
        examine(undecided, evaluator, &question, harmless).await
    }

    /// The branches that seem to have changed a column of the conditions since a moment. `None` if there is no view.
    fn changers(&self, undecided: &UndecidedRows, xid: Option<Xid>, since: Moment) -> Option<Seen> {
        let parts = self.parts(Role::Locked, |_| PartKeys::All);
        undecided.view().peek(|view| {
            view.seen_in(Window::since(since), xid, Changes::Hiding, &parts.iter().map(Part::row_set))
        })
    }

    /// Whether such a change seems to have been undone after a moment.
    pub(crate) fn was_undone(&self, undecided: &UndecidedRows, since: Moment) -> Option<bool> {
        // Without any event since then, there is nothing to list.
        if self.is_empty() || undecided.mark() == since {
            return Some(false);
        }
        Some(self.changers(undecided, None, since)?.may_be_undone())
    }

    /// Whether a transaction other than `xid` seems to be undoing such a change.
    pub(crate) fn is_being_undone(&self, undecided: &UndecidedRows, xid: Option<Xid>) -> bool {
        let Some(Seen::Branches(branches)) = self.changers(undecided, xid, undecided.mark()) else {
            return false;
        };
        branches.iter().any(|seen| seen.branch.status == TxStatus::RollingBack)
    }
}
