//! Cache of table-name resolution, shared by sessions with the same role and `search_path`.
//!
//! A local write uses the cached table and confirms it in its own round trip. If the confirmation fails, the
//! write has not run. It is retried after a real lookup, in a new implicit transaction or from a savepoint.

use super::targets::{Target, plain};
use crate::{
    postgres::{End, Session, pipeline::ReplyAction, prepared::Prepared, scan::first_word},
    wire::{
        postgres::{
            Bind,
            message::{Message, Reader},
            startup::Startup,
        },
        text::fields,
    },
};
use quick_cache::sync::Cache;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::{Duration, Instant},
};

const CAPACITY: usize = 20_000;
const SAVEPOINT: &str = "\"atone cached names\"";
/// The most settings that a name context tracks.
const MAX_SETTINGS: usize = 32;
/// After a misprediction, a session does this many real lookups.
const LOOKUPS_AFTER_MISS: u8 = 8;

/// How long "not a plain table" is cached. A stale entry is harmless, because the counters reveal the writes.
const NON_PLAIN_TTL: Duration = Duration::from_secs(600);

/// Resolutions by name context and table name.
pub struct NameCache(Cache<(u64, String), Resolution>);

impl Default for NameCache {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

#[derive(Clone, Copy)]
struct Resolution {
    /// The OID, if it is a plain table.
    number: Option<u32>,
    /// The session had set `atone.lock_wait`.
    waits: bool,
    asked: Instant,
}

/// A fingerprint of everything that affects name resolution in a session.
#[derive(Default)]
pub struct NameContext {
    /// A hash of the startup parameters.
    origin: u64,
    /// A hash of the last statement for each setting.
    said: LastStatements,
    /// The state before the transaction's SET LOCAL statements.
    before: Option<LastStatements>,
    /// Real lookups still due after a misprediction.
    forced_lookups: u8,
}

type LastStatements = BTreeMap<Vec<u8>, u64>;

/// A write that ran with a predicted table, kept for a retry.
pub enum Retry {
    /// From a simple Query.
    Query(Arc<Prepared>),
    /// An Execute message.
    Execute(Message),
}

/// Fails unless the name resolves to the predicted plain table, and `atone.lock_wait` is unset or already
/// known (`$3`).
const CONFIRMED: &str = concat!(
    "SELECT CASE WHEN ",
    plain!(),
    " AND c.oid = $2 AND ($3 OR coalesce(pg_catalog.current_setting('atone.lock_wait', true), '') = '') THEN 0 \
     ELSE ('moved [' || coalesce(n.oid::pg_catalog.text, '') || ']')::pg_catalog.int4 END \
     FROM (SELECT pg_catalog.to_regclass($1) AS oid) n LEFT JOIN pg_catalog.pg_class c ON c.oid = n.oid"
);

fn hashed(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

impl NameContext {
    /// The context of a new session.
    pub fn from(startup: &Startup) -> Self {
        let said = ["user", "options", "search_path", "role"].map(|name| startup.get(name));
        Self { origin: hashed(said), ..Self::default() }
    }

    fn key(&self) -> u64 {
        hashed((self.origin, &self.said))
    }

    /// Records a statement that may change name resolution. `text` may be a Parse body.
    pub fn record(&mut self, text: &[u8]) {
        let said = fields(text).find(|part| !first_word(part).is_empty()).unwrap_or_default();
        let words = said.split(|b| !b.is_ascii_alphanumeric() && *b != b'_').filter(|word| !word.is_empty());
        let words: Vec<Vec<u8>> = words.take(8).map(<[u8]>::to_ascii_uppercase).collect();
        let is = |at: usize, word: &[u8]| words.get(at).is_some_and(|w| w == word);
        // A rollback rarely undoes a setting.
        if is(0, b"ROLLBACK") {
            return;
        }
        if words.iter().any(|word| word == b"LOCAL") {
            self.before.get_or_insert_with(|| self.said.clone());
        }
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") || self.said.len() >= MAX_SETTINGS {
            self.said.clear();
        }
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") {
            return;
        }
        let settings = is(0, b"SET") || is(0, b"RESET");
        let skipped = usize::from(settings) * (1 + usize::from(is(1, b"LOCAL") || is(1, b"SESSION")));
        let thing = words.into_iter().nth(skipped).unwrap_or_default();
        self.said.insert(thing, hashed(said));
    }

    /// Reverts the transaction-local changes.
    pub fn ended(&mut self) {
        if let Some(before) = self.before.take() {
            self.said = before;
        }
    }
}

impl Session {
    /// Whether a local write to this name can be captured with RETURNING. Otherwise only the counters reveal
    /// it.
    pub async fn is_plain(&mut self, name: &str, again: impl FnOnce() -> Retry) -> Result<bool, End> {
        match self.predict_plain(name, again) {
            Some(plain) => Ok(plain),
            None => self.plain_target(name).await,
        }
    }

    /// Predicts [`Self::is_plain`] and queues the confirmation. `None` if nothing is cached or the write
    /// could not be retried.
    fn predict_plain(&mut self, name: &str, again: impl FnOnce() -> Retry) -> Option<bool> {
        let within = self.state.block
            && !self.state.text_block
            && !self.state.failed()
            && self.writes.running.is_empty();
        let alone = self.skip_locked.is_first
            && !self.writes.may_have_written()
            && self.pipeline.only_prepares()
            && self.statements.all_bound().is_some();
        let may = self.checks_local_writes()
            && self.may_be_plain(name)
            && (self.state.last || !self.state.querying);
        if !may
            || !(alone || within)
            || self.targets.context.forced_lookups > 0
            || self.targets.get(name).is_some()
        {
            return None;
        }
        let key = (self.targets.context.key(), name.to_owned());
        let resolution = self.targets.shared.0.get(&key)?;
        let Some(number) = resolution.number else {
            // This is not stored in the session: a locking read that relied on it would go unchecked.
            return (resolution.asked.elapsed() < NON_PLAIN_TTL).then_some(false);
        };
        self.targets.sets_lock_wait |= resolution.waits;
        if !self.targets.sets_lock_wait {
            // The confirmation checks this too.
            self.settings.lock_wait = None;
        }
        if within {
            self.queue_statement(&format!("SAVEPOINT {SAVEPOINT}"));
        }
        self.targets.savepoint = within;
        let own = self.server.own_name();
        let values = [name.to_owned(), number.to_string(), self.targets.sets_lock_wait.to_string()];
        let bind = Bind {
            portal: own.clone().into_bytes(),
            statement: own.clone().into_bytes(),
            formats: Vec::new(),
            values: values.into_iter().map(|value| Some(value.into_bytes())).collect(),
            results: Vec::new(),
        };
        // text, oid, bool
        self.pipeline.parse(&own, CONFIRMED, &[25, 26, 16], ReplyAction::Drop);
        self.pipeline.bind(&bind, ReplyAction::Drop);
        self.pipeline.execute(&own, ReplyAction::Drop);
        self.pipeline.close(b'P', &own);
        self.pipeline.close(b'S', &own);
        self.targets.learn(name.to_owned(), Target::Plain(number));
        self.targets.speculative = Some(again());
        Some(true)
    }

    /// Caches the result of a real lookup.
    pub fn cache_resolution(&mut self, name: &str, number: Option<u32>, waits: bool) {
        let context = &mut self.targets.context;
        context.forced_lookups = context.forced_lookups.saturating_sub(1);
        let (all, key) = (&self.targets.shared.0, (context.key(), name.to_owned()));

        all.insert(key, Resolution { number, waits, asked: Instant::now() });
    }

    /// Runs the queue. After a misprediction, it queues the write again and returns true.
    pub async fn flush_speculation(&mut self) -> Result<bool, End> {
        self.queue_release();
        self.send().await?;
        self.retry_if_mispredicted(false).await
    }

    /// Queues the release of the prediction's savepoint.
    pub fn queue_release(&mut self) {
        if self.targets.savepoint && self.targets.speculative.is_some() && !self.state.skipping {
            self.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
        }
    }

    /// Like [`Self::flush_speculation`], once the queue has run. `synced`: a Sync followed it.
    pub async fn retry_if_mispredicted(&mut self, synced: bool) -> Result<bool, End> {
        let wrong = std::mem::take(&mut self.targets.wrong);
        let savepoint = std::mem::take(&mut self.targets.savepoint);
        let Some(again) = self.targets.speculative.take() else { return Ok(false) };
        if self.state.skipping {
            // After an error the prediction may be unconfirmed.
            self.targets.clear();
        }
        if wrong {
            self.targets.context.forced_lookups = LOOKUPS_AFTER_MISS;
            (self.state.skipping, self.state.refused) = (false, false);
            if savepoint {
                if !synced {
                    // The server skips everything until a Sync, which does not end the block.
                    self.pipeline.sync(ReplyAction::Drop);
                }
                self.queue_statement(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}"));
                self.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
            } else {
                self.undo_implicit().await?;
            }
            Box::pin(self.run_again(again)).await?;
        }
        Ok(wrong)
    }

    async fn run_again(&mut self, again: Retry) -> Result<(), End> {
        match again {
            Retry::Query(prepared) => self.simple(&prepared).await,
            Retry::Execute(message) => {
                let mut reader = Reader(message.body());
                let (Some(name), Some(most)) = (reader.text(), reader.int()) else {
                    return self.malformed().await;
                };
                if let Some(portal) = self.statements.portal(name) {
                    portal.done = None;
                }
                self.on_execute(name, most, &message).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_statements_give_the_same_context() {
        let startup = |user: &str| Startup { parameters: vec![("user".into(), user.into())] };
        let behind = |texts: &[&str]| {
            let mut context = NameContext::from(&startup("app"));
            texts.iter().for_each(|text| context.record(text.as_bytes()));
            context
        };
        let same = |some: &[&str], others: &[&str]| behind(some).key() == behind(others).key();
        assert_ne!(behind(&[]).key(), NameContext::from(&startup("other")).key());
        assert!(same(&["SET search_path = a", "SET ROLE x", "DISCARD ALL"], &[]));
        assert!(same(&["SET search_path = a", "SET search_path = b"], &["SET search_path = b"]));
        assert!(!same(&["SET ROLE x", "SET search_path = b"], &["SET search_path = b"]));
        assert!(same(&["SET search_path = a", "ROLLBACK"], &["SET search_path = a"]));
        assert!(same(&["SET search_path = locals"], &["\0SET search_path = locals\0\0\0"]));
        let mut local = behind(&["SET search_path = a", "SET LOCAL search_path = b"]);
        assert_ne!(local.key(), behind(&["SET search_path = a"]).key());
        local.ended();
        assert_eq!(local.key(), behind(&["SET search_path = a"]).key());
    }
}
