//! What the proxy knows of a session's settings. The server reports some before a ReadyForQuery. The proxy's own, such as
//! `atone.lock_wait`, are queried. A *batch* is the client's messages up to a Sync.
//!
//! `COPIED_SETTINGS` are those that an undo must reproduce, such as the time zone, because a table's expressions may depend on
//! them. The undo record has only the value that each has at the commit. So this module also notices a change after a write of
//! the branch, and the commit then fails if a written table has such expressions. It does not notice a change in the batch of the
//! first write, which may have come before that write.

use crate::statement::{ENCODING, LOCK_WAIT, STRINGS, Statement, Strings, Syntax};
use atone_proxy_branch::ClientError;
use atone_proxy_database::COPIED_SETTINGS;
use atone_proxy_io::wire::postgres::{Rows, startup::Startup, text_at};
use atone_proxy_isolation::lock_wait;
use atone_sql::postgres::Multibyte;
use std::{collections::BTreeMap, time::Duration};

/// One session's settings.
pub(crate) struct SessionSettings {
    /// The role that the client authenticated as.
    pub account: String,
    /// The values of the server's ParameterStatus messages.
    parameters: BTreeMap<String, String>,
    /// The values that most statements need, computed from `parameters`.
    derived: Derived,
    /// A statement may have changed the client encoding, which the server reports only at the next Sync.
    recoded: bool,
    /// Whether the open local transaction has written under an xid, and in which batch it first did.
    writes: GlobalWrites,
    /// The old values of those [`COPIED_SETTINGS`] that have changed after such a write, each with its name.
    replaced_after_write: Vec<(String, String)>,
    /// Whether the session may enter global transactions. The error describes the session, for the refusal (see the function
    /// `fit`).
    pub fit: Result<(), String>,
    /// The session's local writes are checked for global locks.
    pub checks_writes: bool,
    /// The session may write only with an xid, so its local writes are refused.
    pub requires_xid: bool,
    /// The tables that the session may write only with an xid, as the configuration lists them.
    pub required_tables: Vec<String>,
    /// The last value seen of `atone.lock_wait`, which limits the wait for global locks.
    pub lock_wait: Option<Duration>,
}

/// When the open local transaction has first written under an xid.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GlobalWrites {
    None,
    /// The server reports a setting only at the end of a batch. So a change that it reports for this one may have come before the
    /// write.
    InThisBatch,
    InEarlierBatch,
}

/// Values that are computed once from the reported parameters: the server's major version, how it lexes texts, and the client
/// encoding.
struct Derived {
    major: u32,
    syntax: Syntax,
    encoding: Option<String>,
}

impl Derived {
    fn of(parameters: &BTreeMap<String, String>) -> Self {
        let get = |name: &str| parameters.get(name).map(String::as_str);
        let major =
            get("server_version").and_then(|version| version.split(|c: char| !c.is_ascii_digit()).next());
        let reported_standard = get(STRINGS) != Some("off");
        let strings = if reported_standard { Strings::Standard } else { Strings::Escaped };
        Self {
            major: major.and_then(|major| major.parse().ok()).unwrap_or(0),
            syntax: Syntax { strings, reported_standard, wide: get(ENCODING).and_then(Multibyte::named) },
            encoding: get(ENCODING).map(str::to_owned),
        }
    }
}

impl SessionSettings {
    /// `checks_writes`: the database or the account is configured to check local writes.
    pub(crate) fn new(
        fit: Result<(), String>,
        checks_writes: bool,
        parameters: BTreeMap<String, String>,
    ) -> Self {
        let account = String::new();

        // A replication connection, or a session in another database, is not checked.
        let checks_writes = checks_writes && fit.is_ok();
        Self {
            account,
            derived: Derived::of(&parameters),
            parameters,
            fit,
            checks_writes,
            requires_xid: false,
            required_tables: Vec::new(),
            lock_wait: None,
            recoded: false,
            writes: GlobalWrites::None,
            replaced_after_write: Vec::new(),
        }
    }

    /// The last reported value of a setting.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// The server's major version, or 0 if it is unknown.
    pub(crate) fn major(&self) -> u32 {
        self.derived.major
    }

    /// How the server lexes texts, as of its last report.
    pub(crate) fn reported_syntax(&self) -> Syntax {
        self.derived.syntax
    }

    /// Whether the last reported client encoding is UTF-8. That is assumed if none was reported.
    pub(crate) fn reports_utf8(&self) -> bool {
        self.derived.encoding.as_deref().is_none_or(|encoding| encoding == "UTF8")
    }

    /// Whether a statement since the last Sync may have changed the client encoding.
    pub(crate) fn may_be_recoded(&self) -> bool {
        self.recoded
    }

    /// A ParameterStatus has arrived. If a global write has certainly run under the setting's old value, that value is kept.
    pub(crate) fn reported(&mut self, name: String, value: String) {
        if self.writes == GlobalWrites::InEarlierBatch && COPIED_SETTINGS.contains(&&*name) {
            self.replaced_after_write.extend(self.parameters.remove_entry(&name));
        }
        self.parameters.insert(name, value);
        self.derived = Derived::of(&self.parameters);
    }

    /// Notes whether a statement that is about to run may change the client encoding.
    pub(crate) fn statement_queued(&mut self, statement: &Statement) {
        let current = self.derived.encoding.as_deref().unwrap_or_default();
        self.recoded |= !statement.plan.session.encoding.keeps(current);
    }

    /// The batch has ended, so the server has reported its changes of settings.
    pub(crate) fn synchronized(&mut self) {
        self.recoded = false;
        if self.writes == GlobalWrites::InThisBatch {
            self.writes = GlobalWrites::InEarlierBatch;
        }
    }

    /// A write under an xid has been queued for the server.
    pub(crate) fn global_write_queued(&mut self) {
        if self.writes == GlobalWrites::None {
            self.writes = GlobalWrites::InThisBatch;
        }
    }

    pub(crate) fn transaction_ended(&mut self) {
        self.writes = GlobalWrites::None;
        self.replaced_after_write.clear();
    }

    /// Whether a write of the open transaction is known to have run while this setting had another value than `value`.
    ///
    /// For example, a client writes under the time zone `UTC`, and sets `Europe/Paris` in a later batch. This is then true for
    /// `Europe/Paris`.
    pub(crate) fn has_written_under_other(&self, name: &str, value: &str) -> bool {
        // If the change has come in this batch, the server has not reported it yet, so the reported value is that of the write.
        let is_changed_in_this_batch = self.writes == GlobalWrites::InEarlierBatch
            && self.get(name).is_some_and(|reported| reported != value);
        let was_changed_earlier =
            self.replaced_after_write.iter().any(|(setting, old)| setting == name && old != value);
        is_changed_in_this_batch || was_changed_earlier
    }

    /// A query has returned `atone.lock_wait`. Fails if the value is invalid.
    pub(crate) fn lock_wait_read(&mut self, value: Option<&str>) -> Result<(), ClientError> {
        self.lock_wait = lock_wait::read(LOCK_WAIT, value).map_err(ClientError::misuse)?;
        Ok(())
    }

    /// Like [`Self::lock_wait_read`], for a query that returns it in its last column, if it has rows.
    pub(crate) fn lock_wait_returned(&mut self, rows: &Rows) -> Result<(), ClientError> {
        rows.first().map_or(Ok(()), |row| self.lock_wait_read(text_at(row, row.len().saturating_sub(1))))
    }
}

/// Checks that a session with this startup packet may enter global transactions on the database `ours`.
pub(crate) fn fit(ours: &str, startup: &Startup) -> Result<(), String> {
    if startup.is_for_replication() {
        return Err("a replication connection".into());
    }
    if startup.database() != ours {
        return Err(format!(
            "a session in database '{}'; this listener protects '{ours}' (add a [[database]] whose url names the other)",
            startup.database()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_normal_sessions_of_the_protected_database_are_checked() {
        let checked = |parameters: &[(&str, &str)]| {
            let parameters =
                parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            SessionSettings::new(fit("ledger", &Startup { parameters }), true, BTreeMap::new()).checks_writes
        };
        assert!(checked(&[("database", "ledger"), ("replication", "off")]));
        assert!(!checked(&[("database", "other")]));
        assert!(!checked(&[("database", "ledger"), ("replication", "database")]));
    }

    #[test]
    fn the_major_version_is_read_from_any_suffix() {
        let mut settings = SessionSettings::new(Ok(()), true, BTreeMap::new());
        for (version, major) in [("15.8 (Debian 15.8-1)", 15), ("18beta1", 18), ("", 0)] {
            settings.reported("server_version".into(), version.into());
            assert_eq!(settings.major(), major);
        }
    }
}
