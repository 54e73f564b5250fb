//! The one question of isolation: which undecided rows has a statement met?
//!
//! For example, a branch has set order 1 from `open` to `paid`. A statement with `WHERE state = 'open'` has met that row, because
//! its before image matches. [`examine`] finds such rows in three steps:
//!
//! 1. The proxy's view lists the branches that were undecided in the window of the statement's snapshot. Usually there are none.
//! 2. Their undo records give the rows' images. A question by keys alone ends before this step.
//! 3. Each changed row counts, unless there is a [proof](super::proof) that it is harmless.
//!
//! Two policies act on the answer:
//!
//! | policy | [`Met::Writers`] | [`Met::Undone`] | [`Unknown::Gap`] |
//! |---|---|---|---|
//! | `missed_rows` and `duplicates`, for writes and locking reads | Waits. | Runs again. | Runs again. |
//! | `writer_wait`, for a plain read that before images can answer | Waits briefly, then uses them. | Uses them. | Uses them. |
//! | `writer_wait`, for any other plain read | Waits. | Reads again. | Reads again. |
//!
//! `writer_wait` serves `read_committed`. Most reads can be answered from [before images](crate::before_images). They need none
//! if the writers commit during the brief wait.
//!
//! The *view* is the proxy's copy of the global locks. A *window* is two moments on its clock between which the snapshot was
//! taken. A *part* is one use of a table in the statement. A *suspect* is a listed branch with its undo record. A *split commit*
//! is a committed transaction with several branches, of which a snapshot may include only some.
//!
//! A `Restricted` is a table's definition (`entry`) with the statement's condition on it, and `Constants` gives the values of one
//! run. `Changes` says which changes matter:
//!
//! * `Hiding`: those that have deleted or overwritten a row, and so may hide it from a write or locking read.
//! * `Storable`: all changes except updates of declared counters. A reader may store the values that it has read, so it matters
//!   whether they are undone later. But it expects a counter's value to move.
//! * `Visible`: the storable ones, and split commits.

#[cfg(test)]
mod tests;

use super::{
    locks::lock_key,
    proof::{Condition, Versions, prove_harmless},
    restricted::{Constants, Restricted},
    undecided::{Images, UndecidedRows},
};
use atone_protocol::{BranchId, LockKey, TxStatus, Xid, undecided::UndecidedBranch};
use atone_proxy_coordinator_client::{
    CallError,
    view::{
        ANY_TABLE, BranchState, Changes, Database, KeyTest, Moment, RowKeys, RowSet, Seen, SeenBranch, Window,
    },
};
use atone_sql::table::Canonical;
use atone_sql::{stored_code::RowUse, table::ColumnKind};
use atone_undo_log::record::{Effect, Shape, UndoRecord};
use std::{collections::BTreeSet, sync::Arc};

/// A statement, as [`examine`] needs it.
#[derive(Clone, Copy)]
pub struct Question<'a> {
    /// The statement's global transaction, whose own changes do not count.
    pub xid: Option<Xid>,
    /// When its snapshot was taken.
    pub window: Window,
    /// Which changes matter to it.
    pub changes: Changes,
    pub depth: Depth,
    pub parts: &'a [Part<'a>],
}

/// How closely the branches are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// By their lock keys and changed columns, which the view has.
    Keys,
    /// Also by the images in their undo records.
    Images,
}

/// The keys that the rows of a [`Part`] may have.
#[derive(Clone)]
pub enum PartKeys<'a> {
    All,
    One(LockKey),
    Listed(&'a [LockKey]),
    /// Those that pass a test, such as a comparison with the text of an error.
    Matching(&'a (dyn KeyTest + Sync)),
}

impl PartKeys<'_> {
    /// The key of the only row that can meet these conditions, or else all keys.
    pub fn only_row(rows: &Restricted, constants: &dyn Constants) -> Self {
        rows.only_row(constants).map_or(Self::All, Self::One)
    }

    pub fn one(&self) -> Option<&LockKey> {
        if let Self::One(key) = self { Some(key) } else { None }
    }
}

/// One use of a table in a statement.
pub struct Part<'a> {
    /// The table as lock keys name it, `schema.table`, or `ANY_TABLE` for any table.
    pub table: &'a str,
    /// `None` if the table's definition is not known. Any of its rows then counts.
    pub conditions: Option<&'a Restricted>,
    /// The columns whose changes matter. `None` stands for all.
    pub columns: Option<&'a [String]>,
    pub keys: PartKeys<'a>,
    /// Whether the statement locks the rows that it finds, or only consults them. If it locks them, only the before images count,
    /// whatever the question's `changes` are. The after images need no check: the statement locks a row whose after image
    /// matches, and so meets its global lock anyway.
    pub row_use: RowUse,
}

/// Which undecided rows a statement has met.
#[must_use]
#[derive(Debug)]
pub enum Met {
    /// No undecided row.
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
pub enum Unknown {
    /// The view has missed a part of the window, as in an election. Any row may have been changed and undone then.
    Gap,
    /// No leader has answered, so the view may not be current.
    NoLeader(CallError),
}

/// A changed row that a statement has met, or may have.
#[derive(Debug)]
pub struct MetRow {
    pub writer: Xid,
    pub branch: BranchId,
    pub state: BranchState,
    pub key: LockKey,
    pub evidence: Evidence,
}

/// What is known of a [`MetRow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    /// The statement may depend on this row, for lack of a proof.
    Images,
    /// The branch's images are not known. The key is one of its keys, and stands for all.
    NoImages,
}

/// How new the view must be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// It has every branch that was registered in the window.
    Window,
    /// It also has every decision until now.
    Decisions,
}

/// The view and the undo records. Unit tests supply their own.
pub trait Branches: Sync {
    /// The branches that the view lists for this question.
    fn seen(
        &self,
        question: &Question<'_>,
        freshness: Freshness,
    ) -> impl Future<Output = Result<Seen, CallError>> + Send;

    /// What is known of the undo record of each of these branches, in their order.
    fn images(&self, branches: &[UndecidedBranch]) -> impl Future<Output = Vec<Images>> + Send;
}

impl Branches for UndecidedRows {
    async fn seen(&self, question: &Question<'_>, freshness: Freshness) -> Result<Seen, CallError> {
        let Question { xid, window, changes, parts, .. } = *question;
        let look = |view: &Database| view.seen_in(window, xid, changes, &parts.iter().map(Part::row_set));
        let tables = || question.tables();
        let seen = if freshness == Freshness::Decisions {
            // Only a round trip to the leader shows that the view has every release.
            Box::pin(self.view().read_confirmed(look)).await?
        } else if window.until == Moment::FUTURE {
            // The window is still open, so the view must be current now. `None` means that these tables have no global locks.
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

/// Finds the undecided rows that a statement has met. It skips the branches in `harmless`, and adds to that set each branch whose
/// images prove it harmless. A later question of the same statement then need not look at them.
pub async fn examine(
    source: &impl Branches,
    constants: &dyn Constants,
    question: &Question<'_>,
    harmless: &mut BTreeSet<BranchId>,
) -> Met {
    if question.parts.is_empty() {
        return Met::Nobody;
    }
    let mut branches = match list(source, question, Freshness::Window).await {
        Ok(branches) => branches,
        Err(unknown) => return Met::Unknown(unknown),
    };
    branches.retain(|seen| !harmless.contains(&seen.branch.id));
    if branches.is_empty() || question.depth == Depth::Keys {
        return Met::of(branches.into_iter().map(|seen| Suspect { seen, record: None }.any_row()).collect());
    }

    let suspects = match Box::pin(with_records(source, question, branches)).await {
        Ok(suspects) => suspects,
        Err(unknown) => return Met::Unknown(unknown),
    };
    let rows = rows_met(&suspects, constants, question);

    // A branch is harmless if the statement has met none of its rows.
    let met = BTreeSet::from_iter(rows.iter().map(|row| row.branch));
    harmless.extend(suspects.iter().map(|suspect| suspect.seen.branch.id).filter(|id| !met.contains(id)));
    Met::of(rows)
}

/// The rows of these branches that a statement may depend on.
pub(crate) fn rows_met(
    suspects: &[Suspect],
    constants: &dyn Constants,
    question: &Question<'_>,
) -> Vec<MetRow> {
    let mut rows =
        Vec::from_iter(suspects.iter().filter(|suspect| suspect.record.is_none()).map(Suspect::any_row));
    for part in question.parts {
        rows.extend(part.rows_met(constants, question.changes, suspects));
    }
    rows
}

/// Like [`examine`] for a read, which goes on without a leader if no undo record concerns it.
pub(crate) async fn examine_read(
    undecided: &UndecidedRows,
    constants: &dyn Constants,
    question: &Question<'_>,
) -> Met {
    let error = match outage(undecided, question).await {
        Some(error) => error,
        None => match examine(undecided, constants, question, &mut BTreeSet::new()).await {
            Met::Unknown(Unknown::NoLeader(error)) => error,
            met => return met,
        },
    };

    // Without a leader, the undo table shows which branches may be undecided. The read cannot wait for them, so it passes only if
    // it has met none of their rows.
    match Box::pin(undecided.suspects_without_leader(question, error.clone())).await {
        Ok(suspects) if rows_met(&suspects, constants, question).is_empty() => Met::Nobody,
        Ok(_) => Met::Unknown(Unknown::NoLeader(error)),
        Err(unknown) => Met::Unknown(unknown),
    }
}

/// The error to assume without asking, if the question needs a leader and no coordinator has answered for a while. `None` if it
/// is worth asking. A replica (`is_read_only`) needs no leader, because the coordinator does not know it. Neither does a question
/// without tables, or about tables that have never had a global lock.
async fn outage(undecided: &UndecidedRows, question: &Question<'_>) -> Option<CallError> {
    let needs_leader = undecided.coordinator().is_in_outage()
        && !undecided.backend.is_read_only()
        && !question.parts.is_empty()
        && !Box::pin(undecided.are_unenlisted(question.tables().as_deref())).await;
    needs_leader.then(|| {
        CallError::Unavailable("no coordinator answers, and an undo record concerns the read".to_owned())
    })
}

impl Question<'_> {
    /// The tables that the question is about. `None` stands for all tables.
    fn tables(&self) -> Option<Vec<String>> {
        self.parts.iter().map(|part| (part.table != ANY_TABLE).then(|| part.table.to_owned())).collect()
    }
}

/// Step 1: the branches that the view has for this question.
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

/// The branches that a read may have seen, with their records, once the view has every decision until now. Without a leader, they
/// come from the undo table.
pub(crate) async fn confirmed_suspects(
    undecided: &UndecidedRows,
    question: &Question<'_>,
) -> Result<Vec<Suspect>, Unknown> {
    let confirmed = async {
        with_records(undecided, question, list(undecided, question, Freshness::Decisions).await?).await
    };
    let error = match outage(undecided, question).await {
        Some(error) => error,
        None => match confirmed.await {
            Err(Unknown::NoLeader(error)) => error,
            answer => return answer,
        },
    };
    Box::pin(undecided.suspects_without_leader(question, error)).await
}

/// A branch that the statement may have seen.
#[derive(Clone)]
pub(crate) struct Suspect {
    pub seen: SeenBranch,
    /// The branch's undo record. `None` if its images cannot be read.
    pub record: Option<Arc<UndoRecord>>,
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

    /// One of the branch's keys, which stands for all its rows.
    fn any_row(&self) -> MetRow {
        self.row(self.seen.branch.keys[0].clone(), Evidence::NoImages)
    }
}

/// Step 2: adds their undo records to these branches, and drops those whose rows nobody can have seen.
///
/// A record is missing before its branch's local commit, and again after the decision. So the leader is asked about
/// such a branch:
///
/// * If it is still active, it has not committed locally, and is dropped.
/// * If it has committed, the view no longer lists it. Its changes are final, so it is dropped too. So are the other branches
///   of its transaction, whose records may still be there. A read that hid only those would show half of the transaction.
/// * Otherwise it becomes a suspect without a record, and any of its rows counts.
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
            // The undo table shows an undo that the view may not have yet.
            Images::Undone(record) => {
                suspects.push(Suspect { seen: SeenBranch { state: BranchState::Undone, ..seen }, record })
            }
            Images::Absent if seen.state == BranchState::Undecided => drop(missing.insert(seen.branch.id)),
            Images::Absent | Images::Unreadable => suspects.push(Suspect { seen, record: None }),
            // The branch was kept from committing locally, so it has changed no row.
            Images::NeverCommitted => {}
        }
    }
    if !missing.is_empty() {
        let current = list(source, question, Freshness::Decisions).await?;
        let still_listed = BTreeSet::from_iter(current.iter().map(|seen| seen.branch.id));
        suspects.retain(|suspect| still_listed.contains(&suspect.seen.branch.id));
        for seen in current {
            let is_active = seen.state == BranchState::Undecided && seen.branch.status == TxStatus::Active;
            if missing.contains(&seen.branch.id) && !is_active {
                suspects.push(Suspect { seen, record: None });
            }
        }
    }
    Ok(suspects)
}

impl<'a> Part<'a> {
    /// The rows that meet these conditions.
    pub(crate) fn matching(conditions: &'a Restricted, columns: Option<&'a [String]>) -> Self {
        Self { conditions: Some(conditions), columns, ..Self::whole(&conditions.entry.name) }
    }

    /// Any row of a table.
    pub(crate) fn whole(table: &'a str) -> Self {
        Self { table, conditions: None, columns: None, keys: PartKeys::All, row_use: RowUse::Consulted }
    }

    /// The rows with these keys, which are all of one table.
    pub(crate) fn of_keys(keys: &'a [LockKey]) -> Self {
        Self { keys: PartKeys::Listed(keys), ..Self::whole(keys[0].table()) }
    }

    /// This part's table, keys and columns, in the form in which the view takes them.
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
    pub(crate) fn is(&self, shape: &Shape) -> bool {
        // Without this table's definition, any table of PostgreSQL may be one of its partitions.
        if self.conditions.is_none()
            && shape.columns.iter().any(|column| matches!(column.kind, ColumnKind::Postgres(_)))
        {
            return true;
        }

        // With the definition, a partition or parent must have only columns that this table has. `may_share_rows` says that this
        // table may have such relatives, and `place_of` finds one of its columns in the record's table.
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

    /// Whether the statement may depend on `effect`, a branch's change of one row. `shape` is the undo record's description of
    /// that row's table.
    pub(crate) fn has_met(
        &self,
        condition: &Condition<'_>,
        changes: Changes,
        shape: &Shape,
        effect: Effect<'_>,
    ) -> bool {
        let versions = match changes {
            _ if self.row_use == RowUse::Locked => Versions::Before,
            Changes::Hiding => Versions::Before,
            Changes::Storable | Changes::Visible => Versions::Both,
        };
        prove_harmless(condition, versions, shape, effect).is_none()
    }

    /// This part's condition with the values of one run, as the proof needs it.
    pub(crate) fn condition(&self, constants: &dyn Constants) -> Condition<'a> {
        match self.conditions {
            Some(rows) => Condition::new(rows, self.columns, constants),
            None => Condition::on_columns(self.columns),
        }
    }

    /// The suspects' rows of this table that the statement may depend on.
    fn rows_met(&self, constants: &dyn Constants, changes: Changes, suspects: &[Suspect]) -> Vec<MetRow> {
        let condition = self.condition(constants);

        // A row's lock key needs the definition of this very table. A PostgreSQL table that inherits from the statement's table
        // gets a part with its own name, but with the conditions and definition of its parent. That definition does not give its
        // key, hence the comparison of the names. Without the definition, one key of the branch stands for all its rows.
        let table = self.conditions.filter(|rows| rows.entry.name == self.table).and_then(Restricted::table);
        let mut rows = Vec::new();
        for suspect in suspects {
            let Some(record) = &suspect.record else { continue };
            let are_its_own = Vec::from_iter(record.tables.iter().map(|shape| self.is(shape)));
            let mut met = record.effects().filter(|effect| {
                let at = effect.row.table as usize;
                are_its_own[at] && self.has_met(&condition, changes, &record.tables[at], *effect)
            });
            let Some(table) = table else {
                rows.extend(met.next().map(|_| suspect.any_row()));
                continue;
            };
            rows.extend(met.map(|Effect { row, .. }| {
                let key = Canonical {
                    index: (&table.key.name).into(),
                    bytes: row.canonical.clone(),
                    shown: row.shown.clone(),
                };
                suspect.row(lock_key(self.table, &key), Evidence::Images)
            }));
        }
        rows
    }
}
