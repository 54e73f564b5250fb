//! The client's prepared statements, by name. The protocol's Parse and SQL's PREPARE share one namespace.
//!
//! A Parse or Close takes effect here when it is sent, because later messages of the pipeline depend on it. If it fails or is
//! skipped after an error, the statement that had its name comes back.

use super::{
    own_statements::{OwnKey, OwnStatements},
    shared::{Handles, Prepared},
};
use crate::postgres::statement::{
    STRINGS, Statement, Strings, changes_names, may_lock, may_write, moves_block,
};
use crate::txn::tag::Comments;
use crate::wire::{
    postgres::{Bind, Parse, subject},
    text::{fields, mentions, mentions_atone},
};
use atone_undo_log::{
    carrier::Carried,
    postgres::{Class, Hidden, prepared_names, prepares_read},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// The most statements that are remembered. An evicted one is refused in a global transaction.
const CAPACITY: usize = 20_000;

/// A name and the statement that it referred to before.
type Before = Option<(Vec<u8>, Arc<Statement>)>;

#[derive(Default)]
pub struct Statements {
    /// The proxy's own.
    pub own: OwnStatements,
    parsed: BTreeMap<Vec<u8>, Arc<Statement>>,
    order: VecDeque<Vec<u8>>,
    /// The names that stand for a shared statement. That is in `parsed`, under the server's name for it.
    handles: Handles,
    /// Names prepared with SQL's PREPARE, and whether each was always a read.
    by_sql: BTreeMap<String, bool>,
    /// The texts of those reads.
    texts: BTreeMap<String, Vec<u8>>,
    /// Those names that may be locking reads.
    lockers: BTreeSet<String>,
    /// The names of control statements.
    controls: BTreeSet<Vec<u8>>,
    /// The names of statements that may change name resolution.
    name_changers: BTreeSet<Vec<u8>>,
    /// For each Parse and Close that awaits its reply, what it has replaced.
    unanswered: VecDeque<Before>,
    /// The statements parsed after an Execute and since the last Sync, in order.
    parsed_late: Vec<String>,
    /// Some of the client's statements are not remembered.
    incomplete: bool,
    /// `standard_conforming_strings` may have been off at some time.
    may_escape: bool,
}

impl Statements {
    pub fn get(&self, name: &[u8]) -> Option<Arc<Statement>> {
        self.parsed.get(self.on_server(name)).cloned()
    }

    /// The name under which the server knows a statement.
    pub fn on_server<'a>(&'a self, name: &'a [u8]) -> &'a [u8] {
        self.handles.get(name).map_or(name, |(shared, _)| shared.as_bytes())
    }

    pub fn has_handles(&self) -> bool {
        !self.handles.is_empty()
    }

    pub fn is_handle(&self, name: &[u8]) -> bool {
        self.handles.get(name).is_some()
    }

    /// What the text of a statement has carried.
    pub fn carried(&self, name: &[u8]) -> Option<Carried> {
        match self.handles.get(name) {
            Some((_, comments)) => Some(comments.carried()),
            None => Some(self.parsed.get(name)?.carried().clone()),
        }
    }

    /// Whether this name can become a handle. If it is in use, the server must say so.
    pub fn may_share(&self, name: &[u8]) -> bool {
        !name.is_empty() && !self.parsed.contains_key(name) && !self.handles.is_full() && !self.may_escape
    }

    /// Records a Parse whose text is without its tag, and makes its name a handle.
    pub fn share(&mut self, parse: Parse, comments: Comments, is_late: bool) -> Prepared {
        let key = (parse.text.trim_ascii_start().to_vec(), parse.types.clone());
        let prepared = self.handles.add(&parse.name, key, comments);
        // The client's name is closed again if it does not get its reply.
        self.parsed_late.extend(is_late.then(|| String::from_utf8_lossy(&parse.name).into_owned()));
        match &prepared {
            Prepared::Already => self.unanswered.push_back(None),
            Prepared::NotYet(name) => {
                self.parse_sent(Parse { name: name.as_bytes().to_vec(), ..parse }, Strings::Standard, false);
            }
        }
        prepared
    }

    /// Removes a handle. Returns the statement to close, if it was its last.
    pub fn remove_handle(&mut self, name: &[u8]) -> Option<Arc<str>> {
        self.handles.remove(name).inspect(|shared| self.remove(shared.as_bytes()))
    }

    /// The shared statements may be outdated or gone.
    pub fn stop_sharing(&mut self) {
        self.handles.stop_sharing();
    }

    /// A statement's text, whether it was prepared by the protocol or in SQL.
    pub fn text(&self, name: &[u8]) -> Option<&[u8]> {
        let by_sql = || self.texts.get(std::str::from_utf8(name).ok()?).map(Vec::as_slice);
        self.parsed.get(self.on_server(name)).map(|statement| statement.text.as_bytes()).or_else(by_sql)
    }

    /// The SQL of a Query or Parse, or that of the statement which a Bind names.
    pub fn text_of<'a>(&'a self, tag: u8, body: &'a [u8]) -> &'a [u8] {
        if tag == b'B' { self.text(subject(tag, body)).unwrap_or_default() } else { subject(tag, body) }
    }

    /// Whether the name in this Bind still means this statement.
    pub fn is_current(&self, bind: &Bind, statement: &Statement) -> bool {
        self.parsed.get(&bind.statement).is_some_and(|now| std::ptr::eq(&**now, statement))
    }

    /// Whether the server may know statements that the proxy does not.
    pub fn is_incomplete(&self) -> bool {
        self.incomplete
    }

    /// Whether `standard_conforming_strings` has certainly always been on.
    pub fn has_standard_strings(&self) -> bool {
        !self.may_escape
    }

    /// Whether a Bind is for a control statement, or mentions `atone`. A setting's name may be a parameter.
    pub fn binds_control(&self, body: &[u8]) -> bool {
        let control = || fields(body).nth(1).is_some_and(|statement| self.controls.contains(statement));
        !self.controls.is_empty() && control() || mentions_atone(body)
    }

    /// Whether a message may write rows, or begin or end a block.
    pub fn may_write(&self, tag: u8, body: &[u8]) -> bool {
        let concerns = |text: &[u8]| may_write(text) || moves_block(text);
        match tag {
            b'Q' => may_write(body.strip_suffix(&[0]).unwrap_or(body)),
            b'P' => fields(body).nth(1).is_some_and(concerns),
            _ => fields(body).nth(1).is_some_and(|name| match self.parsed.get(self.on_server(name)) {
                Some(statement) => concerns(statement.text.as_bytes()),
                // A statement prepared in SQL can be bound by the protocol too.
                None => {
                    self.incomplete
                        || std::str::from_utf8(name).is_ok_and(|name| self.by_sql.get(name) == Some(&false))
                }
            }),
        }
    }

    /// Whether a message may change name resolution.
    pub fn changes_names(&self, tag: u8, body: &[u8]) -> bool {
        match tag {
            b'B' => {
                let named = || {
                    fields(body).nth(1).is_some_and(|name| self.name_changers.contains(self.on_server(name)))
                };
                !self.name_changers.is_empty() && named()
            }
            _ => changes_names(body),
        }
    }

    /// Whether EXECUTE of this name definitely only reads.
    pub fn reads(&self, name: &str) -> bool {
        match (self.parsed.get(name.as_bytes()), self.by_sql.get(name)) {
            (Some(statement), None) => *statement.class() == Class::Read,
            (None, Some(reads)) => *reads && !self.incomplete,
            _ => false,
        }
    }

    /// Whether EXECUTE of this name may lock the rows that it returns.
    pub fn locks(&self, name: &str) -> bool {
        let locking = |statement: &Arc<Statement>| {
            matches!(statement.class(), Class::Locking(_)) || statement.locks_within()
        };
        self.lockers.contains(name) || self.parsed.get(name.as_bytes()).is_some_and(locking)
    }

    /// Sets a statement's hidden side effects.
    pub fn hides(&mut self, name: &[u8], hidden: Hidden) {
        if let Some(statement) = self.get(name) {
            statement.hides(hidden);
        } else if let Ok(name) = std::str::from_utf8(name) {
            self.by_sql.entry(name.into()).and_modify(|reads| *reads &= hidden == Hidden::default());
            self.lockers.extend(hidden.locks.then(|| name.into()));
        }
    }

    /// Follows a ParameterStatus.
    pub fn reported(&mut self, name: &str, value: &str) {
        self.may_escape |= name == STRINGS && value != "on";
    }

    /// Follows SQL's PREPARE, and any mention of `standard_conforming_strings`.
    pub fn observe_text(&mut self, text: &[u8]) {
        let text = text.strip_suffix(&[0]).unwrap_or(text);
        self.may_escape |= mentions(text, STRINGS.as_bytes());
        if self.has_handles()
            && (mentions(text, b"DISCARD") || mentions(text, b"DEALLOCATE") && mentions(text, b" ALL"))
        {
            self.stop_sharing();
        }
        if mentions(text, b"PREPARE") {
            let Some(names) = prepared_names(text) else { return self.forget_all() };
            let reads = prepares_read(text) && self.texts.len() < CAPACITY;
            for name in names {
                self.texts.extend(reads.then(|| (name.clone(), text.to_vec())));
                // If the name was already in use, the server keeps the old statement.
                let known = self.by_sql.entry(name.clone()).or_insert(reads);
                *known &= reads;
                if may_lock(text) {
                    self.lockers.insert(name.clone());
                }
                self.incomplete |= self.parsed.contains_key(name.as_bytes());
                self.remove(name.as_bytes());
            }
        }
    }

    /// Any name may refer to any statement now.
    fn forget_all(&mut self) {
        self.incomplete = true;
        self.parsed.clear();
        self.by_sql.clear();
        self.texts.clear();
        self.handles.stop_sharing();
        self.own.forget_all();
    }

    /// The relay forwards a Query or Parse.
    pub fn relayed(&mut self, tag: u8, body: &[u8]) {
        if !self.own.is_empty() && (mentions(body, b"DISCARD") || mentions(body, b"DEALLOCATE")) {
            self.own.forget_all();
        }
        if tag == b'Q' {
            self.observe_text(body);
        } else if let Some(parse) = Parse::read(body) {
            self.parse_sent(parse, if self.may_escape { Strings::Unknown } else { Strings::Standard }, false);
        } else {
            self.unanswered.push_back(None);
        }
    }

    /// Records a Parse. `is_late`: it follows an Execute of the same batch.
    pub fn parse_sent(&mut self, parse: Parse, strings: Strings, is_late: bool) -> Option<Arc<Statement>> {
        let Parse { name, text, types } = parse;
        self.observe_text(&text);
        self.parsed_late.extend(is_late.then(|| String::from_utf8_lossy(&name).into_owned()));
        // A Parse under a name in use fails, and keeps the old statement. The unnamed one is always dropped.
        let before = self.get(&name).filter(|before| !name.is_empty() && before.sent() != text);
        self.unanswered.push_back(before.map(|before| (name.clone(), before)));
        self.remove(&name);
        // Text that is not UTF-8 cannot be protected. Without an entry it is refused in a global transaction.
        let Ok(text) = String::from_utf8(text) else {
            self.incomplete = true;
            return None;
        };
        let statement = Arc::new(Statement::new(text, types, strings));
        self.remember(name, statement.clone());
        Some(statement)
    }

    /// Records a Close, with the statement's name if it closes one.
    pub fn close_sent(&mut self, name: Option<&[u8]>) {
        self.unanswered.push_back(name.and_then(|name| Some((name.to_vec(), self.get(name)?))));
        name.into_iter().for_each(|name| self.remove(name));
    }

    /// The first `done` unanswered Parse and Close messages have succeeded. After an `error`, the rest did not.
    pub fn names_answered(&mut self, done: usize, error: bool) {
        self.unanswered.drain(..done.min(self.unanswered.len()));
        if error || self.unanswered.is_empty() {
            self.handles.answered(error);
        }
        if error {
            self.undo_skipped(self.unanswered.len());
        }
    }

    /// Reverts the first `count` unanswered messages, which failed or were skipped.
    pub fn undo_skipped(&mut self, count: usize) {
        let count = count.min(self.unanswered.len());
        let all: Vec<Before> = self.unanswered.drain(..count).collect();
        for (name, before) in all.into_iter().rev().flatten() {
            self.remove(&name);
            self.remember(name, before);
        }
    }

    /// The names of the statements parsed after an Execute of this batch, the latest first.
    pub fn take_parsed_late(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(&mut self.parsed_late).into_iter().rev()
    }

    pub fn synchronized(&mut self) {
        // A Parse that is still unanswered was skipped.
        self.handles.answered(true);
        self.parsed_late.clear();
        self.unanswered.clear();
    }

    /// DISCARD ALL has succeeded.
    pub fn discarded(&mut self) {
        *self = Self { may_escape: self.may_escape, ..Self::default() };
    }

    /// The server has this statement under this name.
    pub fn remember(&mut self, name: Vec<u8>, statement: Arc<Statement>) {
        if mentions_atone(statement.text.as_bytes()) && matches!(statement.class(), Class::Control(_)) {
            self.controls.insert(name.clone());
        }
        if self.order.len() >= CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.remove(&oldest);
            self.incomplete = true;
        }
        if changes_names(statement.text.as_bytes()) {
            self.name_changers.insert(name.clone());
        }
        if !name.is_empty() {
            self.order.push_back(name.clone());
        }
        self.parsed.insert(name, statement);
    }

    /// The server has dropped this statement, or is about to.
    pub fn remove(&mut self, name: &[u8]) {
        if self.parsed.remove(name).is_some() {
            self.controls.remove(name);
            self.name_changers.remove(name);
            if !name.is_empty() {
                self.own.forget(&OwnKey::Named(name.to_vec()));
                self.order.retain(|other| other != name);
            }
        }
    }
}
