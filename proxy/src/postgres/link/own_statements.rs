//! The statements that the proxy keeps prepared in the client's session, so that the server need not plan them each time.

use super::pipeline::own_name;
use std::collections::BTreeMap;

/// The most rewritten statements that stay prepared by their text.
const BY_TEXT: usize = 100;

/// What one of them stands for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnKey {
    /// One of the proxy's queries.
    Query(&'static str),
    /// The rewritten form of the client's statement of this name.
    Named(Vec<u8>),
    /// The rewritten form of any unnamed or tagged statement with this fingerprint.
    Text(String),
}

#[derive(Default)]
pub struct OwnStatements {
    /// The name and text of each.
    prepared: BTreeMap<OwnKey, (String, String)>,
    /// Those prepared since the last reply. After an error they may not exist.
    fresh: Vec<OwnKey>,
    /// The names of those to close.
    stale: Vec<String>,
}

impl OwnStatements {
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty()
    }

    /// The statement's name, and whether the caller must queue its Parse.
    pub fn prepare(&mut self, key: OwnKey, sql: &str) -> (String, bool) {
        match self.prepared.get(&key) {
            Some((name, known)) if known == sql => return (name.clone(), false),
            Some(_) | None => self.forget(&key),
        }
        let first_text = OwnKey::Text(String::new());
        if key >= first_text && self.prepared.range(&first_text..).count() >= BY_TEXT {
            self.stale.extend(self.prepared.split_off(&first_text).into_values().map(|(name, _)| name));
        }
        let name =
            if matches!(key, OwnKey::Query(_)) { own_name().replace(' ', " counts ") } else { own_name() };
        self.prepared.insert(key.clone(), (name.clone(), sql.to_owned()));
        self.fresh.push(key);
        (name, true)
    }

    /// The replies have arrived. After an error, newly prepared statements must be prepared again.
    pub fn answered(&mut self, error: bool) {
        std::mem::take(&mut self.fresh).iter().filter(|_| error).for_each(|key| self.forget(key));
    }

    pub fn forget(&mut self, key: &OwnKey) {
        self.stale.extend(self.prepared.remove(key).map(|(name, _)| name));
    }

    /// The server may have dropped any of them.
    pub fn forget_all(&mut self) {
        self.stale.extend(std::mem::take(&mut self.prepared).into_values().map(|(name, _)| name));
    }

    pub fn take_stale(&mut self) -> Vec<String> {
        std::mem::take(&mut self.stale)
    }
}
