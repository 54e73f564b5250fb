//! The compact form in which older finished transactions are retained.
//!
//! A [`Transaction`] has about twenty allocations. An archived one is a single encoded record, which is decoded only if
//! a request needs it. Records are grouped by the second in which their transaction began, so that a copy of the state for a
//! snapshot shares all groups that do not change.

use super::{Keys, Kind, Millis, SagaId, Transaction};
use atone_protocol::activity::Origin;
use atone_protocol::{BranchId, UndoKey, Xid};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

/// What a record costs beyond its own bytes: its place in a half-full tree node, and the allocator's rounding.
const RECORD_OVERHEAD: u64 = 88;

/// The first lock keys of each branch of a committed transaction. If a database loses that commit in a failover or restore, they
/// tell an operator which rows it had written.
pub(crate) type CommittedRows = Vec<(BranchId, Keys)>;

/// The start of a record, which can be read without the rest.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Header {
    /// `None` if the transaction was rolled back.
    pub committed_at: Option<Millis>,
    /// When its retention ends.
    pub forget_at: Millis,
}

/// A decoded record.
pub(super) struct Archived {
    pub header: Header,
    pub transaction: Transaction,
    pub rows: CommittedRows,
}

/// The stored form of a record. `Transaction` and its branches have fields with `#[serde(skip)]`, which snapshots store
/// separately. A record must be complete by itself, so it has those fields beside the transaction.
#[derive(Serialize, Deserialize)]
struct Stored {
    header: Header,
    transaction: Transaction,
    /// The skipped field of the transaction: the id that its client gave it, if it is a *saga*, a list of calls to services.
    saga: Option<Arc<SagaId>>,
    branches: Vec<StoredBranch>,
    rows: CommittedRows,
}

/// The skipped fields of a branch: the key that signs its undo record, the session that ran it, and how it is finished. They are
/// stored in the order of the transaction's branches.
#[derive(Serialize, Deserialize)]
struct StoredBranch {
    undo_key: Option<UndoKey>,
    origin: Option<Arc<Origin>>,
    kind: Kind,
}

/// One encoded transaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record(Box<[u8]>);

impl Record {
    fn encode(Archived { header, mut transaction, rows }: Archived) -> Self {
        let branches = Vec::from_iter(transaction.branches.values_mut().map(|branch| StoredBranch {
            undo_key: branch.undo_key,
            origin: branch.origin.take(),
            kind: std::mem::take(&mut branch.kind),
        }));
        let stored = Stored { header, saga: transaction.saga.take(), transaction, branches, rows };
        let bytes = postcard::to_stdvec(&stored).expect("all its sequences have a known length");
        // A copy has no spare capacity.
        Self(bytes.as_slice().into())
    }

    pub(crate) fn header(&self) -> Header {
        postcard::from_bytes(&self.0).expect("`encode` wrote the record, and snapshots have a checksum")
    }

    pub(crate) fn decode(&self) -> Archived {
        let Stored { header, mut transaction, saga, branches, rows } =
            postcard::from_bytes(&self.0).expect("`encode` wrote the record, and snapshots have a checksum");
        transaction.saga = saga;
        for (branch, stored) in transaction.branches.values_mut().zip(branches) {
            branch.undo_key = stored.undo_key;
            branch.origin = stored.origin;
            branch.kind = stored.kind;
        }
        Archived { header, transaction, rows }
    }

    fn cost(&self) -> u64 {
        self.0.len() as u64 + RECORD_OVERHEAD
    }
}

/// The archived transactions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Archive {
    /// The records, by the Unix second in which their transaction began. No group is empty.
    groups: BTreeMap<u64, Arc<BTreeMap<Xid, Record>>>,
    count: usize,
    bytes: u64,
}

/// The key of a transaction's group.
fn second(xid: Xid) -> u64 {
    xid.begun_ms() / 1000
}

impl Archive {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The memory that the records take. All nodes compute the same number.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn get(&self, xid: Xid) -> Option<&Record> {
        self.groups.get(&second(xid))?.get(&xid)
    }

    /// Adds a transaction that is not archived yet.
    pub(crate) fn insert(&mut self, xid: Xid, archived: Archived) {
        let record = Record::encode(archived);
        self.count += 1;
        self.bytes += record.cost();
        Arc::make_mut(self.groups.entry(second(xid)).or_default()).insert(xid, record);
    }

    pub(crate) fn remove(&mut self, xid: Xid) -> Option<Archived> {
        let group = Arc::make_mut(self.groups.get_mut(&second(xid))?);
        let record = group.remove(&xid)?;
        if group.is_empty() {
            self.groups.remove(&second(xid));
        }
        self.count -= 1;
        self.bytes -= record.cost();
        Some(record.decode())
    }

    /// All records, ordered by begin time.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Xid, &Record)> {
        self.groups.values().flat_map(|group| group.iter()).map(|(xid, record)| (*xid, record))
    }

    /// The records whose xids lie in this range, in order.
    pub(crate) fn within(
        &self,
        range: RangeInclusive<Xid>,
    ) -> impl DoubleEndedIterator<Item = (Xid, &Record)> {
        let groups = self.groups.range(second(*range.start())..=second(*range.end()));
        groups.flat_map(move |(_, group)| group.range(range.clone())).map(|(xid, record)| (*xid, record))
    }
}
