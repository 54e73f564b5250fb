//! Which writes need a global transaction, and which tables stay outside all of them.
//!
//! `WriteRules` has the keys of one `[[database]]` that decide how statements are checked, with their defaults applied. A *local
//! write* is a write outside any global transaction. An *excluded* table is never locked or undone. A *sequence table* is one
//! from which a library such as Hibernate takes blocks of ids. It is excluded by default, because an undo would hand out those
//! ids twice.

use super::counter::{self, Counter};
use crate::names::is_name;
use crate::names::names_table;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// The rules of one database.
#[derive(Debug, Clone, Default)]
pub struct WriteRules {
    /// `local_writes = "refuse"`: every local write fails.
    pub(crate) refuse_all: bool,
    /// `local_writes = "pass"`: local writes are not checked for global locks.
    pub(crate) passes_all: bool,
    /// `late_writes = "refuse"`: a write fails if its xid comes from a request's tracing headers, and that global transaction has
    /// already committed. Without this setting, it runs as a local write.
    pub refuses_late_writes: bool,
    /// `after_lost_commits = "refuse"`: no session joins a global transaction until an operator has acknowledged a loss of
    /// commits, as by a failover or a restore.
    pub refuses_after_loss: bool,
    /// `require_xid`: the accounts and tables whose local writes fail.
    pub(crate) required: Vec<Required>,
    /// `exclude_tables`.
    pub(crate) excluded: Vec<String>,
    /// `exclude_sequence_tables`.
    pub excludes_sequence_tables: bool,
    /// Whether the database is PostgreSQL, where `exclude_sequence_tables` goes by a table's name.
    pub(crate) is_postgres: bool,
    /// `check_own_writes`: a statement fails if it may miss a prepared XA branch of its own global transaction.
    pub checks_own_writes: bool,
    /// The default isolation of plain reads.
    pub isolation: super::Isolation,
    /// `read_wait_ms`: how long after its first branch an undecided transaction delays reads, before they use its before images.
    pub read_wait: std::time::Duration,
    /// `strict`: whether a global transaction that has not chosen for itself is strict. A strict one cannot commit after a write
    /// has failed because of Atone, unless that write is repeated.
    pub is_strict_by_default: bool,
    /// The columns that are declared as counters. An undo reverses the addition, instead of restoring the old value.
    pub counters: Vec<Counter>,
    /// The columns that the application's optimistic locks compare. An undo advances them, instead of setting them back.
    pub version_columns: Vec<super::VersionColumn>,
}

/// An entry of `require_xid`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "expected an account, or { table = \"name\" } with an optional account")]
pub(crate) enum Required {
    /// All writes of an account.
    Account(String),
    Table(RequiredTable),
}

/// The writes to a table, by one account or by all.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RequiredTable {
    table: String,
    account: Option<String>,
}

impl Required {
    fn account(&self) -> Option<&str> {
        match self {
            Self::Account(account) => Some(account),
            Self::Table(table) => table.account.as_deref(),
        }
    }

    fn table(&self) -> Option<&str> {
        match self {
            Self::Account(_) => None,
            Self::Table(table) => Some(&table.table),
        }
    }
}

impl WriteRules {
    /// Validates the rules. The error is a message for the operator.
    pub(crate) fn check(&self) -> Result<(), String> {
        counter::check(&self.counters)?;
        super::version_column::check(&self.version_columns, &self.counters)?;
        let excluded = self.excluded.iter().map(|table| ("exclude_tables", table.as_str()));
        let mut tables = excluded.chain(self.required_tables().map(|table| ("require_xid", table)));
        if let Some((key, table)) = tables.find(|(_, table)| !table.splitn(2, '.').all(is_name)) {
            return Err(format!(
                "{key}: {table:?} is not a name; write table or schema.table, without quotes or wildcards"
            ));
        }

        // An account is `user` or `user@host`, without quotes.
        let is_account = |account: &&str| {
            is_name(account.rsplit_once('@').map_or(account, |(user, _)| user)) && !account.contains('\'')
        };
        match self.required_accounts().find(|account| !is_account(account)) {
            Some(account) => Err(format!(
                "require_xid: {account:?} is not an account name; for all accounts, set local_writes = \"refuse\""
            )),
            None => Ok(()),
        }
    }

    /// The settings that decide what is protected, as text by key. If the proxies of a database differ in one, a write's protection
    /// depends on the proxy that it happens to reach. Equal texts mean equal settings, whatever the order of a list.
    pub fn safety_settings(&self) -> BTreeMap<String, String> {
        fn list(items: impl Iterator<Item = String>) -> String {
            format!("[{}]", Vec::from_iter(BTreeSet::from_iter(items)).join(", "))
        }
        let refuse_or = |refuses: bool, other: &str| if refuses { "refuse" } else { other }.to_owned();
        let required = |one: &Required| {
            let account = one.account().unwrap_or("any account");
            let table = one.table().unwrap_or("any table");
            format!("{account} in {table}")
        };

        // `shared` is the direction of the updates that may share a row's lock. `ignored` has the columns that no undo restores.
        let counter = |one: &Counter| {
            let others = list(one.ignored().map(ToString::to_string));
            format!("{}.{} ({:?}, ignoring {others})", one.table, one.column, one.shared)
        };
        let versions = self.version_columns.iter().map(|one| format!("{}.{}", one.table, one.column));
        let reads_committed = self.isolation == super::Isolation::ReadCommitted;
        let settings = [
            ("local_writes", refuse_or(self.refuse_all, if self.passes_all { "pass" } else { "guard" })),
            ("late_writes", refuse_or(self.refuses_late_writes, "local")),
            ("after_lost_commits", refuse_or(self.refuses_after_loss, "serve")),
            ("require_xid", list(self.required.iter().map(required))),
            ("exclude_tables", list(self.excluded.iter().cloned())),
            ("exclude_sequence_tables", self.excludes_sequence_tables.to_string()),
            ("check_own_writes", self.checks_own_writes.to_string()),
            ("isolation", if reads_committed { "read_committed" } else { "read_uncommitted" }.to_owned()),
            ("strict", self.is_strict_by_default.to_string()),
            ("counter", list(self.counters.iter().map(counter))),
            ("version_column", list(versions)),
        ];
        settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Whether any account needs an xid for any write.
    pub fn may_require_xid(&self) -> bool {
        self.refuse_all || !self.required.is_empty()
    }

    /// Whether this account needs an xid for all its writes.
    pub fn requires_xid(&self, account: &str) -> bool {
        self.refuse_all
            || self.required.iter().any(|one| one.table().is_none() && one.account() == Some(account))
    }

    /// The tables that `require_xid` names, as it lists them.
    pub fn required_tables(&self) -> impl Iterator<Item = &str> {
        self.required.iter().filter_map(Required::table)
    }

    /// The accounts that `require_xid` names, as it lists them.
    pub fn required_accounts(&self) -> impl Iterator<Item = &str> {
        self.required.iter().filter_map(Required::account)
    }

    /// The tables, as `require_xid` lists them, that this account may write only with an xid.
    pub fn tables_required_of<'a>(&'a self, account: &'a str) -> impl Iterator<Item = &'a str> {
        let own =
            self.required.iter().filter(move |one| one.account().is_none_or(|listed| listed == account));
        own.filter_map(Required::table)
    }

    /// Whether `require_xid` names `schema.table`, for any account.
    pub fn may_require_xid_in(&self, table: &str) -> bool {
        self.required_tables().any(|listed| Self::names(listed, table))
    }

    /// The tables of `exclude_tables`, as it lists them.
    pub fn excluded(&self) -> &[String] {
        &self.excluded
    }

    /// Whether `schema.table` is never locked or undone.
    ///
    /// The tables of published messages (`outbox`) and of handled calls (`barrier`) are always excluded. The other tables of the
    /// schema `atone` never are, whatever is listed.
    pub fn excludes(&self, table: &str) -> bool {
        matches!(table, "atone.outbox" | "atone.barrier")
            || !table.starts_with("atone.") && self.excluded.iter().any(|listed| Self::names(listed, table))
            || self.excludes_as_sequence_table(table)
    }

    /// Whether `exclude_sequence_tables` covers `schema.table` by its name alone. That is so only for `hibernate_sequences` on
    /// PostgreSQL. Other sequence tables are recognized by their definitions, in `Entry::is_sequence_table`.
    ///
    /// On MySQL, Hibernate's columns, such as `next_val`, are enough to mark one. On PostgreSQL, Hibernate normally uses real
    /// sequences, so a table with those columns and another name may hold invoice numbers, which must have no gaps.
    pub fn excludes_as_sequence_table(&self, table: &str) -> bool {
        self.is_postgres && self.excludes_sequence_tables && Self::names("hibernate_sequences", table)
    }

    /// Whether a listed table means `schema.table`.
    pub fn names(listed: &str, table: &str) -> bool {
        names_table(listed, table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(accounts: &[&str], excluded: &[&str]) -> WriteRules {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let required = accounts.iter().map(|account| Required::Account((*account).to_owned())).collect();
        WriteRules { required, excluded: owned(excluded), ..WriteRules::default() }
    }

    #[test]
    fn a_table_without_a_schema_is_excluded_in_all_but_the_proxys() {
        let rules = rules(&[], &["undo_log", "shop.audit"]);
        assert!(rules.excludes("shop.undo_log") && rules.excludes("shop.audit"));
        assert!(
            !rules.excludes("atone.undo_log")
                && !rules.excludes("bank.audit")
                && !rules.excludes("shop.Audit")
        );
    }

    #[test]
    fn patterns_and_empty_names_are_errors() {
        assert_eq!(rules(&["app", "app@%", "me@example.com"], &["a", "a.b"]).check(), Ok(()));
        for name in ["", "audit_*", "shop.", "`a`", " a"] {
            assert!(rules(&[], &[name]).check().is_err(), "{name}");
        }
        for name in ["", "*", "'app'@'%'"] {
            assert!(rules(&[name], &[]).check().is_err(), "{name}");
        }
    }
}
