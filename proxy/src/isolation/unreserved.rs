//! Hidden rows of a statement whose matching rows cannot be read and reserved beforehand, such as a call of a routine.
//!
//! It waits for the rows that are hidden before it runs. Nothing keeps other branches from hiding more while it runs, so it
//! looks again afterwards. If such a branch is undone, the statement may have missed a row, and must not commit.

use super::{
    hidden_rows::Chosen,
    locks::Locks,
    matching::{Evaluator, Match},
    reservations::MAX_KEYS,
    undecided::UndecidedRows,
};
use atone_protocol::{BranchId, LockKey, UndoMark, Xid};
use std::collections::BTreeSet;

/// What a statement has seen of the branches that change its conditions' columns.
#[derive(Debug, Clone)]
pub struct Unreserved {
    pub chosen: Chosen,
    xid: Option<Xid>,
    /// From the last look.
    since: Option<UndoMark>,
    /// The branches whose undo would not matter.
    harmless: BTreeSet<BranchId>,
}

/// Branches that may have hidden rows from a statement that has run.
pub struct Suspects {
    /// The keys to wait for.
    pub locks: Locks,
    branches: Vec<BranchId>,
}

/// A row that the statement may have missed has come back.
pub struct Missed;

/// The keys do not show their values, because a routine's caller may have no right to read those.
fn locks(keys: BTreeSet<LockKey>) -> Locks {
    let keys = keys.into_iter().map(|key| LockKey::new(key.table(), key.index(), key.value(), "hidden row"));
    Locks { shared: keys.take(MAX_KEYS).collect(), ..Locks::default() }
}

impl Unreserved {
    pub fn new(chosen: Chosen, xid: Option<Xid>) -> Self {
        Self { chosen, xid, since: None, harmless: BTreeSet::new() }
    }

    /// The keys of the rows that may be hidden now. Call it before the statement, and again after a wait for them.
    pub async fn before<E: Evaluator>(
        &mut self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Locks, E::Stop> {
        let Some(listed) = self.chosen.changes(undecided, self.xid, None).await else {
            return Ok(Locks::default());
        };
        let hidden = self.chosen.hidden(undecided, evaluator, &listed.branches, Match::Perhaps).await?;
        self.since = Some(listed.mark);
        self.harmless.extend(hidden.harmless.into_iter().chain(hidden.undone));
        Ok(locks(hidden.keys))
    }

    /// Call it after the statement. Then wait for the suspects' keys, and call [`Self::confirm`].
    pub async fn after<E: Evaluator>(
        &self,
        undecided: &UndecidedRows,
        evaluator: &mut E,
    ) -> Result<Result<Suspects, Missed>, E::Stop> {
        let listed = match self.since {
            Some(_) => self.chosen.changes(undecided, self.xid, self.since).await,
            None => None,
        };
        let Some(mut listed) = listed else {
            return Ok(Ok(Suspects { locks: Locks::default(), branches: Vec::new() }));
        };
        if listed.undone.is_none_or(|undone| undone.iter().any(|branch| !self.harmless.contains(branch))) {
            return Ok(Err(Missed));
        }
        listed.branches.retain(|branch| !self.harmless.contains(&branch.id));
        let hidden = self.chosen.hidden(undecided, evaluator, &listed.branches, Match::Perhaps).await?;
        let branches = listed
            .branches
            .iter()
            .map(|branch| branch.id)
            .filter(|id| !hidden.harmless.contains(id))
            .collect();
        Ok(if hidden.undone.is_empty() {
            Ok(Suspects { locks: locks(hidden.keys), branches })
        } else {
            Err(Missed)
        })
    }

    /// The suspects' keys are free. Fails if that is because of an undo.
    pub async fn confirm(&self, undecided: &UndecidedRows, suspects: &Suspects) -> Result<(), Missed> {
        if suspects.branches.is_empty() {
            return Ok(());
        }
        let undone =
            self.chosen.changes(undecided, self.xid, self.since).await.and_then(|listed| listed.undone);
        match undone {
            Some(undone) if !undone.iter().any(|branch| suspects.branches.contains(branch)) => Ok(()),
            Some(_) | None => Err(Missed),
        }
    }
}
