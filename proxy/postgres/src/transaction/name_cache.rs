//! Cache of table-name resolution, shared by sessions with the same role and `search_path`.
//!
//! The proxy cannot see those settings, so a session's [`NameContext`] stands for them: a hash of its startup parameters and of the
//! statements that may have changed them. An entry is therefore only a prediction, which the user must confirm or treat as a hint.

use crate::statement::first_word;
use atone_proxy_base::wire::{postgres::startup::Startup, text::fields};
use quick_cache::sync::Cache;
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    time::Instant,
};

const CAPACITY: usize = 20_000;

/// The most settings that a name context tracks.
const MAX_SETTINGS: usize = 32;

/// Resolutions by name context and table name.
pub struct NameCache {
    pub(crate) resolutions: Cache<(u64, String), Resolution>,
    /// The table whose keys to reserve, if any, and when that was looked up. It is never confirmed.
    pub(crate) guesses: Cache<(u64, String), (Option<u32>, Instant)>,
}

impl Default for NameCache {
    fn default() -> Self {
        Self { resolutions: Cache::new(CAPACITY), guesses: Cache::new(CAPACITY) }
    }
}

#[derive(Clone, Copy)]
pub struct Resolution {
    /// The OID, if it is a plain table.
    pub(crate) number: Option<u32>,
    /// The session had set `atone.lock_wait`.
    pub(crate) waits: bool,
    pub(crate) resolved_at: Instant,
}

/// A fingerprint of everything that affects name resolution in a session.
#[derive(Default)]
pub struct NameContext {
    /// A hash of the startup parameters.
    origin: u64,
    /// A hash of the last statement for each setting.
    settings: LastStatements,
    /// The state before the transaction's SET LOCAL statements.
    before: Option<LastStatements>,
}

type LastStatements = BTreeMap<Vec<u8>, u64>;

fn hashed(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

impl NameContext {
    /// The context of a new session.
    pub fn from(startup: &Startup) -> Self {
        let parameters = ["user", "options", "search_path", "role"].map(|name| startup.get(name));
        Self { origin: hashed(parameters), ..Self::default() }
    }

    pub fn key(&self) -> u64 {
        hashed((self.origin, &self.settings))
    }

    /// Records a statement that may change name resolution. `text` may be a Parse body.
    pub fn record(&mut self, text: &[u8]) {
        let statement = fields(text).find(|part| !first_word(part).is_empty()).unwrap_or_default();
        let words =
            statement.split(|b| !b.is_ascii_alphanumeric() && *b != b'_').filter(|word| !word.is_empty());
        let words: Vec<Vec<u8>> = words.take(8).map(<[u8]>::to_ascii_uppercase).collect();
        let is = |at: usize, word: &[u8]| words.get(at).is_some_and(|w| w == word);
        // A rollback rarely undoes a setting.
        if is(0, b"ROLLBACK") {
            return;
        }
        if words.iter().any(|word| word == b"LOCAL") {
            self.before.get_or_insert_with(|| self.settings.clone());
        }
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") || self.settings.len() >= MAX_SETTINGS {
            self.settings.clear();
        }
        if is(0, b"DISCARD") || is(0, b"RESET") && is(1, b"ALL") {
            return;
        }
        let settings = is(0, b"SET") || is(0, b"RESET");
        let skipped = usize::from(settings) * (1 + usize::from(is(1, b"LOCAL") || is(1, b"SESSION")));
        let setting = words.into_iter().nth(skipped).unwrap_or_default();
        self.settings.insert(setting, hashed(statement));
    }

    /// Reverts the transaction-local changes.
    pub fn ended(&mut self) {
        if let Some(before) = self.before.take() {
            self.settings = before;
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
