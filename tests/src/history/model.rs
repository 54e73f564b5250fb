//! Transactions, their operations and their outcomes.

use std::collections::BTreeMap;

/// A list's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub String);

/// A list element. Each occurs only once in a history.
pub type Value = u64;

/// The kind of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// SELECT … FOR UPDATE or FOR SHARE.
    Locking,
    /// A plain read.
    Checked,
    /// A plain read at `read_uncommitted`.
    Uncommitted,
}

impl Reading {
    /// Whether it sees only committed data, which stays unchanged until the reader ends.
    pub fn is_locking(self) -> bool {
        match self {
            Self::Locking => true,
            Self::Checked | Self::Uncommitted => false,
        }
    }

    /// Whether it sees only committed data.
    pub fn sees_only_committed(self) -> bool {
        match self {
            Self::Locking | Self::Checked => true,
            Self::Uncommitted => false,
        }
    }
}

/// An operation that the server acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// An append to a list.
    Append(Key, Value),
    /// A read, with its result.
    Read(Reading, Key, Vec<Value>),
}

/// The outcome of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It is committed.
    Committed,
    /// It is rolled back.
    RolledBack,
    /// Its rollback is blocked.
    Blocked,
    /// The client never learned the outcome.
    Unknown,
}

/// A transaction, global or local.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// One word.
    pub name: String,
    /// In order.
    pub ops: Vec<Op>,
    /// Its outcome.
    pub outcome: Outcome,
}

impl Transaction {
    /// What it appended to this list, in order.
    pub fn appended<'a>(&'a self, to: &'a Key) -> impl DoubleEndedIterator<Item = Value> + 'a {
        self.ops.iter().filter_map(move |op| match op {
            Op::Append(key, value) if key == to => Some(*value),
            Op::Append(..) | Op::Read(..) => None,
        })
    }

    /// Its reads of committed data. Others may have written since.
    pub fn decided(&self) -> impl Iterator<Item = (&Key, &[Value])> {
        self.ops.iter().filter_map(|op| match op {
            Op::Read(reading, key, list) if reading.sees_only_committed() => Some((key, list.as_slice())),
            Op::Append(..) | Op::Read(..) => None,
        })
    }

    /// Its locking reads, each with its index among the operations.
    pub fn locking_reads(&self) -> impl Iterator<Item = (usize, &Key, &[Value])> {
        self.ops.iter().enumerate().filter_map(|(at, op)| match op {
            Op::Read(reading, key, list) if reading.is_locking() => Some((at, key, list.as_slice())),
            Op::Append(..) | Op::Read(..) => None,
        })
    }
}

/// A complete history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct History {
    /// In any order.
    pub transactions: Vec<Transaction>,
    /// The final state of the lists.
    pub end: BTreeMap<Key, Vec<Value>>,
}
