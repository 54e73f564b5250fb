//! The session's prepared statements and portals, by the client's names.

use super::{
    capture::planning::WithheldBind,
    pending_names::PendingNames,
    prepared::{Prepared, Strings},
    scan::{changes_names, first_word, may_lock, may_write, moves_block},
};
use crate::{
    backend::Entry,
    wire::{
        postgres::{Bind, Parse},
        text::{fields, mentions, mentions_atone},
    },
};
use atone_protocol::UndoMark;
use atone_undo_log::postgres::{Class, Hidden, prepared_names, prepares_read, tokens};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// The most statements that are remembered. An evicted one is refused in a global transaction.
const CAPACITY: usize = 20_000;

/// The most rewritten statements that stay prepared by their text. Their keys start with a zero byte, unlike any name.
const BY_TEXT: usize = 100;

/// The setting that decides how string literals are lexed.
pub const STRINGS: &str = "standard_conforming_strings";

/// The setting for the client's encoding.
pub const ENCODING: &str = "client_encoding";

/// A bound statement.
#[derive(Debug)]
pub struct Portal {
    pub prepared: Arc<Prepared>,
    pub bind: Bind,
    /// Set once it has run: the messages that the client has not fetched yet.
    pub done: Option<VecDeque<Vec<u8>>>,
    /// The undo mark from before the Bind, which takes the snapshot.
    pub since: Option<UndoMark>,
    /// It has been executed at least once.
    pub begun: bool,
    /// The proxy's portal for a locking read that has more rows.
    pub own: Option<Own>,
    pub withheld: Option<WithheldBind>,
}

/// One of the proxy's own portals.
#[derive(Debug)]
pub struct Own {
    pub name: String,
    /// The tables for which it returns only keys.
    pub entries: Vec<Option<Arc<Entry>>>,
}

/// A session's statements and portals.
#[derive(Default)]
pub struct Statements {
    prepared: BTreeMap<Vec<u8>, Arc<Prepared>>,
    portals: BTreeMap<Vec<u8>, Portal>,
    order: VecDeque<Vec<u8>>,
    /// Names prepared with SQL's PREPARE, and whether each was always a read.
    by_sql: BTreeMap<String, bool>,
    /// The texts of those reads.
    texts: BTreeMap<String, Vec<u8>>,
    /// Those names that may be locking reads.
    lockers: BTreeSet<String>,
    /// The transaction has declared a cursor that locks rows.
    pub cursor_locks: bool,
    /// The binary cursors declared in this transaction.
    pub binary_cursors: BTreeSet<String>,
    /// `client_encoding` may have changed since the last Sync.
    pub recoded: bool,
    /// The client's statements parsed after an Execute and since the last Sync, in order.
    pub behind: Vec<String>,
    /// The names of control statements.
    controls: BTreeSet<Vec<u8>>,
    /// The names of statements that may change name resolution.
    name_changers: BTreeSet<Vec<u8>>,
    /// For each of the client's named writes: the name and text of its rewritten form.
    own: BTreeMap<Vec<u8>, (String, String)>,
    /// Those prepared since the last reply. After an error they may not exist.
    fresh: Vec<Vec<u8>>,
    /// The proxy's statements to close.
    stale: Vec<String>,
    /// The proxy's portals to close.
    stale_portals: Vec<String>,
    /// The proxy has prepared statements in this session.
    pub names_in_use: bool,
    /// The client may have deallocated them.
    pub lost: bool,
    /// Some of the client's statements are not remembered.
    pub incomplete: bool,
    /// Parse and Close messages that await their reply.
    pub pending_names: PendingNames,
    /// `standard_conforming_strings` may have been off at some time.
    pub unsure: bool,
}

impl Statements {
    /// Whether a Bind is for a control statement, or mentions `atone`. A setting's name may be a parameter.
    pub fn binds_control(&self, body: &[u8]) -> bool {
        let control = || fields(body).nth(1).is_some_and(|statement| self.controls.contains(statement));
        !self.controls.is_empty() && control() || mentions_atone(body)
    }

    /// Whether a Parse or Bind is for a statement that begins or ends a block.
    pub fn moves_block(&self, tag: u8, body: &[u8]) -> bool {
        let field = fields(body).nth(1).unwrap_or_default();
        match tag {
            b'P' => moves_block(field),
            b'B' => self.text(field).is_some_and(moves_block),
            _ => false,
        }
    }

    /// Whether a message may write rows, or begin or end a block.
    pub fn may_write(&self, tag: u8, body: &[u8]) -> bool {
        let concerns = |text: &[u8]| may_write(text) || moves_block(text);
        match tag {
            b'Q' => may_write(body.strip_suffix(&[0]).unwrap_or(body)),
            b'P' => fields(body).nth(1).is_some_and(concerns),
            _ => fields(body).nth(1).is_some_and(|name| match self.prepared.get(name) {
                Some(prepared) => concerns(prepared.text.as_bytes()),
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
                let named = || fields(body).nth(1).is_some_and(|name| self.name_changers.contains(name));
                !self.name_changers.is_empty() && named()
            }
            _ => changes_names(body),
        }
    }

    /// Follows a relayed message.
    pub fn note(&mut self, tag: u8, body: &[u8]) {
        // Only a session with some of the proxy's statements can lose any.
        if self.names_in_use && matches!(tag, b'Q' | b'P') {
            let says = |word: &[u8]| mentions(body, word);
            self.lost |= says(b"DISCARD") || says(b"DEALLOCATE");
        }
        if tag == b'Q' {
            self.observe_text(body);
        }
        if tag == b'P'
            && let Some(parse) = Parse::read(body)
        {
            let strings = if self.unsure { Strings::Unknown } else { Strings::Standard };
            self.prepare(parse, strings);
        }
    }

    /// Follows SQL's PREPARE, and any mention of `standard_conforming_strings`.
    pub fn observe_text(&mut self, text: &[u8]) {
        let text = text.strip_suffix(&[0]).unwrap_or(text);
        self.unsure |= mentions(text, STRINGS.as_bytes());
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
                self.incomplete |= self.prepared.contains_key(name.as_bytes());
                self.close(b'S', name.as_bytes());
            }
        }
    }

    /// Any name may refer to any statement now.
    fn forget_all(&mut self) {
        self.incomplete = true;
        self.prepared.clear();
        self.by_sql.clear();
        self.texts.clear();
        self.forget_own();
    }

    /// Follows a ParameterStatus.
    pub fn reported(&mut self, name: &str, value: &str) {
        self.unsure |= name == STRINGS && value != "on";
    }

    /// Records a Parse.
    pub fn prepare(&mut self, parse: Parse, strings: Strings) -> Option<Arc<Prepared>> {
        let Parse { name, text, types } = parse;
        self.observe_text(&text);
        self.pending_names.replaces = self.in_use(&name, &text);
        self.close(b'S', &name);
        // Text that is not UTF-8 cannot be protected. Without an entry it is refused in a global transaction.
        let Ok(text) = String::from_utf8(text) else {
            self.incomplete = true;
            return None;
        };
        let prepared = Arc::new(Prepared::new(text, types, strings));
        self.remember(name, prepared.clone());
        Some(prepared)
    }

    pub fn remember(&mut self, name: Vec<u8>, prepared: Arc<Prepared>) {
        if mentions_atone(prepared.text.as_bytes()) && matches!(prepared.class(), Class::Control(_)) {
            self.controls.insert(name.clone());
        }
        if self.order.len() >= CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.close(b'S', &oldest);
            self.incomplete = true;
        }
        if changes_names(prepared.text.as_bytes()) {
            self.name_changers.insert(name.clone());
        }
        if !name.is_empty() {
            self.order.push_back(name.clone());
        }
        self.prepared.insert(name, prepared);
    }

    /// Whether EXECUTE of this name definitely only reads.
    pub fn reads(&self, name: &str) -> bool {
        match (self.prepared.get(name.as_bytes()), self.by_sql.get(name)) {
            (Some(prepared), None) => *prepared.class() == Class::Read,
            (None, Some(reads)) => *reads && !self.incomplete,
            _ => false,
        }
    }

    /// Whether EXECUTE of this name may lock the rows that it returns.
    pub fn locks(&self, name: &str) -> bool {
        let locking = |prepared: &Arc<Prepared>| {
            matches!(prepared.class(), Class::Locking(_)) || prepared.locks_within()
        };
        self.lockers.contains(name) || self.prepared.get(name.as_bytes()).is_some_and(locking)
    }

    /// A statement's text, whether it was prepared by the protocol or in SQL.
    pub fn text(&self, name: &[u8]) -> Option<&[u8]> {
        let by_sql = || self.texts.get(std::str::from_utf8(name).ok()?).map(Vec::as_slice);
        self.prepared.get(name).map(|prepared| prepared.text.as_bytes()).or_else(by_sql)
    }

    /// Sets a statement's hidden side effects.
    pub fn hides(&mut self, name: &[u8], hidden: Hidden) {
        if let Some(prepared) = self.prepared.get(name) {
            prepared.hides(hidden);
        } else if let Ok(name) = std::str::from_utf8(name) {
            self.by_sql.entry(name.into()).and_modify(|reads| *reads &= hidden == Hidden::default());
            self.lockers.extend(hidden.locks.then(|| name.into()));
        }
    }

    pub fn statement(&self, name: &[u8]) -> Option<Arc<Prepared>> {
        self.prepared.get(name).cloned()
    }

    /// Records a Bind.
    pub fn bind(&mut self, bind: Bind, since: Option<UndoMark>, withheld: Option<WithheldBind>) {
        self.close(b'P', &bind.portal);
        if let Some(prepared) = self.statement(&bind.statement) {
            let portal = Portal { prepared, bind, done: None, since, begun: false, own: None, withheld };
            self.portals.insert(portal.bind.portal.clone(), portal);
        }
    }

    /// Whether a portal may still write or lock, or has buffered rows. Its next Execute must be intercepted.
    pub fn has_open_portal(&self) -> bool {
        self.portals.values().any(|portal| match (&portal.done, &portal.own, portal.prepared.class()) {
            (_, Some(_), _) => true,
            (Some(rest), ..) => !rest.is_empty(),
            (None, _, Class::Write(_) | Class::Locking(_) | Class::Counted(_)) => true,
            _ => false,
        })
    }

    /// The Bind of this portal, if the server has not got it. The caller must make up for it.
    pub fn take_withheld(&mut self, portal: &[u8]) -> Option<WithheldBind> {
        self.portals.get_mut(portal)?.withheld.take()
    }

    pub fn portal(&mut self, name: &[u8]) -> Option<&mut Portal> {
        self.portals.get_mut(name)
    }

    /// The Binds that recreate all portals. `None` if a portal's statement is gone.
    pub fn all_bound(&self) -> Option<Vec<Bind>> {
        let bound = |portal: &Portal| {
            let now = self.prepared.get(&portal.bind.statement)?;
            Arc::ptr_eq(now, &portal.prepared).then(|| portal.bind.clone())
        };
        self.portals.values().map(bound).collect()
    }

    /// Closes a statement (`S`) or portal (`P`).
    pub fn close(&mut self, kind: u8, name: &[u8]) {
        if kind == b'P' {
            self.stale_portals
                .extend(self.portals.remove(name).and_then(|portal| portal.own).map(|own| own.name));
        } else if self.prepared.remove(name).is_some() {
            self.stale.extend(self.own.remove(name).map(|own| own.0));
            self.controls.remove(name);
            self.name_changers.remove(name);
            if !name.is_empty() {
                self.order.retain(|n| n != name);
            }
        }
    }

    /// The proxy's name for the rewritten statement, and whether it must be prepared. `name` is used if it is
    /// new.
    pub fn own(&mut self, statement: &[u8], name: &str, sql: &str) -> (String, bool) {
        match self.own.get(statement) {
            Some((known, spelling)) if spelling == sql => return (known.clone(), false),
            Some((known, _)) => self.stale.push(known.clone()),
            None => {}
        }
        if statement.starts_with(&[0]) && self.own.range(..vec![1]).count() >= BY_TEXT {
            let named = self.own.split_off(&[1][..]);
            self.stale.extend(std::mem::replace(&mut self.own, named).into_values().map(|own| own.0));
        }
        self.own.insert(statement.to_vec(), (name.to_owned(), sql.to_owned()));
        self.fresh.push(statement.to_vec());
        (name.to_owned(), true)
    }

    /// The replies have arrived. After an error, newly prepared statements must be prepared again.
    pub fn answered(&mut self, error: bool) {
        for statement in std::mem::take(&mut self.fresh) {
            if error {
                self.stale.extend(self.own.remove(&statement).map(|own| own.0));
            }
        }
    }

    /// Takes the names of the proxy's statements to close.
    pub fn stale(&mut self) -> Vec<String> {
        std::mem::take(&mut self.stale)
    }

    /// Takes the names of the proxy's portals to close.
    pub fn stale_portals(&mut self) -> Vec<String> {
        std::mem::take(&mut self.stale_portals)
    }

    /// The portal has returned all its rows.
    pub fn emptied(&mut self, portal: &[u8]) {
        let own = self.portals.get_mut(portal).and_then(|portal| portal.own.take());
        self.stale_portals.extend(own.map(|own| own.name));
    }

    /// The server may have dropped all prepared statements.
    pub fn forget_own(&mut self) {
        self.stale.extend(std::mem::take(&mut self.own).into_values().map(|own| own.0));
    }

    /// Portals end with the local transaction.
    pub fn end_of_transaction(&mut self) {
        self.portals.clear();
        self.stale_portals.clear();
        self.cursor_locks = false;
        self.binary_cursors.clear();
    }

    /// DISCARD ALL.
    pub fn clear(&mut self) {
        *self = Self { unsure: self.unsure, ..Self::default() };
    }
}

/// Whether every change of `setting` in the text keeps `value`. Dumps start by setting values that usually
/// hold already.
pub fn keeps(text: &[u8], setting: &str, value: &str) -> bool {
    let all = match tokens(text, true).or_else(|_| tokens(text, false)) {
        Ok(all) => all,
        Err(error) => return !(error.is_limit() && mentions(text, setting.as_bytes())),
    };
    let says = |at: Option<usize>, word: &str| {
        at.and_then(|at| all.get(at)).is_some_and(|token| token.is_word(text, word))
    };
    let sign = |at: usize, sign: u8| all.get(at).is_some_and(|token| token.is_punct(text, sign));
    let plain = |text: &[u8]| -> Vec<u8> {
        text.iter().filter(|b| b.is_ascii_alphanumeric()).map(u8::to_ascii_lowercase).collect()
    };
    let is = |at: usize, what: &str| {
        all.get(at).is_some_and(|token| plain(token.text(text)) == plain(what.as_bytes()))
    };
    (0..all.len()).all(|at| {
        let before = at.checked_sub(1);
        if says(Some(at), setting) {
            let set = ["SET", "LOCAL", "SESSION"].iter().any(|word| says(before, word));
            !says(before, "RESET") && (!set || is(at + 2, value))
        } else if says(Some(at), "set_config") && sign(at + 1, b'(') && is(at + 2, setting) {
            is(at + 4, value)
        } else if setting == ENCODING && says(Some(at), "NAMES") && says(before, "SET") {
            // `SET names = …` assigns a column in an UPDATE.
            sign(at + 1, b'=') || is(at + 1, value)
        } else {
            true
        }
    })
}

/// Whether a Query or Parse body starts with DDL. A miss is harmless, since the catalog cache expires within
/// a second.
pub fn may_define(body: &[u8]) -> bool {
    fields(body).take(3).any(|text| {
        let word = first_word(text);
        [&b"CREATE"[..], b"ALTER", b"DROP"].iter().any(|w| word.eq_ignore_ascii_case(w))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_the_current_value_changes_nothing() {
        for text in [
            "SET client_encoding = 'UTF8'; SELECT pg_catalog.set_config('search_path', '', false)",
            "set names utf8; SET SESSION client_encoding TO \"utf-8\"; SHOW client_encoding",
            "UPDATE person SET names = 'x'; SELECT pg_client_encoding() -- client_encoding = LATIN1",
            "SELECT set_config('client_encoding', 'utf8', true)",
        ] {
            assert!(keeps(text.as_bytes(), ENCODING, "UTF8"), "{text}");
        }
        for text in [
            "SET client_encoding = 'LATIN1'",
            "SET NAMES 'latin1'",
            "RESET client_encoding",
            "SELECT set_config('client_encoding', 'latin1', true)",
        ] {
            assert!(!keeps(text.as_bytes(), ENCODING, "UTF8"), "{text}");
        }
        assert!(keeps(b"SET standard_conforming_strings = on", STRINGS, "on"));
        assert!(!keeps(b"SET LOCAL standard_conforming_strings TO off", STRINGS, "on"));
    }
}
