//! Tracks when a session's [`Settings`] may have changed, so that they are queried only then. They are the session variables that
//! decide how a statement is lexed and captured, such as `sql_mode`, the character sets and the default schema.
//!
//! Each statement has an [`Effect`], judged by its first word. It is noted before the statement runs, and invalidates the
//! settings when the next command arrives.
//!
//! While the settings are unknown, they can be *predicted*: a session may have run the same statements before, and the
//! `SettingsCache` that all sessions share has the result.
//!
//! A prepared statement keeps the meaning that it had when it was prepared. So it remembers the `Epochs` of that moment, which
//! are counters of possible changes. An epoch also rises for a statement that changes nothing, such as a USE of the same schema.
//! So `contexts` keeps the real values, by which two epochs can still be found equal.
//!
//! An `Effect` is one of these:
//!
//! * `None`: the statement only reads or writes rows, or controls the transaction.
//! * `Settings`: settings such as the character sets may change.
//! * `Reading`: the default schema or `sql_mode` may change, and with them the meaning of prepared statements.
//! * `TemporaryTables`: settings may change, and temporary tables may be created.
//! * `Everything`: any of the above may happen.

use super::isolation_level::LevelTracker;
use crate::{
    plan::Plan,
    settings::{ChangeLog, Settings, SettingsCache, joined},
};
use atone_proxy_io::wire::{
    mysql::scan::{Effect, starts_with},
    text::mentions,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// How many past parse contexts are kept.
const CONTEXT_HISTORY: usize = 64;

/// The settings that decide what a statement's text means.
#[derive(PartialEq)]
pub(crate) struct ParseContext {
    pub schema: Option<String>,
    sql_mode: String,
}

/// Counters of possible setting changes. A prepared statement keeps the meaning it had at its epochs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Epochs {
    /// Incremented when the default schema or `sql_mode` may have changed.
    pub context: u64,
    /// Incremented when the client character set may have changed.
    charset: u64,
}

/// What the proxy knows of one session's settings.
///
/// `current` goes through a cycle. `note_effect` stores what a statement may change in `pending`. `take_effect` then clears
/// `current`, raises the context epoch if the schema or `sql_mode` may have changed, and adds the statement to `since`. `confirm`
/// sets `current` again from the server's reply.
pub(crate) struct SessionSettings {
    /// The settings. `None` if they may have changed since they were last queried.
    current: Option<Arc<Settings>>,
    /// The last value seen of `@atone_lock_wait_ms`.
    pub(super) lock_wait: Option<Duration>,
    /// The tables that no temporary table shadows, as far as the server has shown that.
    real_tables: BTreeSet<String>,
    /// The server's isolation level for the session and for its transaction.
    pub(super) isolation: LevelTracker,
    skipped_foreign_keys: bool,
    /// What the running statement may change. It applies from the next statement on.
    pending: Effect,
    /// The text of that statement, or `None` if it is not known. It is empty while nothing is pending.
    pending_sql: Option<Vec<u8>>,
    /// The statements that have run since the settings were last known. They are the basis of a prediction.
    since: ChangeLog,
    /// A statement may have chosen another default schema since the settings were last queried.
    may_have_other_schema: bool,
    epochs: Epochs,
    /// The parse context of each context epoch at which the settings were queried.
    contexts: BTreeMap<u64, ParseContext>,
}

impl SessionSettings {
    /// The settings of a new session. `account` holds the handshake fields that decide its defaults.
    pub(super) fn new(schema: Option<String>, account: Vec<u8>) -> Self {
        // The initial `sql_mode` is unknown, so it gets a value that equals no real one.
        let context =
            ParseContext { schema: schema.filter(|schema| !schema.is_empty()), sql_mode: "?".to_owned() };
        Self {
            current: None,
            lock_wait: None,
            real_tables: BTreeSet::new(),
            isolation: LevelTracker::default(),
            skipped_foreign_keys: false,
            pending: Effect::None,
            pending_sql: Some(Vec::new()),
            since: ChangeLog::for_account(account),
            may_have_other_schema: false,
            epochs: Epochs::default(),
            contexts: [(0, context)].into(),
        }
    }

    /// The settings, unless they may have changed since they were last queried.
    pub(crate) fn current(&self) -> Option<&Arc<Settings>> {
        self.current.as_ref()
    }

    /// Discards the settings, because a statement may have set one of Atone's variables, such as `@atone_isolation`. The variable
    /// is queried again when the settings are.
    pub(crate) fn own_variable_set(&mut self) {
        self.current = None;
    }

    /// Whether `foreign_key_checks` has been off at some time. The session's writes may then have left rows without their
    /// parents.
    pub(crate) fn skipped_foreign_keys(&self) -> bool {
        self.skipped_foreign_keys
    }

    /// Whether it is known that no temporary table shadows this table.
    pub(crate) fn is_real_table(&self, name: &str) -> bool {
        self.real_tables.contains(name)
    }

    /// The server has shown that no temporary table shadows this table.
    pub(crate) fn table_confirmed(&mut self, name: String) {
        self.real_tables.insert(name);
    }

    /// Whether the running statement may be DDL. A CREATE or ALTER of any kind has the effect `TemporaryTables`, and a DROP has
    /// `Everything`.
    pub(crate) fn may_change_tables(&self) -> bool {
        matches!(self.pending, Effect::TemporaryTables | Effect::Everything)
    }

    pub(crate) fn epochs(&self) -> Epochs {
        self.epochs
    }

    /// The parse context of an epoch, if it is known.
    pub(crate) fn context(&self, epoch: u64) -> Option<&ParseContext> {
        self.contexts.get(&epoch)
    }

    /// Whether this is the default schema for certain.
    pub(super) fn is_default_schema(&self, schema: Option<&str>) -> bool {
        let last_known = self.contexts.last_key_value().map(|(_, context)| context.schema.as_deref());
        !self.may_have_other_schema && last_known == Some(schema)
    }

    /// Whether the parse context of `epoch` is known to equal the current one.
    pub(crate) fn is_current(&self, epoch: u64) -> bool {
        epoch == self.epochs.context
            || self.context(epoch).is_some_and(|then| self.context(self.epochs.context) == Some(then))
    }

    /// Whether the running statement may change the settings.
    pub(crate) fn may_have_changed(&self) -> bool {
        self.pending != Effect::None
    }

    /// Records what the running statement may change. `sql` is its text, if that is known.
    pub(crate) fn note_effect(&mut self, effect: Effect, sql: Option<&[u8]>) {
        let contains = |word: &[u8]| sql.is_none_or(|sql| mentions(sql, word));
        if effect != Effect::None {
            // A text with `names` or `char` may change the character set, as SET NAMES does. That needs a SET or a statement that
            // may do anything. In a USE statement these words would be part of a schema name.
            let may_set = effect == Effect::Everything || sql.is_none_or(|sql| starts_with(sql, &["SET"]));
            if may_set && (contains(b"names") || contains(b"char")) {
                self.epochs.charset += 1;
            }
            // A procedure cannot change its caller's schema, but MariaDB's SET STATEMENT runs any statement.
            let keeps_schema = effect != Effect::Everything
                && sql.is_some_and(|sql| starts_with(sql, &["SET", "CALL"]))
                && !contains(b"statement");
            self.may_have_other_schema |= !keeps_schema;
            self.pending_sql = joined(self.pending_sql.take(), sql);
        }

        // Two different effects before one `take_effect` count as `Everything`.
        self.pending = match (self.pending, effect) {
            (one, Effect::None) | (Effect::None, one) => one,
            (one, other) if one == other => one,
            _ => Effect::Everything,
        };
        if matches!(effect, Effect::TemporaryTables | Effect::Everything) {
            self.real_tables.clear();
        }
    }

    /// Records a statement whose stored code is not checked, as outside a global transaction. A stored function or trigger may
    /// then create a temporary table. `views_call` says whether some view may call a stored function.
    pub(crate) fn note_unchecked(&mut self, plan: Option<&Plan>, views_call: impl FnOnce() -> bool) {
        // The tables in `real_tables` stay confirmed only if the statement certainly runs no stored code. While the settings are
        // unknown, a SELECT may have been lexed under the wrong `sql_mode`, so its list of calls proves nothing.
        let calls_nothing = |plan: &Plan| {
            if plan.starts_with(&["SELECT"]) {
                !views_call() && self.current.is_some() && (!plan.may_call() || plan.calls_only_built_ins())
            } else {
                !plan.may_call() && plan.starts_with(&["BEGIN", "START", "COMMIT", "ROLLBACK", "SET"])
            }
        };
        if !self.real_tables.is_empty() && !plan.is_some_and(calls_nothing) {
            self.real_tables.clear();
        }
    }

    /// Applies the recorded effect, once its statement has run.
    pub(crate) fn take_effect(&mut self) {
        let effect = std::mem::replace(&mut self.pending, Effect::None);
        if effect != Effect::None {
            if let Some(known) = self.current.take() {
                self.since = ChangeLog::known(known);
            }
            let sql = self.pending_sql.replace(Vec::new());
            self.since.record(sql.as_deref());
        }
        if matches!(effect, Effect::Reading | Effect::Everything) {
            self.epochs.context += 1;
        }
    }

    /// Stores the settings that the server reported.
    pub(super) fn confirm(&mut self, settings: Settings, cache: &SettingsCache) -> Arc<Settings> {
        let settings = Arc::new(settings);
        self.skipped_foreign_keys |= !settings.foreign_key_checks;
        self.lock_wait = settings.lock_wait;
        self.current = Some(settings.clone());

        // Give the cache the result of the statements in `since`, for later predictions.
        self.since.end(&settings, cache);

        // The schema is certain again, unless the running statement may still change it.
        if !self.may_have_changed() {
            self.may_have_other_schema = false;
        }
        self.contexts.insert(
            self.epochs.context,
            ParseContext { schema: settings.schema.clone(), sql_mode: settings.sql_mode.clone() },
        );
        if self.contexts.len() > CONTEXT_HISTORY {
            self.contexts.pop_first();
        }
        settings
    }

    /// The cache's prediction, while the settings are unknown. Settings under which the proxy cannot capture rows (`unreadable`),
    /// such as `sql_mode = ORACLE`, are never predicted.
    pub(super) fn predicted(&self, cache: &SettingsCache) -> Option<Arc<Settings>> {
        if self.current.is_some() {
            return None;
        }
        self.since.predicted(cache).filter(|predicted| predicted.unreadable.is_none())
    }

    /// Discards the settings and the basis of predictions, after COM_CHANGE_USER.
    pub(crate) fn forget(&mut self) {
        self.current = None;
        self.since = ChangeLog::default();
    }

    /// Whether `sql`, prepared at `then`, would mean the same if it were prepared under `now`.
    pub(crate) fn means_the_same(&self, sql: &[u8], then: Epochs, now: &Settings) -> bool {
        // Non-ASCII bytes may be other characters now, and may hide quotes.
        if then.charset != self.epochs.charset && !sql.is_ascii() {
            return false;
        }
        let same =
            |context: &ParseContext| (&context.schema, &context.sql_mode) == (&now.schema, &now.sql_mode);
        then.context == self.epochs.context || self.context(then.context).is_some_and(same)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::sample;
    use atone_proxy_io::wire::mysql::scan::effect;

    fn run(session: &mut SessionSettings, sql: &str) {
        session.note_effect(effect(sql.as_bytes()), Some(sql.as_bytes()));
        session.take_effect();
    }

    #[test]
    fn a_set_invalidates_the_settings_only_after_it_has_run() {
        let mut session = SessionSettings::new(None, Vec::new());
        session.confirm(sample("ANSI_QUOTES"), &SettingsCache::default());
        run(&mut session, "SELECT 1");
        session.note_effect(Effect::Reading, Some(b"SET sql_mode = ''"));
        assert!(session.current().unwrap().mode.ansi_quotes && session.may_have_changed());
        session.take_effect();
        assert!(session.current.is_none() && !session.may_have_changed());
    }

    #[test]
    fn a_prepared_statement_is_trusted_while_its_context_is_the_same() {
        let mut session = SessionSettings::new(None, Vec::new());
        let cache = SettingsCache::default();
        session.confirm(sample(""), &cache);
        let then = session.epochs();
        run(&mut session, "SET sql_mode = 'ANSI_QUOTES'");
        let ansi = session.confirm(sample("ANSI_QUOTES"), &cache);
        assert!(!session.means_the_same(b"SELECT 1", then, &ansi));
        run(&mut session, "SET sql_mode = ''");
        run(&mut session, "SET NAMES latin1");
        let plain = session.confirm(sample(""), &cache);
        assert!(session.means_the_same(b"SELECT 1", then, &plain));
        assert!(!session.means_the_same("SELECT 'é'".as_bytes(), then, &plain));
    }
}
