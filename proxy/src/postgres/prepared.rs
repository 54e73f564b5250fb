//! One statement and its classification.

use super::scan::{counts, first_word};
use crate::wire::text::{mentions, mentions_atone};
use atone_undo_log::{
    carrier,
    carrier::Carried,
    postgres::{
        Class, Counted, ExpectedRows, Hidden, SkippingInsert, classify, classify_either_way,
        locks_beside_write, skipped_tables, skipping_inserts, stream,
    },
    token::Kind,
};
use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// The value of `standard_conforming_strings`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strings {
    /// `on`: a backslash is an ordinary character.
    Standard,
    /// `off`: a backslash escapes the next character.
    Escaped,
    /// It may be either.
    Unknown,
}

/// A prepared statement, or one statement of a simple Query.
#[derive(Debug)]
pub struct Prepared {
    /// Its text. If the original is not UTF-8, this is good only for classification.
    pub text: String,
    /// The original bytes, if they are not UTF-8.
    raw: Option<Vec<u8>>,
    /// The parameter types that the client declared.
    pub types: Vec<u32>,
    strings: Strings,
    class: OnceLock<Class>,
    carried: OnceLock<Carried>,
    locks_beside: OnceLock<bool>,
    parameter_count: OnceLock<usize>,
    skipping_inserts: OnceLock<Vec<SkippingInsert>>,
    skipped_tables: OnceLock<Vec<String>>,
    expected_rows: OnceLock<Option<ExpectedRows>>,
    /// Its [`Hidden`] side effects, as of its last execution.
    writes: AtomicBool,
    locks: AtomicBool,
}

impl Prepared {
    /// A statement in UTF-8.
    pub fn new(text: String, types: Vec<u32>, strings: Strings) -> Self {
        Self {
            text,
            raw: None,
            types,
            strings,
            class: OnceLock::new(),
            carried: OnceLock::new(),
            locks_beside: OnceLock::new(),
            parameter_count: OnceLock::new(),
            skipping_inserts: OnceLock::new(),
            skipped_tables: OnceLock::new(),
            expected_rows: OnceLock::new(),
            writes: false.into(),
            locks: false.into(),
        }
    }

    /// A statement in any encoding. `legible` is the form that the lexer can read.
    pub fn read(legible: &[u8], raw: Vec<u8>, strings: Strings) -> Self {
        let text = String::from_utf8_lossy(legible).into_owned();
        Self { raw: (text.as_bytes() != raw).then_some(raw), ..Self::new(text, Vec::new(), strings) }
    }

    /// The bytes to send to the server.
    pub fn sent(&self) -> &[u8] {
        self.raw.as_deref().unwrap_or(self.text.as_bytes())
    }

    /// Whether it is UTF-8, so that it can be rewritten.
    pub fn is_utf8(&self) -> bool {
        self.raw.is_none()
    }

    /// The xid tags and settings in its text.
    pub fn carried(&self) -> &Carried {
        self.carried.get_or_init(|| carried_by(self.text.as_bytes(), self.standard_strings()))
    }

    /// Whether it is lexed with `standard_conforming_strings` on.
    pub fn standard_strings(&self) -> bool {
        self.strings != Strings::Escaped
    }

    /// The number of values that a Bind must give.
    pub fn parameter_count(&self) -> usize {
        *self.parameter_count.get_or_init(|| {
            let tokens = stream(self.text.as_bytes(), self.standard_strings())
                .map_while(Result::ok)
                .filter(|token| token.kind == Kind::Param);
            tokens
                .filter_map(|token| self.text[token.start + 1..token.end].parse().ok())
                .fold(self.types.len(), usize::max)
        })
    }

    /// Its inserts that may skip rows.
    pub fn skipping_inserts(&self) -> &[SkippingInsert] {
        self.skipping_inserts.get_or_init(|| match mentions(self.text.as_bytes(), b"CONFLICT") {
            true => skipping_inserts(&self.text, self.standard_strings()),
            false => Vec::new(),
        })
    }

    /// The tables that its text reads with SKIP LOCKED.
    pub fn skipped_tables(&self) -> &[String] {
        self.skipped_tables.get_or_init(|| match mentions(self.text.as_bytes(), b"LOCKED") {
            true => skipped_tables(&self.text, self.standard_strings()),
            false => Vec::new(),
        })
    }

    /// What its text says of the rows that it will lock.
    pub fn expected_rows(&self) -> Option<&ExpectedRows> {
        self.expected_rows
            .get_or_init(|| ExpectedRows::of(&self.text, self.standard_strings(), self.syntactic_class()))
            .as_ref()
    }

    /// Whether it uses a view or function that writes or locks rows.
    pub fn has_hidden_effects(&self) -> bool {
        self.writes.load(Relaxed) || self.locks_in_routine()
    }

    /// Whether it uses a view or function that locks rows.
    pub fn locks_in_routine(&self) -> bool {
        self.locks.load(Relaxed)
    }

    /// Sets its hidden side effects.
    pub fn hides(&self, hidden: Hidden) {
        let word = first_word(self.text.as_bytes());
        let is = |words: &str| words.split(' ').any(|one| word.eq_ignore_ascii_case(one.as_bytes()));
        let query = !is("SHOW FETCH MOVE CLOSE");
        self.writes.store(hidden.writes && query, Relaxed);
        self.locks.store(hidden.locks && query && !is("EXPLAIN"), Relaxed);
    }

    /// Whether a write or locking read may call functions that write.
    pub fn calls(&self) -> bool {
        self.writes.load(Relaxed)
            || match self.syntactic_class() {
                Class::Write(write) => write.calls,
                Class::Locking(Some(locking)) => locking.calls,
                Class::Counted(_) => true,
                _ => self.text.contains('('),
            }
    }

    /// Whether a write, CALL, DO or CREATE TABLE AS contains a read that locks other rows.
    pub fn locks_within(&self) -> bool {
        let writes = match self.syntactic_class() {
            Class::Write(_) | Class::Counted(Counted::Plain | Counted::Procedure) => true,
            Class::Unsupported(_) => counts(&self.text),
            _ => false,
        };
        writes && (self.locks.load(Relaxed) || *self.locks_beside.get_or_init(|| says_lock(&self.text)))
    }

    /// Its class, including the hidden side effects.
    pub fn class(&self) -> &Class {
        static LOCKS: Class = Class::Locking(None);
        static WRITES: Class = Class::Counted(Counted::Plain);
        match self.syntactic_class() {
            Class::Write(_) if self.locks_within() => &WRITES,
            Class::Read | Class::Locking(_) | Class::Counted(Counted::Plain) if self.locks.load(Relaxed) => {
                &LOCKS
            }
            Class::Read if self.writes.load(Relaxed) => &WRITES,
            syntactic_class => syntactic_class,
        }
    }

    fn syntactic_class(&self) -> &Class {
        let text = self.text.as_bytes();
        self.class.get_or_init(|| match self.strings {
            Strings::Standard => classify(text, true),
            Strings::Escaped => classify(text, false),
            Strings::Unknown => classify_either_way(text),
        })
    }
}

/// What a text carries. Most are not even lexed.
pub fn carried_by(text: &[u8], standard: bool) -> Carried {
    match mentions_atone(text) || mentions(text, b"set_config") {
        true => carrier::in_postgres(text, standard),
        false => Carried::default(),
    }
}

fn says_lock(text: &str) -> bool {
    let says = |word: &[u8]| mentions(text.as_bytes(), word);
    // ANALYZE or ANALYSE.
    let only_planned = first_word(text.as_bytes()).eq_ignore_ascii_case(b"EXPLAIN") && !says(b"ANALY");
    !only_planned && says(b"FOR") && says(b"SELECT") && locks_beside_write(text)
}
