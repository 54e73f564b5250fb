//! What the name presumably means that a session writes to and has not asked about lately: what it meant to others that had come
//! there in the same way. This is confirmed in the message of the write itself. If it is wrong the write has not run, and is run again
//! behind the question: where it is all of its local transaction that begins anew, and within a block it goes back to a savepoint.

use super::targets::plain;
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

/// Names remembered at once.
const CAPACITY: usize = 20_000;
/// Our savepoint.
const SAVEPOINT: &str = "\"atone presumed\"";
/// Things of which a session has said something, remembered at once.
const MAX_SETTINGS: usize = 32;
/// A session that presumed something wrong asks so often before it presumes again.
const LOOKUPS_AFTER_MISS: u8 = 8;

/// What is no plain table is looked at again after this: what is written to it the server's counts tell, whatever it has become.
const NON_PLAIN_TTL: Duration = Duration::from_secs(600);

/// What names meant, by how sessions had come to them, and the name.
pub struct NameCache(Cache<(u64, String), Resolution>);

impl Default for NameCache {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

#[derive(Clone, Copy)]
struct Resolution {
    /// Its number, if it is a plain table.
    number: Option<u32>,
    /// The session said how long it waits for locks.
    waits: bool,
    asked: Instant,
}

/// How a session came to what names mean in it.
#[derive(Default)]
pub struct NameContext {
    /// As it signed in.
    origin: u64,
    /// Then, what was said last of each thing.
    said: LastStatements,
    /// Some of it was said for the local transaction only: before.
    before: Option<LastStatements>,
    /// So often it will ask first.
    forced_lookups: u8,
}

type LastStatements = BTreeMap<Vec<u8>, u64>;

/// A write that was run by what its table presumably is.
pub enum Retry {
    /// Of a simple Query.
    Query(Arc<Prepared>),
    /// The Execute of a portal.
    Execute(Message),
}

/// Fails unless the name is what it was, and nothing is said of waiting (`$3`: or something was heard of that before).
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
    /// That of a new session.
    pub fn from(startup: &Startup) -> Self {
        let said = ["user", "options", "search_path", "role"].map(|name| startup.get(name));
        Self { origin: hashed(said), ..Self::default() }
    }

    fn key(&self) -> u64 {
        hashed((self.origin, &self.said))
    }

    /// This may have changed what names mean. Behind the name of a Parse it counts too.
    pub fn record(&mut self, text: &[u8]) {
        let said = fields(text).find(|part| !first_word(part).is_empty()).unwrap_or_default();
        let words = said.split(|b| !b.is_ascii_alphanumeric() && *b != b'_').filter(|word| !word.is_empty());
        let words: Vec<Vec<u8>> = words.take(8).map(<[u8]>::to_ascii_uppercase).collect();
        let is = |at: usize, word: &[u8]| words.get(at).is_some_and(|w| w == word);
        // Which takes something back, and mostly nothing of that.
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

    /// The local transaction is over.
    pub fn ended(&mut self) {
        if let Some(before) = self.before.take() {
            self.said = before;
        }
    }
}

impl Session {
    /// Can a write to this name, outside global transactions, be captured as it is? Otherwise only counts tell of it.
    pub async fn is_plain(&mut self, name: &str, again: impl FnOnce() -> Retry) -> Result<bool, End> {
        match self.predict_plain(name, again) {
            Some(plain) => Ok(plain),
            None => self.plain_target(name).await,
        }
    }

    /// The same, presumably, if the write can be taken back.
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
            // For this write alone: a read that locks rows is not checked where it goes by this.
            return (resolution.asked.elapsed() < NON_PLAIN_TTL).then_some(false);
        };
        self.targets.sets_lock_wait |= resolution.waits;
        if !self.targets.sets_lock_wait {
            // This is confirmed, too.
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
        self.targets.learn(name.to_owned(), Some(number));
        self.targets.speculative = Some(again());
        Some(true)
    }

    /// What a name means was asked.
    pub fn cache_resolution(&mut self, name: &str, number: Option<u32>, waits: bool) {
        let context = &mut self.targets.context;
        context.forced_lookups = context.forced_lookups.saturating_sub(1);
        let (all, key) = (&self.targets.shared.0, (context.key(), name.to_owned()));

        all.insert(key, Resolution { number, waits, asked: Instant::now() });
    }

    /// Runs what was gathered. Was something wrong presumed? Then the write is gathered again, behind the question.
    pub async fn flush_speculation(&mut self) -> Result<bool, End> {
        self.queue_release();
        self.send().await?;
        self.retry_if_mispredicted(false).await
    }

    /// What stands before this will stay.
    pub fn queue_release(&mut self) {
        if self.targets.savepoint && self.targets.speculative.is_some() && !self.state.skipping {
            self.queue_statement(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
        }
    }

    /// The same when all that was gathered has run, and a Sync behind it or not (`synced`).
    pub async fn retry_if_mispredicted(&mut self, synced: bool) -> Result<bool, End> {
        let wrong = std::mem::take(&mut self.targets.wrong);
        let savepoint = std::mem::take(&mut self.targets.savepoint);
        let Some(again) = self.targets.speculative.take() else { return Ok(false) };
        if self.state.skipping {
            // What met an error may not have been confirmed.
            self.targets.clear();
        }
        if wrong {
            self.targets.context.forced_lookups = LOOKUPS_AFTER_MISS;
            (self.state.skipping, self.state.refused) = (false, false);
            if savepoint {
                if !synced {
                    // The server passes over all that comes before one, which ends nothing here.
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
