//! The status of a global transaction, and the coordinator's refusals.

use crate::{LockKey, Xid};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The externally visible status of a global transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxStatus {
    /// Undecided. Branches may register.
    Active,
    /// Committed. Locks are released; undo records may still await deletion.
    Committed,
    /// Rollback is decided, and the branches are being undone.
    RollingBack,
    /// A branch cannot be undone, usually because of a dirty write. An operator must resolve it.
    Blocked,
    /// Every branch is undone.
    RolledBack,
}

impl TxStatus {
    /// The name used in SQL results, JSON and tables.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Committed => "committed",
            Self::RollingBack => "rolling_back",
            Self::Blocked => "blocked",
            Self::RolledBack => "rolled_back",
        }
    }
}

impl fmt::Display for TxStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why the coordinator refused a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The transaction never began, or is no longer retained.
    #[error("no such global transaction")]
    Unknown,
    /// The transaction is already decided, so no branch can register.
    #[error("the global transaction is already {status}{}", because(.reason))]
    Finished {
        /// Its status.
        status: TxStatus,
        /// The rollback reason, or empty.
        reason: String,
    },
    /// Another transaction holds a key. No lock was taken. The text shows only the start of the holder's xid, because a client
    /// that knew the whole xid could commit or roll back that transaction.
    #[error("{}.{} ({}) is locked by global transaction {} ({holder_status}{}{blocked}){}", key.table(), key.index(), key.shown(), holder.prefix(), if .blocked.is_empty() { "" } else { ": " }, describe_cycle(.deadlock))]
    Conflict {
        /// The key.
        key: LockKey,
        /// The transaction that holds it.
        holder: Xid,
        /// The holder's status.
        holder_status: TxStatus,
        /// The wait-for cycle, starting with the caller. Empty unless this is a deadlock.
        deadlock: Vec<String>,
        /// A remark on the holder, usually empty. It says why the holder's rollback is blocked, as far as the caller may know. Or
        /// it says that the holder is idle, or that it locks the whole table because one of the two transactions writes through
        /// Seata's client library and the other through a proxy.
        blocked: Box<str>,
    },
    /// A branch failed, so the transaction can only be rolled back.
    #[error("the global transaction was rolled back: {reason}")]
    RollbackOnly {
        /// Which branch, and why.
        reason: String,
    },
    /// Another account has begun the transaction. It stays undecided.
    #[error("only the account that began it, or an operator, may commit it (commit_by = \"creator\")")]
    NotCreator,
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The transaction has read a change that was rolled back or stays undecided, so it can commit no write. A new transaction may succeed.
    #[error("{reason}")]
    ReadUndone {
        /// Which read, and whose change.
        reason: String,
    },
}

fn describe_cycle(deadlock: &[String]) -> String {
    let Some(first) = deadlock.first() else { return String::new() };
    let all: Vec<_> = deadlock.iter().chain([first]).map(String::as_str).collect();
    format!("; deadlock: {}", all.join(" waits for "))
}

fn because(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(" ({reason})") }
}
