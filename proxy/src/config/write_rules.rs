//! Which writes need a global transaction, and which tables stay outside all of them.

use super::counter::{self, Counter};

/// The rules of one database.
#[derive(Debug, Clone, Default)]
pub struct WriteRules {
    /// `local_writes = "refuse"`.
    pub(super) refuse_all: bool,
    /// `late_writes = "refuse"`.
    pub refuses_late_writes: bool,
    /// `require_xid`.
    pub(super) accounts: Vec<String>,
    /// `exclude_tables`.
    pub(super) excluded: Vec<String>,
    pub counters: Vec<Counter>,
}

pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty() && name.trim() == name && !name.contains(['*', '%', '`', '"'])
}

impl WriteRules {
    pub(super) fn check(&self) -> Result<(), String> {
        counter::check(&self.counters)?;
        if let Some(table) = self.excluded.iter().find(|table| !table.splitn(2, '.').all(is_name)) {
            return Err(format!(
                "exclude_tables: {table:?} is not a name; write table or schema.table, without quotes or wildcards"
            ));
        }
        let is_account = |account: &&String| {
            is_name(account.rsplit_once('@').map_or(account, |(user, _)| user)) && !account.contains('\'')
        };
        match self.accounts.iter().find(|account| !is_account(account)) {
            Some(account) => Err(format!(
                "require_xid: {account:?} is not an account name; for all accounts, set local_writes = \"refuse\""
            )),
            None => Ok(()),
        }
    }

    /// Whether any account needs an xid to write.
    pub fn may_require_xid(&self) -> bool {
        self.refuse_all || !self.accounts.is_empty()
    }

    /// Whether this account needs an xid to write.
    pub fn requires_xid(&self, account: &str) -> bool {
        self.refuse_all || self.accounts.iter().any(|listed| listed == account)
    }

    /// The tables as the configuration lists them.
    pub fn excluded(&self) -> &[String] {
        &self.excluded
    }

    /// Whether `schema.table` is never locked or undone.
    pub fn excludes(&self, table: &str) -> bool {
        matches!(table, "atone.outbox" | "atone.barrier")
            || !table.starts_with("atone.") && self.excluded.iter().any(|listed| Self::names(listed, table))
    }

    /// Whether an entry of `exclude_tables` means `schema.table`.
    pub fn names(listed: &str, table: &str) -> bool {
        listed == table || table.split_once('.').is_some_and(|(_, name)| name == listed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(accounts: &[&str], excluded: &[&str]) -> WriteRules {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        WriteRules { accounts: owned(accounts), excluded: owned(excluded), ..WriteRules::default() }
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
