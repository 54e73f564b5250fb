//! The undecided branches of a table: those that hold global locks there and may still be undone.
//!
//! The leader knows their keys and which columns they have changed, but no values. A proxy reads the values from the branches'
//! undo records. It lists the branches from its *lock view*, its own copy of the global locks.

use crate::{BranchId, LockKey, TxStatus, UndoKey, Xid};
use std::sync::Arc;

/// The most keys in one list.
pub const MAX_LISTED_KEYS: usize = 20_000;

/// Some columns of one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableColumns {
    /// The table, as lock keys name it.
    pub table: String,
    /// The names as the catalog spells them. `None` stands for whole rows.
    pub columns: Option<Vec<String>>,
}

impl TableColumns {
    /// Whether both have a column in common. Whole rows overlap with any list of columns, even an empty one: a condition without
    /// columns still depends on which rows exist.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.table == other.table
            && match (&self.columns, &other.columns) {
                (Some(ours), Some(theirs)) => ours.iter().any(|column| theirs.contains(column)),
                (None, _) | (_, None) => true,
            }
    }
}

/// Which branches to list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// Those with keys in these tables.
    Tables(Vec<String>),
    /// Those with keys in any table.
    Everything,
    /// Those that hold one of these keys.
    Keys(Vec<LockKey>),
    /// Those that may have deleted rows or changed these columns.
    Changed(Arc<[TableColumns]>),
}

/// A branch that may still be undone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndecidedBranch {
    /// Its transaction.
    pub xid: Xid,
    /// Its id.
    pub id: BranchId,
    /// The status of its transaction.
    pub status: TxStatus,
    /// The secret with which its undo record is signed. `None` if the record is unsigned or belongs to another tenant.
    pub undo_key: Option<UndoKey>,
    /// Its exclusive keys in the requested tables.
    pub keys: Vec<LockKey>,
    /// Its shared keys there.
    pub shared: Vec<LockKey>,
    /// Further keys were left out.
    pub has_more_keys: bool,
    /// The database's id of the connection that has written it. It is 0 if an earlier leader has registered the branch.
    pub session: u64,
}

/// What a locally committed branch has overwritten. Rows that it has inserted do not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BranchChanges {
    /// Its transaction.
    pub xid: Xid,
    /// The branch.
    pub branch: BranchId,
    /// The changed columns of each table, or whole rows if it has deleted some.
    pub tables: Vec<TableColumns>,
}
