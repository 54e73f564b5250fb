//! The bodies of `/v1/losses`: databases that have gone back in time.
//!
//! A *loss* is a failover or a restore after which a database lacks commits. A committed global transaction may then have lost
//! its branch there. A rolled-back one may have lost its undo, so that its changes *come back*.
//!
//! The field `returned` has the transactions whose changes came back. `Loss::since` is a time: the new primary has every global
//! transaction that had committed by then. The coordinator retains finished transactions only for a while. A loss is `incomplete`
//! if it has already forgotten some commits after `since`, so that its list may lack lost transactions.
//!
//! A branch of *messages* stands for rows in the outbox table. It leaves no record that would show whether the new primary has
//! it, so it is marked as `lost` although it may have survived.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The losses, newest first.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Losses {
    pub losses: Vec<Loss>,
}

/// A new primary that lacked commits.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Loss {
    /// Its number.
    pub loss: u64,
    pub resource: String,
    /// The new primary's identity.
    pub server: String,
    /// It has every global transaction that had committed by then.
    pub since: String,
    pub noticed_at: String,
    /// The loss is older than what was retained, so further transactions are affected.
    pub incomplete: bool,
    pub lost_count: usize,
    pub returned_count: usize,
    /// Null until an operator acknowledges it.
    pub acknowledged_by: Option<String>,
}

/// A loss with its transactions.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LossDetails {
    #[serde(flatten)]
    pub summary: Loss,
    /// The committed transactions that have lost a branch.
    pub lost: Vec<LostTransaction>,
    /// The rolled-back transactions whose changes came back.
    pub returned: Vec<ReturnedTransaction>,
}

/// A committed transaction that is half-done.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LostTransaction {
    pub xid: String,
    pub name: String,
    pub committed_at: String,
    pub branches: Vec<LostBranch>,
}

/// One of its branches, on any database.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LostBranch {
    pub branch: String,
    pub resource: String,
    pub kind: String,
    /// The new primary lacks it. For messages: it may.
    pub lost: bool,
    /// The number of its locks.
    pub keys: u64,
    /// Its first 16 keys. They are kept for the first 10,000 transactions of a loss. An XA branch has none.
    pub rows: Vec<LostRow>,
    /// Its first writes without their literals, while the leader still has them.
    pub statements: Vec<String>,
}

/// A rolled-back transaction whose changes came back.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReturnedTransaction {
    pub xid: String,
    /// `rolled_back` once it is undone again, `rolling_back`, `blocked`, or `orphan` if `atone orphans` must undo it.
    pub status: String,
}

/// The key of a row that a branch has written.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LostRow {
    pub table: String,
    pub index: String,
    pub key: String,
}
