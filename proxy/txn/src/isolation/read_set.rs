//! The rows that a statement at `read_committed` may have read, and the transactions that have changed them.
//!
//! A change matters only if the row's before or after image meets the statement's conditions on its table. The statement
//! waits for those writers alone.

use super::{
    matching::{Evaluator, Match, Restricted},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{UndoMark, Xid, undecided::Scope};
use atone_proxy_backend::{Entry, Reach};
use atone_undo_log::{
    condition::{Restriction, TableUse},
    record::UndoRecord,
};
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
    Undone(UndoMark),
    /// These undecided transactions. If the list is empty, any that holds rows of the tables.
    Undecided(Vec<Xid>),
}

impl Writers {
    /// Any transaction that holds rows of the tables.
    pub const ANY: Self = Self::Undecided(Vec::new());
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
        since: Option<UndoMark>,
        evaluator: &mut E,
    ) -> Result<Writers, E::Stop> {
        let any = Ok(Writers::ANY);
        if self.uses.iter().all(|one| one.by.filter.is_none()) || !undecided.can_list() {
            return any;
        }
        // A read by key meets only the holders of that key, however many branches its table has.
        let keys: Option<Vec<_>> = self.uses.iter().map(|one| one.only_row(evaluator)).collect();
        let scope = keys.map(Scope::Keys).unwrap_or_else(|| {
            let tables: BTreeSet<_> = self.uses.iter().map(|one| one.entry.name.clone()).collect();
            Scope::Tables(tables.into_iter().collect())
        });
        let list = async |since| undecided.list(xid, scope.clone(), since, 1).await;
        // The caller's check by tables then waits for a leader, or fails.
        let Ok(mut listed) = list(since).await else { return any };
        listed.branches.retain(|branch| !branch.keys.is_empty());
        let repeat = Ok(Writers::Undone(listed.mark));
        // A record is deleted soon after its undo, so only one that was cached can prove that it did not matter.
        let undone = listed.undone.iter().flatten().map(|branch| Some((None, undecided.cached(*branch)?)));
        let Some(mut records) = undone.collect::<Option<Vec<_>>>().filter(|_| listed.undone.is_some()) else {
            return repeat;
        };
        let mut writers = BTreeSet::new();
        let mut absent = Vec::new();
        for (branch, images) in listed.branches.iter().zip(undecided.images(&listed.branches).await) {
            match images {
                Images::Known(record) => records.push((Some(branch.xid), record)),
                Images::Absent => absent.push(branch.id),
                Images::Undone | Images::Unreadable => drop(writers.insert(branch.xid)),
            }
        }
        // Such a branch had not committed locally, unless it has finished since it was listed.
        if !absent.is_empty() {
            let Ok(later) = list(Some(listed.mark)).await else { return any };
            if later.undone.is_none_or(|undone| undone.iter().any(|branch| absent.contains(branch))) {
                return repeat;
            }
        }
        for writer in self.matching(&records, evaluator).await? {
            let Some(writer) = writer else { return repeat };
            writers.insert(writer);
        }
        Ok(if writers.is_empty() {
            Writers::Nobody
        } else {
            Writers::Undecided(writers.into_iter().collect())
        })
    }

    /// The labels of the records with an image that may meet a condition.
    async fn matching<E: Evaluator>(
        &self,
        records: &[(Option<Xid>, Arc<UndoRecord>)],
        evaluator: &mut E,
    ) -> Result<BTreeSet<Option<Xid>>, E::Stop> {
        let mut found = BTreeSet::new();
        for table in &self.uses {
            let mut labels = Vec::new();
            let mut images = Vec::new();
            for (label, record) in records {
                for effect in record.effects() {
                    let shape = &*record.tables[effect.row.table as usize];
                    for image in
                        effect.before.into_iter().chain(&effect.row.after).filter(|_| table.entry.is(shape))
                    {
                        // Others may have added to the same counter, so the row need not equal either image.
                        if effect.is_counter_update && effect.changes(shape, table.by.depends_on.as_deref()) {
                            found.insert(*label);
                        }
                        labels.push(*label);
                        images.push((shape, image));
                    }
                }
            }
            let matches = labels.into_iter().zip(table.matches(evaluator, &images).await?);
            found.extend(matches.filter(|(_, found)| *found != Match::No).map(|(label, _)| label));
        }
        Ok(found)
    }
}
