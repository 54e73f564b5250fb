//! What the name presumably means that a session writes to and has not asked about lately: what it meant to others that had come
//! there in the same way. This is confirmed in the message of the write itself. If it is wrong the write has not run, and is run again
//! behind the question: where it is all of its local transaction that begins anew, and within a block it goes back to a savepoint.

use super::targets::plain;
use crate::{
    postgres::{End, Session, pipeline::Fate, prepared::Prepared, scan::first_word},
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
const THINGS: usize = 32;
/// A session that presumed something wrong asks so often before it presumes again.
const DOUBTS: u8 = 8;

/// What is no plain table is looked at again after this: what is written to it the server's counts tell, whatever it has become.
const OTHERWISE: Duration = Duration::from_secs(600);

/// What names meant, by how sessions had come to them, and the name.
pub struct Meanings(Cache<(u64, String), Meaning>);

impl Default for Meanings {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

#[derive(Clone, Copy)]
struct Meaning {
    /// Its number, if it is a plain table.
    number: Option<u32>,
    /// The session said how long it waits for locks.
    waits: bool,
    asked: Instant,
}

/// How a session came to what names mean in it.
#[derive(Default)]
pub struct Way {
    /// As it signed in.
    origin: u64,
    /// Then, what was said last of each thing.
    said: Said,
    /// Some of it was said for the local transaction only: before.
    before: Option<Said>,
    /// So often it will ask first.
    doubts: u8,
}

type Said = BTreeMap<Vec<u8>, u64>;

/// A write that was run by what its table presumably is.
pub enum Again {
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

impl Way {
    /// That of a new session.
    pub fn from(startup: &Startup) -> Self {
        let said = ["user", "options", "search_path", "role"].map(|name| startup.get(name));
        Self { origin: hashed(said), ..Self::default() }
    }

    fn key(&self) -> u64 {
        hashed((self.origin, &self.said))
    }

    /// This may have changed what names mean. Behind the name of a Parse it counts too.
    pub fn say(&mut self, text: &[u8]) {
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
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") || self.said.len() >= THINGS {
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
    pub async fn is_plain(&mut self, name: &str, again: impl FnOnce() -> Again) -> Result<bool, End> {
        match self.presumes(name, again) {
            Some(plain) => Ok(plain),
            None => self.plain_target(name).await,
        }
    }

    /// The same, presumably, if the write can be taken back.
    fn presumes(&mut self, name: &str, again: impl FnOnce() -> Again) -> Option<bool> {
        let within = self.state.block
            && !self.state.text_block
            && !self.state.failed()
            && self.writes.running.is_empty();
        let alone = self.skip_locked.is_first
            && !self.writes.guard_is_up()
            && self.pipeline.only_prepares()
            && self.statements.all_bound().is_some();
        let may = self.guarding() && self.may_be_plain(name) && (self.state.last || !self.state.querying);
        if !may || !(alone || within) || self.targets.way.doubts > 0 || self.targets.get(name).is_some() {
            return None;
        }
        let key = (self.targets.way.key(), name.to_owned());
        let meaning = self.targets.shared.0.get(&key)?;
        let Some(number) = meaning.number else {
            // For this write alone: a read that locks rows is not checked where it goes by this.
            return (meaning.asked.elapsed() < OTHERWISE).then_some(false);
        };
        self.targets.says_wait |= meaning.waits;
        if !self.targets.says_wait {
            // This is confirmed, too.
            self.settings.lock_wait = None;
        }
        if within {
            self.gather_alone(&format!("SAVEPOINT {SAVEPOINT}"));
        }
        self.targets.savepoint = within;
        let own = self.server.own_name();
        let values = [name.to_owned(), number.to_string(), self.targets.says_wait.to_string()];
        let bind = Bind {
            portal: own.clone().into_bytes(),
            statement: own.clone().into_bytes(),
            formats: Vec::new(),
            values: values.into_iter().map(|value| Some(value.into_bytes())).collect(),
            results: Vec::new(),
        };
        // text, oid, bool
        self.pipeline.parse(&own, CONFIRMED, &[25, 26, 16], Fate::Drop);
        self.pipeline.bind(&bind, Fate::Drop);
        self.pipeline.execute(&own, Fate::Drop);
        self.pipeline.close(b'P', &own);
        self.pipeline.close(b'S', &own);
        self.targets.learn(name.to_owned(), Some(number));
        self.targets.presumed = Some(again());
        Some(true)
    }

    /// What a name means was asked.
    pub fn told_meaning(&mut self, name: &str, number: Option<u32>, waits: bool) {
        let way = &mut self.targets.way;
        way.doubts = way.doubts.saturating_sub(1);
        let (all, key) = (&self.targets.shared.0, (way.key(), name.to_owned()));

        all.insert(key, Meaning { number, waits, asked: Instant::now() });
    }

    /// Runs what was gathered. Was something wrong presumed? Then the write is gathered again, behind the question.
    pub async fn disappointed(&mut self) -> Result<bool, End> {
        self.gather_release();
        self.send().await?;
        self.was_wrong(false).await
    }

    /// What stands before this will stay.
    pub fn gather_release(&mut self) {
        if self.targets.savepoint && self.targets.presumed.is_some() && !self.state.skipping {
            self.gather_alone(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
        }
    }

    /// The same when all that was gathered has run, and a Sync behind it or not (`synced`).
    pub async fn was_wrong(&mut self, synced: bool) -> Result<bool, End> {
        let wrong = std::mem::take(&mut self.targets.wrong);
        let savepoint = std::mem::take(&mut self.targets.savepoint);
        let Some(again) = self.targets.presumed.take() else { return Ok(false) };
        if self.state.skipping {
            // What met an error may not have been confirmed.
            self.targets.clear();
        }
        if wrong {
            self.targets.way.doubts = DOUBTS;
            (self.state.skipping, self.state.refused) = (false, false);
            if savepoint {
                if !synced {
                    // The server passes over all that comes before one, which ends nothing here.
                    self.pipeline.sync(Fate::Drop);
                }
                self.gather_alone(&format!("ROLLBACK TO SAVEPOINT {SAVEPOINT}"));
                self.gather_alone(&format!("RELEASE SAVEPOINT {SAVEPOINT}"));
            } else {
                self.undo_implicit().await?;
            }
            Box::pin(self.run_again(again)).await?;
        }
        Ok(wrong)
    }

    async fn run_again(&mut self, again: Again) -> Result<(), End> {
        match again {
            Again::Query(prepared) => self.simple(&prepared).await,
            Again::Execute(message) => {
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
    fn the_same_words_lead_to_the_same() {
        let startup = |user: &str| Startup { parameters: vec![("user".into(), user.into())] };
        let behind = |texts: &[&str]| {
            let mut way = Way::from(&startup("app"));
            texts.iter().for_each(|text| way.say(text.as_bytes()));
            way
        };
        let same = |some: &[&str], others: &[&str]| behind(some).key() == behind(others).key();
        assert_ne!(behind(&[]).key(), Way::from(&startup("other")).key());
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
