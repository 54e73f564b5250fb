//! Predicts a session's settings after a SET, a USE or a new connection.
//!
//! Pools send the same statements on every connection, so the last result is usually right. A local write is
//! planned with the prediction and confirms it in its own round trip. Nothing else relies on it.

use super::{
    Command, Connection, End, QueryResult, Settings,
    server::{FOUND_ROWS, one_row, with_found},
    settings::QUERY,
};
use crate::wire::mysql::command;
use atone_undo_log::mysql::sql::hex;
use quick_cache::sync::Cache;
use std::sync::Arc;

/// Longer statement histories are not cached.
const MAX_LENGTH: usize = 1 << 10;
const CAPACITY: usize = 1_000;

/// Computes [`Settings::fingerprint`] on the server.
const FINGERPRINT_SQL: &str = "CAST(CONCAT_WS('|', @@sql_mode, @@character_set_client, @@character_set_connection, \
    IFNULL(@@character_set_results, ''), @@auto_increment_increment, @@max_allowed_packet, @@sql_select_limit, CURRENT_USER(), IFNULL(DATABASE(), '')) AS BINARY)";

/// Settings by the previous fingerprint and the statements run since.
pub struct SettingsCache(Cache<(Vec<u8>, Vec<u8>), Arc<Settings>>);

impl Default for SettingsCache {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

/// What has happened since the settings were last known.
#[derive(Default)]
pub struct ChangeLog {
    /// The last known settings.
    before: Option<Arc<Settings>>,
    /// The statements that may have changed them. `None`: unknown.
    history: Option<Vec<u8>>,
}

impl ChangeLog {
    /// The log of a new session, with the handshake fields that decide its defaults.
    pub fn for_account(result: Vec<u8>) -> Self {
        Self { before: None, history: Some(result) }
    }

    /// An empty log after these settings.
    pub fn known(before: Arc<Settings>) -> Self {
        Self { before: Some(before), history: Some(Vec::new()) }
    }

    /// Appends a statement. `None`: an unknown one.
    pub fn record(&mut self, text: Option<&[u8]>) {
        self.history = joined(self.history.take(), text);
    }

    fn key(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        Some((
            self.before.as_ref().map(|before| before.fingerprint()).unwrap_or_default(),
            self.history.clone()?,
        ))
    }

    pub fn predicted(&self, settings_cache: &SettingsCache) -> Option<Arc<Settings>> {
        let found = self.key().and_then(|key| settings_cache.0.get(&key));
        found.or_else(|| self.before.clone())
    }

    /// Caches the confirmed settings for the next session with the same log.
    pub fn end(&mut self, now: &Arc<Settings>, settings_cache: &SettingsCache) {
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
pub fn joined(history: Option<Vec<u8>>, more: Option<&[u8]>) -> Option<Vec<u8>> {
    let (mut history, more) = (history?, more?);
    history.extend(more);
    history.push(0);
    (history.len() <= MAX_LENGTH).then_some(history)
}

/// The settings query, with the server's identity if that is unknown. With `predicted`, it fails unless
/// the prediction is right.
pub fn settings_query(conn: &Connection, predicted: Option<&Settings>) -> String {
    let mut query = QUERY.to_owned();
    if conn.server.identity.is_none() {
        query += &format!(", ({})", conn.resource.backend.identity());
    }
    if let Some(predicted) = predicted {
        query += &format!(", {} + ({FINGERPRINT_SQL} <> {})", i64::MAX, hex(&predicted.fingerprint()));
    }
    one_row(&query)
}

/// Stores the result of [`settings_query`]. An error is ignored.
pub fn store_settings(conn: &mut Connection, result: QueryResult) {
    if let (None, QueryResult::Rows(rows)) = (&conn.server.identity, &result) {
        let server_identity = rows.first().and_then(|row| row.get(Settings::COLUMNS)).cloned().flatten();
        conn.server.identity =
            server_identity.map(|server_identity| String::from_utf8_lossy(&server_identity).as_ref().into());
    }
    if let Ok(settings) = Settings::parse(result) {
        conn.settings.confirm(settings, &conn.frontend.settings_cache);
    }
}

/// Pipelines the queries in `before` and then a command. With `reads_settings`, the settings query goes first.
/// Returns the results of `before`. Those of the queries `behind` the command stay unread.
pub async fn send_between(
    conn: &mut Connection,
    before: &[&str],
    reads_settings: bool,
    command: &Command,
    behind: &[&str],
) -> Result<Vec<QueryResult>, End> {
    conn.server.restore_multi_statements(&command.payload).await?;
    let query = reads_settings.then(|| settings_query(conn, None));
    let mut all: Vec<&str> = query.as_deref().into_iter().chain(before.iter().copied()).collect();
    let mut found = with_found(&mut all, conn.server.found);
    if found.is_none() && conn.server.found.is_none() && !behind.is_empty() {
        found = Some(all.len());
        all.push(FOUND_ROWS);
    }
    let mut frames = conn.server.frames_of(&all);
    frames.extend(&command.frames[..]);
    frames.extend(conn.server.frames_of(behind));
    conn.server.executed |= command.code() == command::STMT_EXECUTE;
    conn.server.packets.write(&frames).await?;
    let mut results = conn.server.results(all.len()).await?;
    if let Some(at) = found {
        conn.server.note_found(results.remove(at));
    }
    if reads_settings {
        store_settings(conn, results.remove(0));
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::{ChangeLog, SettingsCache};
    use crate::mysql::settings::sample;
    use std::sync::Arc;

    #[test]
    fn the_same_statement_predicts_the_same_settings() {
        let (settings_cache, plain, ansi) =
            (SettingsCache::default(), Arc::new(sample("")), Arc::new(sample("ANSI_QUOTES")));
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
        // Another statement, and an unknown one.
        assert_eq!(behind(ChangeLog::known(plain.clone()), Some("SET @a = 1")).1.as_deref(), Some(""));
        assert_eq!(behind(ChangeLog::known(plain), None).1.as_deref(), Some(""));
        // There is no prediction for a new session until a similar one has been seen.
        let new = || ChangeLog::for_account(b"app".to_vec());
        assert!(new().predicted(&settings_cache).is_none());
        new().end(&ansi, &settings_cache);
        assert!(new().predicted(&settings_cache).is_some());
        assert!(ChangeLog::for_account(b"other".to_vec()).predicted(&settings_cache).is_none());
    }
}
