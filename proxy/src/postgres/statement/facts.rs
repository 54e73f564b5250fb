//! One statement and the facts that follow from its text.

use super::{
    reads::returns_table_rows,
    scan::{first_word, is_counted, starts_with},
};
use crate::wire::text::{mentions, mentions_atone};
use atone_undo_log::{
    carrier::{self, Carried},
    condition::Conditions,
    postgres::{
        Class, Counted, ExpectedRows, Hidden, SkippingInsert, classify, classify_either_way, conditions,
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
pub struct Statement {
    /// Its text. If the original is not UTF-8, this is good only for classification.
    pub text: String,
    /// The original bytes, if they are not UTF-8.
    raw: Option<Vec<u8>>,
    /// The parameter types that the client declared.
    pub types: Vec<u32>,
    strings: Strings,
    facts: Facts,
}

#[derive(Default)]
struct Facts {
    class: OnceLock<Class>,
    carried: OnceLock<Carried>,
    locks_beside: OnceLock<bool>,
    parameter_count: OnceLock<usize>,
    skipping_inserts: OnceLock<Vec<SkippingInsert>>,
    skipped_tables: OnceLock<Vec<String>>,
    expected_rows: OnceLock<Option<ExpectedRows>>,
    conditions: OnceLock<Option<Conditions>>,
    gives_rows: OnceLock<bool>,
    /// Its [`Hidden`] side effects, as of its last execution. They depend on the catalog.
    writes: AtomicBool,
    locks: AtomicBool,
}

impl Statement {
    /// A statement in UTF-8.
    pub fn new(text: String, types: Vec<u32>, strings: Strings) -> Self {
        Self { text, raw: None, types, strings, facts: Facts::default() }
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

    /// Whether its first word is among these, which are separated by spaces.
    pub fn starts_with(&self, words: &str) -> bool {
        starts_with(self.text.as_bytes(), words)
    }

    /// Whether one of these words occurs anywhere in its text, even within another word.
    pub fn mentions(&self, words: &str) -> bool {
        words.split(' ').any(|word| mentions(self.text.as_bytes(), word.as_bytes()))
    }

    /// The xid tags and settings in its text.
    pub fn carried(&self) -> &Carried {
        self.facts.carried.get_or_init(|| carried_by(self.text.as_bytes(), self.standard_strings()))
    }

    /// Whether it is lexed with `standard_conforming_strings` on.
    pub fn standard_strings(&self) -> bool {
        self.strings != Strings::Escaped
    }

    /// The number of values that a Bind must give.
    pub fn parameter_count(&self) -> usize {
        *self.facts.parameter_count.get_or_init(|| {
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
        self.facts.skipping_inserts.get_or_init(|| match self.mentions("CONFLICT") {
            true => skipping_inserts(&self.text, self.standard_strings()),
            false => Vec::new(),
        })
    }

    /// The tables that its text reads with SKIP LOCKED.
    pub fn skipped_tables(&self) -> &[String] {
        self.facts.skipped_tables.get_or_init(|| match self.mentions("LOCKED") {
            true => skipped_tables(&self.text, self.standard_strings()),
            false => Vec::new(),
        })
    }

    /// What its text says of the rows that it will lock.
    pub fn expected_rows(&self) -> Option<&ExpectedRows> {
        self.facts
            .expected_rows
            .get_or_init(|| ExpectedRows::of(&self.text, self.standard_strings(), self.syntactic_class()))
            .as_ref()
    }

    /// The conditions by which it chooses the rows of each table.
    pub fn conditions(&self) -> Option<&Conditions> {
        self.facts.conditions.get_or_init(|| conditions(&self.text, self.standard_strings())).as_ref()
    }

    /// The names of the table that it writes or of those that it locks, as written.
    pub fn tables(&self) -> Vec<&str> {
        match self.class() {
            Class::Write(write) => vec![&self.text[write.table.clone()]],
            Class::Locking(Some(locking)) => {
                locking.tables.iter().map(|(name, _)| &self.text[name.clone()]).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether it returns table rows and, by its text, only reads.
    pub fn gives_rows(&self) -> bool {
        match self.class() {
            Class::Read | Class::Counted(Counted::Plain) | Class::Locking(_) | Class::Unsupported(_) => {
                let is_read = *self.class() == Class::Read && self.starts_with("WITH");
                is_read || *self.facts.gives_rows.get_or_init(|| returns_table_rows(self.text.as_bytes()))
            }
            class => matches!(class, Class::Counted(Counted::Execute(_))),
        }
    }

    /// Whether it is a COMMIT or ROLLBACK of the whole transaction.
    pub fn ends_transaction(&self) -> bool {
        matches!(self.class(), Class::Commit { .. } | Class::Rollback { .. })
    }

    /// Whether it is PREPARE TRANSACTION, the only PREPARE that is classified as unsupported.
    pub fn prepares_transaction(&self) -> bool {
        matches!(self.class(), Class::Unsupported(_)) && self.starts_with("PREPARE")
    }

    /// Whether it begins or ends a block, or needs one.
    pub fn controls_block(&self) -> bool {
        matches!(self.class(), Class::Begin | Class::Savepoint(_) | Class::RollbackTo(_) | Class::Release(_))
            || self.ends_transaction()
            || self.prepares_transaction()
    }

    /// Whether the server runs it completely before describing its rows, so that an error has no RowDescription.
    /// That holds for all but plain reads.
    pub fn runs_before_describing(&self) -> bool {
        let is_query = self.starts_with("SELECT VALUES TABLE") || first_word(self.text.as_bytes()).is_empty();
        match self.class() {
            Class::Read | Class::Locking(_) => !is_query && !self.starts_with("WITH"),
            // This class covers reads that call functions, and writes inside WITH.
            Class::Counted(Counted::Plain) if self.starts_with("WITH") => {
                self.mentions("INSERT UPDATE DELETE MERGE")
            }
            Class::Counted(Counted::Plain) => !is_query,
            _ => true,
        }
    }

    /// Whether it uses a view or function that writes or locks rows.
    pub fn has_hidden_effects(&self) -> bool {
        self.facts.writes.load(Relaxed) || self.locks_in_routine()
    }

    /// Whether it uses a view or function that locks rows.
    pub fn locks_in_routine(&self) -> bool {
        self.facts.locks.load(Relaxed)
    }

    /// Records what the catalog says of the views and functions that it uses.
    pub fn hides(&self, hidden: Hidden) {
        let query = !self.starts_with("SHOW FETCH MOVE CLOSE");
        self.facts.writes.store(hidden.writes && query, Relaxed);
        self.facts.locks.store(hidden.locks && query && !self.starts_with("EXPLAIN"), Relaxed);
    }

    /// Whether a write or locking read may call functions that write.
    pub fn calls(&self) -> bool {
        self.facts.writes.load(Relaxed)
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
            Class::Unsupported(_) => is_counted(&self.text),
            _ => false,
        };
        writes
            && (self.facts.locks.load(Relaxed)
                || *self.facts.locks_beside.get_or_init(|| says_lock(&self.text)))
    }

    /// Its class, including the hidden side effects.
    pub fn class(&self) -> &Class {
        static LOCKS: Class = Class::Locking(None);
        static WRITES: Class = Class::Counted(Counted::Plain);
        match self.syntactic_class() {
            Class::Write(_) if self.locks_within() => &WRITES,
            Class::Read | Class::Locking(_) | Class::Counted(Counted::Plain)
                if self.facts.locks.load(Relaxed) =>
            {
                &LOCKS
            }
            Class::Read if self.facts.writes.load(Relaxed) => &WRITES,
            syntactic_class => syntactic_class,
        }
    }

    fn syntactic_class(&self) -> &Class {
        let text = self.text.as_bytes();
        self.facts.class.get_or_init(|| match self.strings {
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
    let only_planned = starts_with(text.as_bytes(), "EXPLAIN") && !says(b"ANALY");
    !only_planned && says(b"FOR") && says(b"SELECT") && locks_beside_write(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statement(text: &str) -> Statement {
        Statement::new(text.to_owned(), Vec::new(), Strings::Standard)
    }

    #[test]
    fn reads_are_checked_and_writes_are_not() {
        for text in [
            "SELECT 1",
            "-- x\n(SELECT v FROM t)",
            "WITH a AS (SELECT 1) SELECT * FROM a",
            "WITH a AS (SELECT 1) (SELECT * FROM a)",
            "TABLE t",
            "VALUES (1)",
            "SELECT f(1) FROM t",
            "EXPLAIN ANALYZE SELECT * FROM t",
            "COPY (SELECT 1) TO STDOUT",
            "EXECUTE a",
            "FETCH ALL FROM c",
            "SELECT * FROM (SELECT 1) a FOR UPDATE",
        ] {
            assert!(statement(text).gives_rows(), "{text}");
        }
        for text in [
            "UPDATE t SET v = 1 RETURNING v",
            "WITH a AS (DELETE FROM t RETURNING *) SELECT * FROM a",
            "EXPLAIN SELECT 1",
            "COPY t FROM STDIN",
            "SHOW atone.isolation",
            "DECLARE c CURSOR FOR SELECT 1",
            "CALL f()",
            "BEGIN",
            "CREATE TABLE t AS SELECT 1",
        ] {
            assert!(!statement(text).gives_rows(), "{text}");
        }
    }
}
