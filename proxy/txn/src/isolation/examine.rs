//! The one question of isolation: which undecided rows has a statement met?
//!
//! For example, a branch has set order 1 from `open` to `paid`. A statement with `WHERE state = 'open'` has met that row, because
//! its before image matches. [`examine`] finds such rows in three steps:
//!
//! 1. The proxy's view lists the branches that were undecided in the window of the statement's snapshot. Usually there are none.
//! 2. Their undo records give the rows' images. A question by keys alone ends before this step.
//! 3. The statement's conditions, or the keys that it has returned, are compared with the images.
//!
//! Three policies act on the answer:
//!
//! | policy | [`Met::Writers`] | [`Met::Undone`] | [`Unknown::Gap`] |
//! |---|---|---|---|
//! | `missed_rows` and `duplicates`, for writes and locking reads | Waits. | Runs again. | Runs again. |
//! | `writer_wait`, for `read_committed` | Waits. | Reads again. | Reads again. |
//! | `read_dependencies`, for dependencies | The commit waits. | The commit fails. | The commit fails. |

#[cfg(test)]
mod tests;

use super::{
    locks::lock_key,
    matching::{Evaluator, Match, Restricted},
    returned::{Presence, ReturnedKeys},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{
    BranchId, CallError, LockKey, TxStatus, Xid,
    undecided::UndecidedBranch,
    view::{
        ANY_TABLE, BranchState, Changes, Database, KeyTest, Moment, RowKeys, RowSet, Seen, SeenBranch, Window,
    },
};
use atone_undo_log::{
    record::{Effect, Shape, UndoRecord},
    table::{Canonical, Row},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A statement, as [`examine`] needs it.
#[derive(Clone, Copy)]
pub(crate) struct Question<'a> {
    /// The statement's global transaction, whose own changes do not count.
    pub xid: Option<Xid>,
    pub window: Window,
    pub changes: Changes,
    pub depth: Depth,
    pub parts: &'a [Part<'a>],
}

/// How closely the branches are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// By their lock keys and changed columns, which the view has.
    Keys,
    /// Also by the images in their undo records.
    Images,
}

/// The keys that the rows of a [`Part`] may have.
#[derive(Clone)]
pub(crate) enum PartKeys<'a> {
    All,
    One(LockKey),
    Listed(&'a [LockKey]),
    Matching(&'a (dyn KeyTest + Sync)),
}

impl PartKeys<'_> {
    /// The key of the only row that can meet these conditions, or else all keys.
    pub(crate) fn only_row(rows: &Restricted, evaluator: &impl Evaluator) -> Self {
        rows.only_row(evaluator).map_or(Self::All, Self::One)
    }

    pub(crate) fn one(&self) -> Option<&LockKey> {
        if let Self::One(key) = self { Some(key) } else { None }
    }
}

/// One use of a table in a statement.
pub(crate) struct Part<'a> {
    /// The table, as lock keys name it.
    pub table: &'a str,
    /// `None` if the table's definition is not known. Any of its rows then counts.
    pub conditions: Option<&'a Restricted>,
    /// The columns whose changes matter. `None` stands for all.
    pub columns: Option<&'a [String]>,
    pub keys: PartKeys<'a>,
    /// If this is set, it decides which rows count, as far as it can.
    pub returned: Option<Arc<ReturnedKeys>>,
}

/// Which undecided rows a statement has met.
#[must_use]
#[derive(Debug)]
pub(crate) enum Met {
    Nobody,
    /// These rows, all of which are still undecided.
    Writers(Vec<MetRow>),
    /// These rows. At least one has been undone since, or belongs to a split commit.
    Undone(Vec<MetRow>),
    Unknown(Unknown),
}

impl Met {
    fn of(rows: Vec<MetRow>) -> Self {
        if rows.is_empty() {
            Self::Nobody
        } else if rows.iter().all(|row| row.state == BranchState::Undecided) {
            Self::Writers(rows)
        } else {
            Self::Undone(rows)
        }
    }

    /// The answer for only those of its rows that pass this test.
    pub(crate) fn retain(self, test: impl Fn(&MetRow) -> bool) -> Self {
        match self {
            Self::Writers(rows) | Self::Undone(rows) => Self::of(rows.into_iter().filter(test).collect()),
            Self::Nobody | Self::Unknown(_) => self,
        }
    }
}

/// Why the proxy cannot tell which rows a statement has met.
#[derive(Debug)]
pub(crate) enum Unknown {
    /// The view has missed a part of the window, as in an election. Any row may have been changed and undone then.
    Gap,
    NoLeader(CallError),
}

/// A changed row that a statement has met, or may have.
#[derive(Debug)]
pub(crate) struct MetRow {
    pub writer: Xid,
    pub branch: BranchId,
    pub state: BranchState,
    pub key: LockKey,
    pub evidence: Evidence,
}

/// How certain a [`MetRow`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    Certain,
    /// No part of the condition that could be evaluated rules the row out.
    Possible,
    /// The branch's images are not known. The key is one of its keys, and stands for all.
    NoImages,
}

/// How new the view must be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// It has every branch that was registered in the window.
    Window,
    /// It also has every decision until now.
    Decisions,
}

/// The view and the undo records. Unit tests supply their own.
pub(crate) trait Branches: Sync {
    fn seen(
        &self,
        question: &Question<'_>,
        freshness: Freshness,
    ) -> impl Future<Output = Result<Seen, CallError>> + Send;

    fn images(&self, branches: &[UndecidedBranch]) -> impl Future<Output = Vec<Images>> + Send;
}

impl Branches for UndecidedRows {
    async fn seen(&self, question: &Question<'_>, freshness: Freshness) -> Result<Seen, CallError> {
        let Question { xid, window, changes, parts, .. } = *question;
        let look = |view: &Database| view.seen_in(window, xid, changes, &parts.iter().map(Part::row_set));
        let tables = || {
            parts
                .iter()
                .map(|part| (part.table != ANY_TABLE).then(|| part.table.to_owned()))
                .collect::<Option<Vec<_>>>()
        };
        let seen = if freshness == Freshness::Decisions {
            Box::pin(self.view().read_confirmed(look)).await?
        } else if window.until == Moment::FUTURE {
            self.look(tables, look).await?.unwrap_or(Seen::Branches(Vec::new()))
        } else {
            // The view was current at the end of the window.
            self.view().peek(look).unwrap_or(Seen::Incomplete)
        };
        // Nothing can have been undone in tables that have never had a global lock.
        if matches!(seen, Seen::Incomplete) && Box::pin(self.are_unenlisted(tables().as_deref())).await {
            return Ok(Seen::Branches(Vec::new()));
        }
        Ok(seen)
    }

    async fn images(&self, branches: &[UndecidedBranch]) -> Vec<Images> {
        Self::images(self, branches).await
    }
}

/// Finds the undecided rows that a statement has met. It skips the `harmless` branches, and adds those whose images prove them so.
pub(crate) async fn examine<E: Evaluator>(
    source: &impl Branches,
    evaluator: &mut E,
    question: &Question<'_>,
    harmless: &mut BTreeSet<BranchId>,
) -> Result<Met, E::Stop> {
    if question.parts.is_empty() {
        return Ok(Met::Nobody);
    }
    let mut branches = match list(source, question, Freshness::Window).await {
        Ok(branches) => branches,
        Err(unknown) => return Ok(Met::Unknown(unknown)),
    };
    branches.retain(|seen| !harmless.contains(&seen.branch.id));
    if branches.is_empty() || question.depth == Depth::Keys {
        return Ok(Met::of(
            branches.into_iter().map(|seen| Suspect { seen, record: None }.any_row()).collect(),
        ));
    }

    let suspects = match Box::pin(with_records(source, question, branches)).await {
        Ok(suspects) => suspects,
        Err(unknown) => return Ok(Met::Unknown(unknown)),
    };
    let mut rows = Vec::new();
    for suspect in &suspects {
        if suspect.record.is_none() {
            rows.push(suspect.any_row());
        }
    }
    for part in question.parts {
        rows.extend(Box::pin(part.rows_met(evaluator, question.changes, &suspects)).await?);
    }

    let met = BTreeSet::from_iter(rows.iter().map(|row| row.branch));
    harmless.extend(suspects.iter().map(|suspect| suspect.seen.branch.id).filter(|id| !met.contains(id)));
    Ok(Met::of(rows))
}

async fn list(
    source: &impl Branches,
    question: &Question<'_>,
    freshness: Freshness,
) -> Result<Vec<SeenBranch>, Unknown> {
    match source.seen(question, freshness).await.map_err(Unknown::NoLeader)? {
        Seen::Branches(branches) => Ok(branches),
        Seen::Incomplete => Err(Unknown::Gap),
    }
}

/// A branch that the statement may have seen.
struct Suspect {
    seen: SeenBranch,
    /// `None` if its images cannot be read.
    record: Option<Arc<UndoRecord>>,
}

impl Suspect {
    fn row(&self, key: LockKey, evidence: Evidence) -> MetRow {
        MetRow {
            writer: self.seen.branch.xid,
            branch: self.seen.branch.id,
            state: self.seen.state,
            key,
            evidence,
        }
    }

    fn any_row(&self) -> MetRow {
        self.row(self.seen.branch.keys[0].clone(), Evidence::NoImages)
    }
}

/// Adds their records to these branches.
///
/// A record is missing before its branch's local commit, and is deleted after the decision. So the leader is asked about such a
/// branch. If it is still active, nobody has seen its rows. If it has committed, they stay. Otherwise any of them counts.
async fn with_records(
    source: &impl Branches,
    question: &Question<'_>,
    branches: Vec<SeenBranch>,
) -> Result<Vec<Suspect>, Unknown> {
    let listed = Vec::from_iter(branches.iter().map(|seen| seen.branch.clone()));
    let mut suspects = Vec::new();
    let mut missing = BTreeSet::new();
    for (seen, images) in branches.into_iter().zip(source.images(&listed).await) {
        match images {
            Images::Known(record) => suspects.push(Suspect { seen, record: Some(record) }),
            Images::Undone(record) => {
                suspects.push(Suspect { seen: SeenBranch { state: BranchState::Undone, ..seen }, record })
            }
            Images::Absent if seen.state == BranchState::Undecided => drop(missing.insert(seen.branch.id)),
            Images::Absent | Images::Unreadable => suspects.push(Suspect { seen, record: None }),
            Images::NeverCommitted => {}
        }
    }
    if !missing.is_empty() {
        for seen in list(source, question, Freshness::Decisions).await? {
            let is_active = seen.state == BranchState::Undecided && seen.branch.status == TxStatus::Active;
            if missing.contains(&seen.branch.id) && !is_active {
                suspects.push(Suspect { seen, record: None });
            }
        }
    }
    Ok(suspects)
}

/// What decides whether a statement has met a changed row.
enum Test<'r> {
    Decided(Match),
    /// The statement has met the row if one of these images meets its condition.
    Images([Option<&'r Row>; 2]),
}

impl<'a> Part<'a> {
    /// The rows that meet these conditions.
    pub(crate) fn matching(conditions: &'a Restricted, columns: Option<&'a [String]>) -> Self {
        Self { conditions: Some(conditions), columns, ..Self::whole(&conditions.entry.name) }
    }

    /// Any row of a table.
    pub(crate) fn whole(table: &'a str) -> Self {
        Self { table, conditions: None, columns: None, keys: PartKeys::All, returned: None }
    }

    /// The rows with these keys, which are all of one table.
    pub(crate) fn of_keys(keys: &'a [LockKey]) -> Self {
        Self { keys: PartKeys::Listed(keys), ..Self::whole(keys[0].table()) }
    }

    pub(crate) fn row_set(&self) -> RowSet<'_> {
        let keys = match &self.keys {
            PartKeys::All => RowKeys::All,
            PartKeys::One(key) => RowKeys::Listed(std::slice::from_ref(key)),
            PartKeys::Listed(keys) => RowKeys::Listed(keys),
            PartKeys::Matching(test) => RowKeys::Matching(*test),
        };
        RowSet { table: self.table, keys, columns: self.columns }
    }

    /// Whether a table of an undo record may be this one. A record has the name that its statement gave, so on PostgreSQL any table
    /// with the same columns may be a partition of this one.
    fn is(&self, shape: &Shape) -> bool {
        if let Some(Restricted { entry, .. }) = self.conditions
            && let Ok(table) = &entry.table
            && entry.may_share_rows()
            && (0..table.columns.len()).filter_map(|column| shape.place_of(table, column)).count()
                == shape.columns.len()
        {
            return true;
        }

        self.table == ANY_TABLE
            || self.table.strip_prefix(&shape.schema).and_then(|rest| rest.strip_prefix('.'))
                == Some(&shape.name)
    }

    fn test<'r>(&self, changes: Changes, shape: &Shape, effect: Effect<'r>) -> Test<'r> {
        if !self.is(shape) || !effect.changes(shape, self.columns) {
            return Test::Decided(Match::No);
        }
        let after = effect.row.after.as_ref();
        let changes_choice =
            || effect.changes(shape, self.conditions.and_then(|all| all.by.depends_on.as_deref()));
        match changes {
            Changes::Hiding => return Test::Images([effect.hidden(), None]),
            Changes::Storable if effect.is_counter_update || effect.before == after => {
                return Test::Decided(Match::No);
            }
            // Others may have added to the same counter, so the row need not equal either image.
            Changes::All if effect.is_counter_update && changes_choice() => {
                return Test::Decided(Match::Perhaps);
            }
            Changes::Storable | Changes::All => {}
        }
        match self.returned.as_ref().map_or(Presence::Unknown, |keys| keys.presence(shape, after)) {
            Presence::Returned => Test::Decided(Match::Yes),
            Presence::Unknown => Test::Images([effect.before, after]),
            Presence::PerhapsMissed if changes_choice() => Test::Images([effect.before, None]),
            Presence::PerhapsMissed | Presence::NotReturned => Test::Decided(Match::No),
        }
    }

    /// Compares the suspects' images with this use of a table.
    async fn rows_met<E: Evaluator>(
        &self,
        evaluator: &mut E,
        changes: Changes,
        suspects: &[Suspect],
    ) -> Result<Vec<MetRow>, E::Stop> {
        // Sort out the rows that need no condition. A row is named by its suspect's index and its own.
        let mut matches = BTreeMap::new();
        let mut owners = Vec::new();
        let mut images = Vec::new();
        for (number, suspect) in suspects.iter().enumerate() {
            let Some(record) = &suspect.record else { continue };
            for (row, effect) in record.effects().enumerate() {
                let shape = &*record.tables[effect.row.table as usize];
                match self.test(changes, shape, effect) {
                    Test::Decided(Match::No) => {}
                    Test::Decided(found) => drop(matches.insert((number, row), (effect.row, found))),
                    Test::Images(both) => {
                        for image in both.into_iter().flatten() {
                            owners.push(((number, row), effect.row));
                            images.push((shape, image));
                        }
                    }
                }
            }
        }

        // Evaluate the condition on the others. Only the wait for hidden rows must tell certain matches from possible ones.
        let results = match self.conditions {
            None => vec![Match::Perhaps; images.len()],
            Some(conditions) if changes == Changes::Hiding => conditions.matches(evaluator, &images).await?,
            Some(conditions) => {
                let may_match = conditions.may_match(evaluator, &images).await?;
                may_match.into_iter().map(|may| if may { Match::Perhaps } else { Match::No }).collect()
            }
        };
        let matching = owners.into_iter().zip(results).filter(|(_, found)| *found != Match::No);
        matches.extend(matching.map(|((place, row), found)| (place, (row, found))));

        // A table that inherits from the statement's has a key of its own.
        let table = self.conditions.filter(|rows| rows.entry.name == self.table).and_then(Restricted::table);
        let rows = matches.into_iter().map(|((number, _), (row, found))| {
            let Some(table) = table else { return suspects[number].any_row() };
            let key = Canonical {
                index: (&table.key.name).into(),
                bytes: row.canonical.clone(),
                shown: row.shown.clone(),
            };
            suspects[number].row(
                lock_key(self.table, &key),
                if found == Match::Yes { Evidence::Certain } else { Evidence::Possible },
            )
        });
        Ok(rows.collect())
    }
}
