//! Finds the rows that undecided branches *hide* from a statement: their before image meets its condition, and a branch has
//! changed or deleted them. In a single database that change would be uncommitted, so the statement would see those
//! rows and wait.
//!
//! For example, a branch has set order 1 from `open` to `void`. That hides the order from `UPDATE … WHERE state = 'open'`.
//!
//! `meet_undecided` asks the opposite: whether the *after* image of an undecided row meets the condition, so that the statement
//! would change that row. `row_wait` uses it to decide whether a large local write keeps new lock holders out of its tables.
//!
//! `TableUses` has a statement's tables with its conditions on them. The *searched* ones are those in which it chooses rows. The
//! methods here put a `Question` about them to `examine`, whose answer `Met` lists the changed rows that the statement may depend
//! on. A question has `parts` for the searched tables, and its `changes` say which kinds of change can affect the choice of rows.
//! `Constants` converts the statement's values to the form that images have.
//!
//! The *view* is the proxy's copy of the global locks, and a `Moment` is a time on its clock. Where a comment says *seems*, the
//! answer comes from the view as it is, which may lag behind the coordinator.
//!
//! `planted` is true only in test builds, which plant a bug to show that the tests find it.

use super::{
    examine::{Depth, Evidence, Met, MetRow, Part, Question, examine},
    key_set::KeySet,
    table_uses::TableUses,
    undecided::{Images, UndecidedRows},
};
use crate::{
    proof::{Condition, Match},
    restricted::Constants,
};
use atone_protocol::{
    BranchId, Xid,
    planted::{Bug, planted},
    undecided::Scope,
};
use atone_proxy_coordinator_client::view::{BranchState, Moment, Seen, Window};
use std::collections::BTreeSet;

/// The hidden rows that a statement must wait for.
#[derive(Default)]
pub(crate) struct Hidden {
    /// Their lock keys.
    pub keys: KeySet,
    /// The transactions that hide them.
    pub holders: BTreeSet<Xid>,
    /// The branches that hid rows, but have just been undone.
    pub undone: Vec<BranchId>,
    /// `keys` has every hidden row. It is false if the images of a branch are not known. One of that branch's keys then stands
    /// for all its rows.
    pub has_all_keys: bool,
}

impl Hidden {
    /// Sorts the rows that a statement has met into those that are still undecided, and the branches that have been undone.
    /// `TableUses::hidden` lists no rows of committed branches.
    pub(crate) fn among(rows: Vec<MetRow>) -> Self {
        let mut hidden =
            Self { has_all_keys: rows.iter().all(|row| row.evidence == Evidence::Images), ..Self::default() };
        for row in rows {
            if row.state == BranchState::Undecided {
                hidden.keys.insert(row.key);
                hidden.holders.insert(row.writer);
            } else {
                hidden.undone.push(row.branch);
            }
        }
        hidden
    }
}

impl TableUses {
    /// Whether the after image of an undecided row meets the statement's conditions. `None` if its tables have no such image, or
    /// if the proxy cannot evaluate the conditions.
    pub(crate) async fn meet_undecided(
        &self,
        undecided: &UndecidedRows,
        constants: &dyn Constants,
    ) -> Option<bool> {
        // `restricted` gives each use of a table in the statement, with the conditions on it.
        let tables = self.restricted().map(|table| table.entry.name.clone()).collect();

        // List the undecided branches, excepting no transaction (`None`). Only their images are needed, so ask for just one lock
        // key of each. An error is dropped, because the answer only decides whether a large write first closes its tables to new
        // global transactions.
        let listed = undecided.list(None, Scope::Tables(tables), 1).await.ok()?;
        let records = undecided.images(&listed).await;
        let mut matches = Vec::new();
        for table in self.restricted() {
            let condition = Condition::new(table, None, constants);
            for images_of_branch in &records {
                let Images::Known(record) = images_of_branch else { continue };
                let rows = record
                    .rows
                    .iter()
                    .filter_map(|row| Some((&*record.tables[row.table as usize], row.after.as_ref()?)));
                let own = rows.filter(|(shape, _)| table.entry.is(shape));

                // `Match` is ordered as no, perhaps, yes. Keep the best match among this branch's rows.
                matches.extend(own.map(|(shape, image)| condition.matches(shape, image)).max());
            }
        }

        // One row that matches decides.
        matches.into_iter().max().filter(|found| *found != Match::Perhaps).map(|found| found == Match::Yes)
    }

    /// The rows that transactions other than `xid` have hidden from the statement at any time since a moment. It skips the
    /// branches in `harmless`, and adds those that it proves harmless.
    pub(crate) async fn hidden(
        &self,
        undecided: &UndecidedRows,
        constants: &dyn Constants,
        xid: Option<Xid>,
        since: Moment,
        harmless: &mut BTreeSet<BranchId>,
    ) -> Met {
        if planted(Bug::IgnoreHiddenRows) {
            return Met::Nobody;
        }
        let parts = self.searched_parts();
        let question = Question {
            xid,
            window: Window::since(since),
            changes: self.searched_changes(),
            depth: Depth::Images,
            parts: &parts,
        };
        examine(undecided, constants, &question, harmless).await
    }

    /// The branches that seem to have changed a column of the conditions since a moment. `None` if there is no view.
    fn changers(&self, undecided: &UndecidedRows, since: Moment) -> Option<Seen> {
        let parts = self.searched_parts();
        undecided.view().peek(|view| {
            view.seen_in(
                Window::since(since),
                None,
                self.searched_changes(),
                &parts.iter().map(Part::row_set),
            )
        })
    }

    /// Whether a change of a column of the conditions seems to have been undone after a moment. `None` if there is no view.
    pub(crate) fn was_undone(&self, undecided: &UndecidedRows, since: Moment) -> Option<bool> {
        // `mark` is the view's present moment. If the view has had no event since then, there is nothing to list.
        if self.is_empty() || undecided.mark() == since {
            return Some(false);
        }
        Some(self.changers(undecided, since)?.may_be_undone())
    }
}
