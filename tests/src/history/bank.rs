//! The history of a bank: transfers, and audits of all accounts. No rollback may create or lose money.

use super::anomaly::{Anomaly, Kind};
use super::model::Outcome;
use std::collections::BTreeMap;

/// Balances by account.
pub type Balances = BTreeMap<String, i64>;

/// A transfer between accounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// The transaction.
    pub name: String,
    /// The amount added to each account. The sum is zero.
    pub moves: Vec<(String, i64)>,
    /// Its outcome.
    pub outcome: Outcome,
}

/// A complete history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bank {
    /// The initial balances.
    pub opening: Balances,
    /// In any order.
    pub transfers: Vec<Transfer>,
    /// The transactions that read all accounts under locks, with the balances that they saw.
    pub audits: Vec<(String, Balances)>,
    /// The final balances.
    pub closing: Balances,
}

impl Bank {
    /// Finds all anomalies.
    pub fn check(&self) -> Vec<Anomaly> {
        let total = |balances: &Balances| balances.values().sum::<i64>();
        let right = total(&self.opening);
        let mut wrong = Vec::new();
        for (name, seen) in self.audits.iter().chain([&("the end".to_owned(), self.closing.clone())]) {
            if total(seen) != right {
                wrong
                    .push((Kind::Money, format!("{name} counted {} and not {right}: {seen:?}", total(seen))));
            }
        }
        let blocked = self.transfers.iter().filter(|t| t.outcome == Outcome::Blocked);
        wrong.extend(blocked.map(|t| (Kind::Blocked, format!("{} cannot be rolled back", t.name))));
        if self.transfers.iter().all(|transfer| transfer.outcome != Outcome::Unknown) {
            let mut expected = self.opening.clone();
            let committed = self.transfers.iter().filter(|transfer| transfer.outcome == Outcome::Committed);
            for (account, amount) in committed.flat_map(|transfer| &transfer.moves) {
                *expected.entry(account.clone()).or_default() += amount;
            }
            for (account, balance) in &expected {
                let found = self.closing.get(account);
                if found != Some(balance) {
                    let description =
                        format!("{account} should hold {balance} in the end, and holds {found:?}");
                    wrong.push((Kind::Money, description));
                }
            }
        }
        wrong.into_iter().map(|(kind, description)| Anomaly::new(kind, description, None)).collect()
    }
}
