//! The version order of each list. It comes from the final state, or from the longest read if that is unknown.

use super::anomaly::{Anomaly, Kind};
use super::model::{History, Key, Op, Outcome, Transaction, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The lists of a history, and the writer of each value.
pub(super) struct Orders<'a> {
    pub history: &'a History,
    /// The transaction index by list and value.
    writers: BTreeMap<(&'a Key, Value), usize>,
    /// The lists as they were observed.
    found: BTreeMap<&'a Key, &'a [Value]>,
    /// The lists without rolled-back values.
    pub committed: BTreeMap<&'a Key, Vec<Value>>,
}

impl<'a> Orders<'a> {
    pub(crate) fn of(history: &'a History) -> Self {
        let mut writers = BTreeMap::new();
        let mut found: BTreeMap<&Key, &[Value]> = BTreeMap::new();
        for (number, transaction) in history.transactions.iter().enumerate() {
            for op in &transaction.ops {
                if let Op::Append(key, value) = op {
                    let before = writers.insert((key, *value), number);
                    assert!(
                        before.is_none(),
                        "{value} is appended to {key} twice, so the history is invalid"
                    );
                }
            }
            for (_, key, list) in transaction.locking_reads() {
                let longest = found.entry(key).or_default();
                if list.len() > longest.len() {
                    *longest = list;
                }
            }
        }
        found.extend(history.end.iter().map(|(key, list)| (key, list.as_slice())));
        let mut orders = Self { history, writers, found, committed: BTreeMap::new() };
        let committed = |key: &'a Key, list: &[Value]| {
            let list = list.iter().copied().filter(|value| orders.is_committed(key, *value));
            (key, list.collect::<Vec<_>>())
        };
        orders.committed = orders.found.iter().map(|(key, list)| committed(key, list)).collect();
        orders
    }

    /// The transaction that appended this value.
    pub(crate) fn writer(&self, key: &'a Key, value: Value) -> Option<usize> {
        self.writers.get(&(key, value)).copied()
    }

    pub(crate) fn transaction(&self, number: usize) -> &'a Transaction {
        &self.history.transactions[number]
    }

    /// A transaction with an unknown outcome counts as committed if one of its values is present.
    pub(crate) fn has_committed(&self, number: usize) -> bool {
        let transaction = self.transaction(number);
        match transaction.outcome {
            Outcome::Committed => true,
            Outcome::RolledBack | Outcome::Blocked => false,
            Outcome::Unknown => transaction.ops.iter().any(|op| match op {
                Op::Append(key, value) => self.found.get(key).is_some_and(|list| list.contains(value)),
                Op::Read(..) => false,
            }),
        }
    }

    fn is_committed(&self, key: &'a Key, value: Value) -> bool {
        self.writer(key, value).is_some_and(|writer| self.has_committed(writer))
    }

    /// All reads with their readers. The final state has no reader.
    fn reads(&self) -> impl Iterator<Item = (Option<&'a Transaction>, bool, &'a Key, &'a [Value])> {
        let end = self.history.end.iter().map(|(key, list)| (None, true, key, list.as_slice()));
        let all = self.history.transactions.iter().flat_map(|transaction| {
            transaction.ops.iter().filter_map(move |op| match op {
                Op::Read(reading, key, list) => {
                    Some((Some(transaction), reading.is_locking(), key, list.as_slice()))
                }
                Op::Append(..) => None,
            })
        });
        all.chain(end)
    }

    /// Values that no read of any kind may return.
    pub(crate) fn malformed(&self) -> Vec<Anomaly> {
        let mut anomalies = Vec::new();
        for (who, _, key, list) in self.reads() {
            let name = who.map_or("the end", |transaction| &transaction.name);
            let mut seen = BTreeSet::new();
            for value in list {
                if self.writer(key, *value).is_none() {
                    let description = format!("{name} read {key} with {value} in it, which nobody appended");
                    anomalies.push(Anomaly::new(Kind::Unwritten, description, who));
                }
                if !seen.insert(value) {
                    let description = format!("{name} read {key} with {value} in it twice");
                    anomalies.push(Anomaly::new(Kind::Duplicate, description, who));
                }
            }
        }
        anomalies
    }

    /// Incompatible reads. Without rolled-back values, each read must be a prefix of the whole list.
    pub(crate) fn incompatible(&self) -> Vec<Anomaly> {
        let locking_reads = self.reads().filter(|(_, locking_reads, ..)| *locking_reads);
        let wrong = locking_reads.filter_map(|(who, _, key, list)| {
            let whole = self.committed.get(key)?;
            let read: Vec<Value> =
                list.iter().copied().filter(|value| self.is_committed(key, *value)).collect();
            // A transaction's reads of its own writes do not count until it commits.
            let fits = whole.starts_with(&read) || who.is_some_and(|t| t.outcome != Outcome::Committed);
            let name = who.map_or("the end", |transaction| &transaction.name);
            let description = || format!("{name} read {key} as {read:?}, which is not a prefix of {whole:?}");
            (!fits).then(|| Anomaly::new(Kind::IncompatibleOrder, description(), who))
        });
        wrong.collect()
    }

    /// Committed values that are missing from the final state.
    pub(crate) fn lost(&self) -> Vec<Anomaly> {
        let committed = self.history.transactions.iter().filter(|t| t.outcome == Outcome::Committed);
        let appends =
            committed.flat_map(|transaction| transaction.ops.iter().map(move |op| (transaction, op)));
        let lost = appends.filter_map(|(transaction, op)| {
            let Op::Append(key, value) = op else { return None };
            let end = self.history.end.get(key)?;
            let name = &transaction.name;
            let description =
                || format!("{name} appended {value} to {key} and committed, and in the end it is not there");
            (!end.contains(value)).then(|| Anomaly::new(Kind::LostAppend, description(), Some(transaction)))
        });
        lost.collect()
    }

    /// The observed values of a list, each with its writer.
    pub(crate) fn found(&self, key: &'a Key) -> Vec<(Value, Option<usize>)> {
        let list = self.found.get(key).copied().unwrap_or_default();
        list.iter().map(|value| (*value, self.writer(key, *value))).collect()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a Key> {
        self.found.keys().copied()
    }
}
