//! What the proxy knows of a PostgreSQL session's settings.

use super::statements::ENCODING;
use crate::wire::postgres::startup::Startup;
use atone_undo_log::postgres::Multibyte;
use std::{collections::BTreeMap, time::Duration};

/// One session's settings.
pub struct SessionSettings {
    /// The role that the client authenticated as.
    pub account: String,
    /// The values of the server's ParameterStatus messages.
    pub parameters: BTreeMap<String, String>,
    /// Whether the session may enter global transactions, or why not.
    pub fit: Result<(), String>,
    /// Its local writes are checked for global locks.
    pub checks_writes: bool,
    /// They are refused instead.
    pub requires_xid: bool,
    /// The last value seen of `atone.lock_wait`.
    pub lock_wait: Option<Duration>,
}

impl SessionSettings {
    /// `checks_writes`: the database is configured to check local writes.
    pub fn new(fit: Result<(), String>, checks_writes: bool, lock_wait: Option<Duration>) -> Self {
        Self {
            account: String::new(),
            parameters: BTreeMap::new(),
            checks_writes: checks_writes && fit.is_ok(),
            requires_xid: false,
            fit,
            lock_wait,
        }
    }

    /// The server's major version, or 0 if it is unknown.
    pub fn major(&self) -> u32 {
        let version = self.parameters.get("server_version").map_or("", String::as_str);
        let major = version.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
        major.parse().unwrap_or(0)
    }

    /// The client encoding, if its multibyte characters may contain ASCII bytes.
    pub fn wide(&self) -> Option<Multibyte> {
        Multibyte::named(self.parameters.get(ENCODING)?)
    }
}

/// Checks that a session with this startup packet may enter global transactions on the database `ours`.
pub fn fit(ours: &str, startup: &Startup) -> Result<(), String> {
    if startup.get("replication").is_some_and(|r| !matches!(r, "false" | "off" | "no" | "0")) {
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
            SessionSettings::new(fit("ledger", &Startup { parameters }), true, None).checks_writes
        };
        assert!(checked(&[("database", "ledger"), ("replication", "off")]));
        assert!(!checked(&[("database", "other")]));
        assert!(!checked(&[("database", "ledger"), ("replication", "database")]));
    }

    #[test]
    fn the_major_version_is_read_from_any_suffix() {
        let mut settings = SessionSettings::new(Ok(()), true, None);
        for (version, major) in [("15.8 (Debian 15.8-1)", 15), ("18beta1", 18), ("", 0)] {
            settings.parameters.insert("server_version".into(), version.into());
            assert_eq!(settings.major(), major);
        }
    }
}
