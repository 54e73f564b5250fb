//! One statement, and what it does.

use super::scan::{counts, first_word};
use crate::wire::text::mentions;
use atone_undo_log::postgres::{Class, Counted, Hidden, classify, classify_either_way, locks_beside_write};
use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// How the server reads plain strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strings {
    /// on: a backslash is just one.
    Standard,
    /// off: a backslash hides what is behind it.
    Escaped,
    /// Either.
    Unknown,
}

/// A statement as it was prepared.
#[derive(Debug)]
pub struct Prepared {
    /// Its text; where that is not UTF-8, only what it does can be told by this.
    pub text: String,
    /// As it came, if that was not UTF-8.
    raw: Option<Vec<u8>>,
    /// Types of its parameters, as far as the client gave them.
    pub types: Vec<u32>,
    strings: Strings,
    class: OnceLock<Class>,
    locks_beside: OnceLock<bool>,
    /// What was [`Hidden`] in it when it was last about to run.
    writes: AtomicBool,
    locks: AtomicBool,
}

impl Prepared {
    /// A text with the types of its parameters.
    pub fn new(text: String, types: Vec<u32>, strings: Strings) -> Self {
        Self {
            text,
            raw: None,
            types,
            strings,
            class: OnceLock::new(),
            locks_beside: OnceLock::new(),
            writes: false.into(),
            locks: false.into(),
        }
    }

    /// A text in whatever encoding, as it is `legible` to us and as it came.
    pub fn read(legible: &[u8], raw: Vec<u8>, strings: Strings) -> Self {
        let text = String::from_utf8_lossy(legible).into_owned();
        Self { raw: (text.as_bytes() != raw).then_some(raw), ..Self::new(text, Vec::new(), strings) }
    }

    /// What the server is sent.
    pub fn sent(&self) -> &[u8] {
        self.raw.as_deref().unwrap_or(self.text.as_bytes())
    }

    /// Is it UTF-8, so that parts of it can be sent in other words?
    pub fn is_utf8(&self) -> bool {
        self.raw.is_none()
    }

    /// From now on it does this beside what its words say.
    pub fn hides(&self, hidden: Hidden) {
        let word = first_word(self.text.as_bytes());
        let is = |words: &str| words.split(' ').any(|one| word.eq_ignore_ascii_case(one.as_bytes()));
        let query = !is("SHOW FETCH MOVE CLOSE");
        self.writes.store(hidden.writes && query, Relaxed);
        self.locks.store(hidden.locks && query && !is("EXPLAIN"), Relaxed);
    }

    /// May a write, or a read that locks rows, call functions that write?
    pub fn calls(&self) -> bool {
        self.writes.load(Relaxed)
            || match self.said() {
                Class::Write(write) => write.calls,
                Class::Locking(Some(locking)) => locking.calls,
                Class::Counted(_) => true,
                _ => self.text.contains('('),
            }
    }

    /// Is it a write, a call, a DO or what fills a new table, with a read in it that locks other rows?
    pub fn locks_within(&self) -> bool {
        let writes = match self.said() {
            Class::Write(_) | Class::Counted(Counted::Plain | Counted::Procedure) => true,
            Class::Unsupported(_) => counts(&self.text),
            _ => false,
        };
        writes && (self.locks.load(Relaxed) || *self.locks_beside.get_or_init(|| says_lock(&self.text)))
    }

    /// What it does.
    pub fn class(&self) -> &Class {
        static LOCKS: Class = Class::Locking(None);
        static WRITES: Class = Class::Counted(Counted::Plain);
        match self.said() {
            Class::Write(_) if self.locks_within() => &WRITES,
            Class::Read | Class::Locking(_) | Class::Counted(Counted::Plain) if self.locks.load(Relaxed) => {
                &LOCKS
            }
            Class::Read if self.writes.load(Relaxed) => &WRITES,
            said => said,
        }
    }

    fn said(&self) -> &Class {
        let text = self.text.as_bytes();
        self.class.get_or_init(|| match self.strings {
            Strings::Standard => classify(text, true),
            Strings::Escaped => classify(text, false),
            Strings::Unknown => classify_either_way(text),
        })
    }
}

fn says_lock(text: &str) -> bool {
    let says = |word: &[u8]| mentions(text.as_bytes(), word);
    // ANALYZE or ANALYSE.
    let only_planned = first_word(text.as_bytes()).eq_ignore_ascii_case(b"EXPLAIN") && !says(b"ANALY");
    !only_planned && says(b"FOR") && says(b"SELECT") && locks_beside_write(text)
}
