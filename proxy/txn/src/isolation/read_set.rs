//! The rows that a statement at `read_committed` may have read, and the transactions that have changed them.
//!
//! A change matters only if the row's before or after image meets the statement's conditions on its table. The statement
//! waits for those writers alone.

use super::{
    examine::{Met, Part, Question, Unknown, examine},
    matching::{Evaluator, Restricted},
    undecided::UndecidedRows,
};
use atone_protocol::{
    Xid,
    view::{Changes, Moment, Window},
};
use atone_proxy_backend::{Entry, Reach};
use atone_undo_log::condition::{Restriction, TableUse};
use std::{collections::BTreeSet, sync::Arc};

/// The tables that a statement reads, and its conditions on them.
#[derive(Debug, Clone)]
pub struct ReadSet {
    reach: Reach,
    /// One for each use of a table. Empty if the statement may read any of their rows.
    uses: Vec<Restricted>,
}

/// Who can have changed the rows that were read.
#[derive(Clone)]
pub enum Writers {
    Nobody,
    /// A change of those rows was undone. The read must be repeated with this mark.
    Undone(Moment),
    /// These undecided transactions.
    Undecided(Vec<Xid>),
    /// Any transaction that holds rows of the tables.
    Any,
}

impl ReadSet {
    /// Any row of these tables.
    pub fn whole(reach: Reach) -> Self {
        Self { reach, uses: Vec::new() }
    }

    /// For a statement that reads nothing but these tables, each in the place where it is named.
    pub fn of<'a>(uses: impl IntoIterator<Item = (TableUse<'a>, Arc<Entry>)>) -> Self {
        let restricted = |(place, entry): (TableUse<'_>, Arc<Entry>)| {
            let by = entry.table.as_ref().map(|table| place.restriction(table)).unwrap_or_default();
            // An after image would compete with its own row for a place within the limit.
            Restricted { entry, by: Restriction { first: None, ..by } }
        };
        let uses: Vec<_> = uses.into_iter().map(restricted).collect();
        Self { reach: Reach::only(uses.iter().map(|one| one.entry.name.clone()).collect()), uses }
    }

    pub fn reach(&self) -> &Reach {
        &self.reach
    }

    /// The uses that have a condition.
    pub fn filtered(&mut self) -> impl Iterator<Item = &mut Restricted> {
        self.uses.iter_mut().filter(|one| one.by.filter.is_some())
    }

    /// Finds the writers other than `xid`. Call it after the read, with the mark from before its snapshot.
    pub async fn writers<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        xid: Option<Xid>,
        since: Moment,
        evaluator: &mut E,
    ) -> Result<Writers, E::Stop> {
        if self.uses.iter().all(|one| one.by.filter.is_none()) || !undecided.can_list() {
            return Ok(Writers::Any);
        }
        let parts = Vec::from_iter(
            self.uses.iter().map(|one| Part { row: one.only_row(evaluator), ..Part::matching(one, None) }),
        );
        let question = Question { xid, window: Window::since(since), changes: Changes::All, parts: &parts };
        Ok(match examine(undecided, evaluator, &question, &mut BTreeSet::new()).await? {
            Met::Nobody => Writers::Nobody,
            Met::Writers(rows) => {
                Writers::Undecided(Vec::from_iter(BTreeSet::from_iter(rows.iter().map(|row| row.writer))))
            }
            Met::Undone(_) | Met::Unknown(Unknown::Gap) => Writers::Undone(undecided.mark()),
            // The caller's check by tables then waits for a leader, or fails.
            Met::Unknown(Unknown::NoLeader(_)) => Writers::Any,
        })
    }
}
