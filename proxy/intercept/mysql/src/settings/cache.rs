//! Predicts a session's settings after a SET, a USE or a new connection.
//!
//! Pools send the same statements on every connection, so the last result is usually right. A write outside a global transaction
//! is planned with the prediction, and confirms it in its own round trip. The check of `read_committed` uses a prediction only if
//! the session is known to have the predicted default schema.
//!
//! The *fingerprint* of some settings is their values in one string. The cache maps a fingerprint, and the statements that have
//! run since, to the settings that resulted. For example, if one session with the default settings has run `SET NAMES latin1` and
//! queried the result, the next such session needs no query of its own. All sessions share the `SettingsCache`, and each has a
//! `ChangeLog`.

use super::Settings;
use atone_proxy_io::wire::{mysql::command::INIT_DB, text::mentions};
use quick_cache::sync::Cache;
use std::sync::Arc;

/// The most bytes in a history, which is the texts of some statements in one string. A longer one is not cached.
const MAX_LENGTH: usize = 1 << 10;
/// The most entries in the cache.
const CAPACITY: usize = 1_000;

/// Settings by the previous fingerprint and the statements run since.
pub(crate) struct SettingsCache(Cache<(Vec<u8>, Vec<u8>), Arc<Settings>>);

impl Default for SettingsCache {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

/// What has happened since the settings were last known.
#[derive(Default)]
pub(crate) struct ChangeLog {
    /// The last known settings.
    before: Option<Arc<Settings>>,
    /// The texts of the statements that may have changed them, each followed by a NUL. `None` if one is unknown, or if they are
    /// too long.
    history: Option<Vec<u8>>,
    /// One of those statements may have chosen another schema.
    may_have_moved: bool,
}

impl ChangeLog {
    /// The log of a new session. `handshake` has the fields that decide its defaults. They serve as its history, so that
    /// sessions with the same handshake get the same prediction.
    pub(crate) fn for_account(handshake: Vec<u8>) -> Self {
        Self { before: None, history: Some(handshake), may_have_moved: false }
    }

    /// An empty log after these settings.
    pub(crate) fn known(before: Arc<Settings>) -> Self {
        Self { before: Some(before), history: Some(Vec::new()), may_have_moved: false }
    }

    /// Appends a statement. `None` stands for an unknown one, which may have chosen another schema.
    pub(crate) fn record(&mut self, text: Option<&[u8]>) {
        // A COM_INIT_DB is recorded as its payload, which starts with the byte `INIT_DB`.
        self.may_have_moved |= text.is_none_or(|text| text.contains(&INIT_DB) || mentions(text, b"USE"));
        self.history = joined(self.history.take(), text);
    }

    /// The key in the cache. `None` if the history is unknown.
    fn key(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        Some((
            self.before.as_ref().map(|before| before.fingerprint()).unwrap_or_default(),
            self.history.clone()?,
        ))
    }

    /// The likely settings: those that followed the same log before, or else the last known ones.
    pub(crate) fn predicted(&self, settings_cache: &SettingsCache) -> Option<Arc<Settings>> {
        let found = self.key().and_then(|key| settings_cache.0.get(&key));

        // The last known settings must not serve as a prediction if the schema may have changed. A write would then look for
        // undecided rows in the former schema, which may be another tenant's.
        found.or_else(|| self.before.clone().filter(|_| !self.may_have_moved))
    }

    /// Takes the settings that the server has confirmed, and resets the log. If the prediction was wrong, they are cached for the
    /// next session with the same log.
    pub(crate) fn end(&mut self, now: &Arc<Settings>, settings_cache: &SettingsCache) {
        let right = self
            .predicted(settings_cache)
            .is_some_and(|predicted| predicted.fingerprint() == now.fingerprint());
        if let Some(key) = self.key().filter(|_| !right) {
            settings_cache.0.insert(key, now.clone());
        }
        *self = Self::default();
    }
}

/// Appends to a statement history. `None` if it is unknown or too long.
pub(crate) fn joined(history: Option<Vec<u8>>, more: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut history = history?;
    let more = more?;
    history.extend(more);
    history.push(0);
    (history.len() <= MAX_LENGTH).then_some(history)
}

#[cfg(test)]
mod tests {
    use super::{ChangeLog, SettingsCache};
    use crate::settings::sample;
    use std::sync::Arc;

    #[test]
    fn the_same_statement_predicts_the_same_settings() {
        let settings_cache = SettingsCache::default();
        let plain = Arc::new(sample(""));
        let ansi = Arc::new(sample("ANSI_QUOTES"));
        let behind = |since: ChangeLog, history: Option<&str>| {
            let mut since = since;
            since.record(history.map(str::as_bytes));
            let predicted = since.predicted(&settings_cache).map(|predicted| predicted.sql_mode.clone());
            (since, predicted)
        };
        let set = Some("SET sql_mode = 'ANSI_QUOTES'");
        let (mut since, predicted) = behind(ChangeLog::known(plain.clone()), set);
        assert_eq!(predicted.as_deref(), Some(""));
        since.end(&ansi, &settings_cache);
        assert_eq!(behind(ChangeLog::known(plain.clone()), set).1.as_deref(), Some("ANSI_QUOTES"));
        // Another statement. After an unknown one, the former schema is no guess.
        assert_eq!(behind(ChangeLog::known(plain.clone()), Some("SET @a = 1")).1.as_deref(), Some(""));
        assert_eq!(behind(ChangeLog::known(plain), None).1, None);
        // There is no prediction for a new session until a similar one has been seen.
        let new = || ChangeLog::for_account(b"app".to_vec());
        assert!(new().predicted(&settings_cache).is_none());
        new().end(&ansi, &settings_cache);
        assert!(new().predicted(&settings_cache).is_some());
        assert!(ChangeLog::for_account(b"other".to_vec()).predicted(&settings_cache).is_none());
    }
}
