//! The undecided rows of a database: those that a branch has committed locally, and that may still be undone.
//!
//! The database shows such changes as committed. The true committed state is each table with its undecided rows replaced
//! by their before images. The set is small, so statements can look at it and need not wait for whole tables. The
//! leader lists the branches, and their undo records have the images.

use super::read_committed::UndoMarks;
use crate::{
    backend::{Backend, BackendError, Entry, Stored},
    phase_two::{Signer, SigningKey},
};
use atone_protocol::{
    BranchId, CallError, Client, UndoMark, Xid,
    undecided::{ListUndecided, Scope, Undecided, UndecidedBranch},
};
use atone_undo_log::record::UndoRecord;
use quick_cache::{Weighter, sync::Cache};
use std::sync::Arc;

/// The approximate size of all cached records.
const CACHE_BYTES: u64 = 64 << 20;
const EXPECTED_RECORDS: usize = 1_000;

/// What is known of a listed branch's rows.
#[derive(Debug, Clone)]
pub enum Images {
    /// It has committed locally. Its tables may have been altered since: see [`UndoRecord::adapt`].
    Known(Arc<UndoRecord>),
    /// It has not committed locally, or has finished since it was listed.
    Absent,
    /// It has just been undone.
    Undone,
    /// The record is too large, damaged or another tenant's, or the query has failed. Only its keys are known.
    Unreadable,
}

impl Images {
    /// The key values of the rows that the branch has left in a table. `None` if they are unknown.
    pub fn present_keys(&self, entry: &Entry) -> Option<Vec<Vec<Vec<u8>>>> {
        let record = match self {
            Self::Known(record) => record,
            Self::Absent | Self::Undone => return Some(Vec::new()),
            Self::Unreadable => return None,
        };
        let rows = record.rows.iter().filter(|row| entry.is(&record.tables[row.table as usize]));
        rows.filter(|row| row.after.is_some())
            .map(|row| (!row.key.is_empty()).then(|| row.key.clone()))
            .collect()
    }
}

#[derive(Clone)]
struct RecordSize;

impl Weighter<BranchId, Arc<UndoRecord>> for RecordSize {
    fn weight(&self, _: &BranchId, record: &Arc<UndoRecord>) -> u64 {
        /// The memory of a value, besides its bytes.
        const OVERHEAD: usize = 40;
        let before = record.changes.iter().filter_map(|change| change.before.as_ref());
        let rows = before.chain(record.rows.iter().filter_map(|row| row.after.as_ref()));
        let columns: usize = record.tables.iter().map(|table| table.columns.len()).sum();
        (rows.map(|row| row.size() + row.0.len() * OVERHEAD).sum::<usize>() + (2 * columns + 4) * OVERHEAD)
            as u64
    }
}

/// Access to the undecided rows of one database, for all its sessions.
pub struct UndecidedRows {
    backend: Arc<Backend>,
    coordinator: Client,
    marks: Arc<UndoMarks>,
    /// A record never changes, so an entry stays valid until it is evicted.
    records: Cache<BranchId, Arc<UndoRecord>, RecordSize>,
}

impl UndecidedRows {
    pub fn new(backend: Arc<Backend>, coordinator: Client, marks: Arc<UndoMarks>) -> Self {
        Self {
            backend,
            coordinator,
            marks,
            records: Cache::with_weighter(EXPECTED_RECORDS, CACHE_BYTES, RecordSize),
        }
    }

    /// Whether a coordinator is connected that knows this database.
    pub fn can_list(&self) -> bool {
        self.coordinator.connected() && !self.backend.is_read_only()
    }

    /// A mark from before any read that starts after this call.
    pub fn mark(&self) -> Option<UndoMark> {
        self.marks.known()
    }

    /// The undecided branches of transactions other than `xid`, each with at most `max_keys` of its keys.
    pub async fn list(
        &self,
        xid: Option<Xid>,
        scope: Scope,
        since: Option<UndoMark>,
        max_keys: u32,
    ) -> Result<Undecided, CallError> {
        let request = ListUndecided { xid, resource: self.backend.name().to_owned(), scope, since, max_keys };
        let undecided = self.coordinator.list_undecided(request).await?;
        self.marks.store(undecided.mark);
        Ok(undecided)
    }

    /// The images of each of these branches. It takes one query if any are not cached.
    pub async fn images(&self, branches: &[UndecidedBranch]) -> Vec<Images> {
        let id = |branch: &UndecidedBranch| (branch.xid, branch.id);
        let cached: Vec<_> = branches.iter().map(|branch| self.cached(branch.id)).collect();
        let missing = branches.iter().zip(&cached).filter(|(_, record)| record.is_none());
        let missing: Vec<_> = missing.map(|(branch, _)| id(branch)).collect();
        let mut stored =
            Box::pin(self.backend.first_parts(&missing)).await.inspect_err(|error: &BackendError| {
                tracing::debug!(%error, "cannot read the undo records of undecided branches");
            });
        let images = branches.iter().zip(cached).map(|(branch, cached)| match (cached, &mut stored) {
            (Some(record), _) => Images::Known(record),
            (None, Ok(stored)) => {
                stored.remove(&id(branch)).map_or(Images::Absent, |stored| self.decode(branch, stored))
            }
            (None, Err(_)) => Images::Unreadable,
        });
        images.collect()
    }

    /// The record of a branch, if it was read earlier. The branch may have finished since.
    pub fn cached(&self, branch: BranchId) -> Option<Arc<UndoRecord>> {
        self.records.get(&branch)
    }

    fn decode(&self, branch: &UndecidedBranch, (status, parts): Stored) -> Images {
        let key = branch.undo_key.map_or(SigningKey::Unsigned, SigningKey::Known);
        let signer = Signer { xid: branch.xid, branch: branch.id, resource: self.backend.name(), key };
        match status.as_str() {
            "GUARD" => Images::Absent,
            "UNDONE" => Images::Undone,
            _ => signer.decode(parts).map(Arc::new).map_or(Images::Unreadable, |record| {
                self.records.insert(branch.id, record.clone());
                Images::Known(record)
            }),
        }
    }
}
