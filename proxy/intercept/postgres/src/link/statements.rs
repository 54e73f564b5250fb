//! The client's prepared statements, by name. The protocol's Parse and SQL's PREPARE share one namespace.
//!
//! The rule is that no name may seem more harmless here than it is on the server. An entry for a name that the server lacks does no
//! harm, because a Bind of it fails there. If the server may have a statement that is unknown here, the list is `incomplete`, and
//! an unknown name then counts as a write.
//!
//! A Parse or Close takes effect here when it is sent, because later messages of the pipeline depend on it. If it fails or is
//! skipped after an error, the statement that had its name comes back. If there was none, a failed Parse keeps its harmless entry.
//! The success of a PREPARE is not followed, so a name that it may have defined counts as the worst of its candidates.
//!
//! A *handle* is a client's name for a statement that several tagged texts share (`super::shared`). The server knows that
//! statement under a name of the proxy, and the handle keeps its own tag. A new handle first gets a statement of its own. At the
//! end of its batch it *moves* to an older one, if that has the same text and the server describes both alike.
//!
//! The unnamed statement has the empty name. Its Parse is *withheld* if the proxy can run a rewritten form that the server has
//! prepared already (`super::withheld_parse`). The client *awaits* its reply until the server has described that form. If the batch
//! ends before that, the Parse has failed. The server gets the client's own Parse only if it turns out to be needed.
//!
//! A *batch* is the client's messages up to a Sync. A `Subject` has the statements of a Query or Parse, or the one that a Bind
//! names. `Subject::Bind(None)` names a statement that was prepared in SQL, or that the proxy does not know.

use super::{own_statements::OwnStatements, shared::Handles, withheld_parse::WithheldParse};
use crate::statement::{Prepares, STRINGS, Statement, Subject};
use atone_proxy_branch::tag::Comments;
use atone_proxy_io::wire::postgres::{Bind, subject};
use atone_sql::{
    carrier::Carried,
    postgres::{Class, Hidden},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// The most statements that are remembered. An evicted one is refused in a global transaction.
const CAPACITY: usize = 20_000;

/// A name and the statement that it referred to before a Parse or Close.
struct Replaced {
    name: Vec<u8>,
    /// `None` if it was prepared in SQL, and so has no entry in `parsed`.
    statement: Option<Arc<Statement>>,
}

/// What the proxy knows of the prepared statements of one session.
#[derive(Default)]
pub(crate) struct Statements {
    /// The statements that the proxy has prepared for itself on this connection: its queries, and the rewritten forms of the
    /// client's statements. A rewritten form is kept either under the client's name for its original, or for reuse by its text.
    pub own: OwnStatements,
    /// The statements of Parse messages, by their names on the server.
    parsed: BTreeMap<Vec<u8>, Arc<Statement>>,
    /// The names in `parsed`, the oldest first.
    order: VecDeque<Vec<u8>>,
    /// Set while the server lacks the unnamed statement. `parsed` has that statement all the same.
    pub(super) withheld: Option<WithheldParse>,
    /// The names that stand for a shared statement. `parsed` has that statement under the server's name for it.
    handles: Handles,
    /// The last seen value of a number that changes when a new table, function or type may hide an older one of the same name.
    names_version: u64,
    /// Names prepared with SQL's PREPARE, and whether each was always a read.
    sql_only_reads: BTreeMap<String, bool>,
    /// The latest PREPARE statement of each of those names.
    prepares: BTreeMap<String, Arc<Statement>>,
    /// The names prepared with SQL's PREPARE that may be locking reads.
    sql_locking_reads: BTreeSet<String>,
    /// For each Parse and Close that awaits its reply, what it has replaced. `None`: there is nothing to restore.
    unanswered: VecDeque<Option<Replaced>>,
    /// The statements parsed after an Execute and since the last Sync, in order. If the commit fails, the client loses their
    /// ParseComplete and will prepare them again, so they must be closed.
    parsed_late: Vec<String>,
    /// Some of the client's statements are not remembered.
    incomplete: bool,
    /// `standard_conforming_strings` may have been off at some time, so that a backslash in a string may be an escape.
    may_escape: bool,
}

impl Statements {
    /// The statement that a Parse has given this name. `find` also knows the reads that were prepared in SQL.
    pub(crate) fn get(&self, name: &[u8]) -> Option<Arc<Statement>> {
        self.parsed.get(self.on_server(name)).cloned()
    }

    /// The name under which the server knows a statement.
    pub(crate) fn on_server<'a>(&'a self, name: &'a [u8]) -> &'a [u8] {
        self.handles.get(name).map_or(name, |(shared, _)| shared.as_bytes())
    }

    pub(crate) fn is_handle(&self, name: &[u8]) -> bool {
        self.handles.get(name).is_some()
    }

    /// What a handle keeps from the comments of its text: the xid tag, and the `traceparent` of distributed tracing.
    pub(crate) fn comments_of_handle(&self, name: &[u8]) -> Option<Comments> {
        self.handles.get(name).map(|(_, comments)| comments)
    }

    /// The tags and `atone` settings in the text of a statement.
    pub(crate) fn carried(&self, name: &[u8]) -> Option<Cow<'_, Carried>> {
        match self.handles.get(name) {
            Some((_, comments)) => Some(Cow::Owned(comments.carried())),
            None => Some(Cow::Borrowed(self.parsed.get(name)?.carried())),
        }
    }

    /// Whether this name can become a handle. A name that is in use cannot, because the server must refuse its Parse. With
    /// `may_escape`, the proxy cannot be sure where a text's strings end, so each statement is prepared under the client's name.
    pub(crate) fn may_share(&self, name: &[u8]) -> bool {
        !name.is_empty() && !self.parsed.contains_key(name) && !self.handles.is_full() && !self.may_escape
    }

    /// Records the Parse of a statement without its tag, and makes `name` a handle. Returns the statement's name on the server.
    /// `is_late` says that the Parse follows an Execute of the same batch.
    pub(crate) fn share(
        &mut self,
        name: &[u8],
        statement: &Arc<Statement>,
        comments: Comments,
        is_late: bool,
    ) -> Arc<str> {
        let on_server = self.handles.add(name, statement, comments);
        // The client's name is closed again if it does not get its reply.
        if is_late {
            self.parsed_late.push(String::from_utf8_lossy(name).into_owned());
        }
        self.parse_sent(on_server.as_bytes(), statement, false);
        on_server
    }

    /// Takes the server's descriptions of shared statements, which show whether two of them can become one. After an `error`, no
    /// more will arrive.
    pub(crate) fn described(&mut self, descriptions: Vec<Vec<u8>>, error: bool) {
        self.handles.described(descriptions, error);
    }

    /// Removes a handle. If no other handle shares its statement, this returns the statement's name on the server, which the
    /// caller must close.
    pub(crate) fn remove_handle(&mut self, name: &[u8]) -> Option<Arc<str>> {
        let on_server = self.handles.remove(name)?;
        self.remove(on_server.as_bytes());
        Some(on_server)
    }

    /// Keeps new handles from moving to the present shared statements, because those may be outdated or gone.
    pub(crate) fn stop_sharing(&mut self) {
        self.handles.stop_sharing();
    }

    /// The PREPARE that has defined this name, unless a Parse has done so since.
    pub(crate) fn prepare_of(&self, name: &str) -> Option<&Arc<Statement>> {
        if self.parsed.contains_key(name.as_bytes()) { None } else { self.prepares.get(name) }
    }

    /// The statement with this name or, for a read that was prepared in SQL, its PREPARE.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&Arc<Statement>> {
        let read_prepared_in_sql = || {
            let prepare = self.prepares.get(std::str::from_utf8(name).ok()?)?;
            matches!(prepare.plan.session.prepares, Prepares::Named { only_reads: true, .. })
                .then_some(prepare)
        };
        self.parsed.get(self.on_server(name)).or_else(read_prepared_in_sql)
    }

    /// The statements of a message with this body. A Bind may also name a read that was prepared in SQL. `subject` takes that
    /// name from the body.
    pub(crate) fn all_of<'a>(&'a self, about: &'a Subject, body: &[u8]) -> &'a [Arc<Statement>] {
        match about {
            Subject::Bind(None) => self.find(subject(b'B', body)).map_or(&[], std::slice::from_ref),
            Subject::Query(_) | Subject::Parse(_) | Subject::Bind(Some(_)) | Subject::Nothing => {
                about.statements()
            }
        }
    }

    /// Whether the name in this Bind still means this statement.
    pub(crate) fn is_current(&self, bind: &Bind, statement: &Statement) -> bool {
        self.parsed.get(&bind.statement).is_some_and(|now| std::ptr::eq(&**now, statement))
    }

    /// Whether the server may know statements that the proxy does not.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.incomplete
    }

    /// Whether `standard_conforming_strings` has certainly always been on.
    pub(crate) fn has_standard_strings(&self) -> bool {
        !self.may_escape
    }

    /// Whether a message with this body may write rows. A Parse or Bind also counts if it begins or ends a block. The server
    /// reports that only at the Sync, so the caller must decide whether it can relay the message and still follow the block.
    pub(crate) fn may_write(&self, about: &Subject, body: &[u8]) -> bool {
        match about {
            Subject::Query(query) => query.may_write(),
            // A statement prepared in SQL can be bound by the protocol too.
            Subject::Bind(None) => {
                let name = std::str::from_utf8(subject(b'B', body));
                self.incomplete || name.is_ok_and(|name| self.sql_only_reads.get(name) == Some(&false))
            }
            Subject::Parse(_) | Subject::Bind(Some(_)) | Subject::Nothing => {
                about.moves_block() || about.statements().iter().any(|statement| statement.may_write())
            }
        }
    }

    /// Whether EXECUTE of this name definitely only reads. If both a Parse and a PREPARE have used the name, it is not known
    /// which one the server has.
    pub(crate) fn reads(&self, name: &str) -> bool {
        match (self.parsed.get(name.as_bytes()), self.sql_only_reads.get(name)) {
            (Some(statement), None) => *statement.class() == Class::Read,
            (None, Some(reads)) => *reads && !self.incomplete,
            _ => false,
        }
    }

    /// Whether EXECUTE of this name may lock the rows that it returns.
    pub(crate) fn locks(&self, name: &str) -> bool {
        let locking = |statement: &Arc<Statement>| {
            matches!(statement.class(), Class::Locking(_)) || statement.locks_within()
        };
        self.sql_locking_reads.contains(name) || self.parsed.get(name.as_bytes()).is_some_and(locking)
    }

    /// Records the `hidden` side effects of the statement with this name: whether it may write or lock through a view or
    /// function.
    pub(crate) fn hides(&mut self, name: &[u8], hidden: Hidden) {
        if let Some(statement) = self.get(name) {
            statement.hides(hidden);
        } else if let Ok(name) = std::str::from_utf8(name) {
            // The statement was prepared in SQL. With any such effect, it no longer counts as a read.
            self.sql_only_reads.entry(name.into()).and_modify(|reads| *reads &= hidden == Hidden::default());
            if hidden.locks {
                self.sql_locking_reads.insert(name.into());
            }
        }
    }

    /// Follows a ParameterStatus.
    pub(crate) fn reported(&mut self, name: &str, value: &str) {
        self.may_escape |= name == STRINGS && value != "on";
    }

    /// Follows SQL's PREPARE, and any mention of `standard_conforming_strings`.
    pub(crate) fn observe(&mut self, statement: &Arc<Statement>) {
        let changes = &statement.plan.session;
        self.may_escape |= changes.mentions_strings;
        if changes.may_deallocate_all {
            self.stop_sharing();
        }
        // The server does not notice by itself when a new table hides an older one.
        if statement.plan.definition.may_define {
            self.names_changed();
        }

        // `names` are those that the statement may prepare, which usually is none. A statement that may prepare any name
        // invalidates all that is known.
        let Prepares::Named { names, only_reads } = &changes.prepares else { return self.forget_all() };
        for name in names {
            self.prepares.remove(name);
            let has_room = self.prepares.len() < CAPACITY;
            let reads = *only_reads && has_room;
            if has_room {
                self.prepares.insert(name.clone(), statement.clone());
            }
            // If the name was already in use, the server keeps the old statement. So the name counts as a read only if both are
            // reads.
            let known = self.sql_only_reads.entry(name.clone()).or_insert(reads);
            *known &= reads;
            if statement.plan.traits.may_lock {
                self.sql_locking_reads.insert(name.clone());
            }

            // The same holds if a Parse has used the name, so the proxy no longer knows its statement.
            self.incomplete |= self.parsed.contains_key(name.as_bytes());
            self.remove(name.as_bytes());
        }
    }

    /// Any name may refer to any statement now.
    fn forget_all(&mut self) {
        self.incomplete = true;
        self.parsed.clear();
        self.sql_only_reads.clear();
        self.prepares.clear();
        self.handles.stop_sharing();
        self.own.forget_all();
    }

    /// Records a Query or Parse that the session forwards as bytes, without intercepting it.
    pub(crate) fn relayed(&mut self, about: &Subject) {
        // A DEALLOCATE may drop any of the proxy's own statements too, so none of them is used again.
        if about.statements().iter().any(|statement| statement.plan.session.may_deallocate) {
            self.own.forget_all();
        }
        match about {
            Subject::Query(query) => {
                // A simple Query destroys the unnamed statement, so it must not be sent later.
                self.withheld = None;
                query.statements.iter().for_each(|statement| self.observe(statement));
            }
            Subject::Parse(parsed) => self.parse_sent(&parsed.name, &parsed.statement, false),
            // No Bind comes here, so this is a Parse that the proxy cannot read. The server answers that too.
            Subject::Bind(_) | Subject::Nothing => self.unanswered.push_back(None),
        }
    }

    /// Records a Parse. `is_late`: it follows an Execute of the same batch.
    pub(crate) fn parse_sent(&mut self, name: &[u8], statement: &Arc<Statement>, is_late: bool) {
        self.observe(statement);

        // A Parse under a name in use will fail, and the old statement must then come back. There is nothing to restore if its
        // text (`sent`) is the same, or for the unnamed statement, which even a failed Parse drops.
        let before = self.get(name).filter(|before| !name.is_empty() && before.sent() != statement.sent());

        // The name may also be that of a write which was prepared in SQL. The failed Parse must not hide that write.
        let may_name_sql_write = self.get(name).is_none()
            && std::str::from_utf8(name).is_ok_and(|name| self.sql_only_reads.get(name) == Some(&false));
        let must_restore = before.is_some() || may_name_sql_write;
        self.unanswered.push_back(must_restore.then(|| Replaced { name: name.to_vec(), statement: before }));
        self.replace(name, statement, is_late);
    }

    /// Like [`Self::parse_sent`], for an unnamed statement that the server does not get.
    pub(super) fn parse_withheld(&mut self, statement: &Arc<Statement>, is_late: bool) {
        self.observe(statement);
        self.replace(b"", statement, is_late);
        self.withheld = Some(WithheldParse { statement: statement.clone(), described: None });
    }

    /// Whether the client's statement with this name is one that the server does not have.
    pub(crate) fn is_withheld(&self, name: &[u8]) -> bool {
        name.is_empty() && self.withheld.is_some()
    }

    /// Whether the client awaits the reply to a withheld Parse. The proxy answers such a Parse by having the server describe a
    /// rewritten form of the statement, and then sets `described`.
    pub(crate) fn has_awaited_parse(&self) -> bool {
        self.withheld.as_ref().is_some_and(|withheld| withheld.described.is_none())
    }

    /// The statement of that Parse, which the caller must send.
    pub(super) fn take_awaited_parse(&mut self) -> Option<Arc<Statement>> {
        let withheld = self.withheld.take_if(|withheld| withheld.described.is_none())?;
        self.unanswered.push_back(None);
        Some(withheld.statement)
    }

    /// Gives `name` to this statement.
    fn replace(&mut self, name: &[u8], statement: &Arc<Statement>, is_late: bool) {
        if is_late {
            self.parsed_late.push(String::from_utf8_lossy(name).into_owned());
        }
        self.remove(name);
        if statement.is_utf8() {
            self.remember(name.to_vec(), statement.clone());
        } else {
            // Text that is not UTF-8 cannot be protected. Without an entry it is refused in a global transaction.
            self.incomplete = true;
        }
    }

    /// Records a Close, with the statement's name if it closes one.
    pub(crate) fn close_sent(&mut self, name: Option<&[u8]>) {
        let Some(name) = name else {
            self.unanswered.push_back(None);
            return;
        };
        let closed = self.get(name).map(|closed| Replaced { name: name.to_vec(), statement: Some(closed) });
        self.unanswered.push_back(closed);
        self.remove(name);
    }

    /// The first `done` unanswered Parse and Close messages have succeeded. After an `error`, the rest did not.
    pub(crate) fn names_answered(&mut self, done: usize, error: bool) {
        self.unanswered.drain(..done.min(self.unanswered.len()));
        if error {
            self.undo_skipped(self.unanswered.len());
        }
    }

    /// Reverts the first `count` unanswered messages, which failed or were skipped.
    pub(crate) fn undo_skipped(&mut self, count: usize) {
        let count = count.min(self.unanswered.len());
        let skipped: Vec<Option<Replaced>> = self.unanswered.drain(..count).collect();
        for Replaced { name, statement } in skipped.into_iter().rev().flatten() {
            self.remove(&name);
            if let Some(statement) = statement {
                self.remember(name, statement);
            }
        }
    }

    /// The names of the statements parsed after an Execute of this batch, the latest first.
    pub(crate) fn take_parsed_late(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(&mut self.parsed_late).into_iter().rev()
    }

    /// Takes the current value of `names_version`. If it has changed, a name may mean another object than before.
    pub(super) fn names_seen(&mut self, version: u64) {
        if std::mem::replace(&mut self.names_version, version) != version {
            self.names_changed();
        }
    }

    /// Stops reusing statements by their text. A new Parse of the same text may find other objects than the old statement has.
    /// The client's named statements and their rewritten forms stay, because the server keeps their old meaning too.
    fn names_changed(&mut self) {
        self.own.forget_reused();
        self.handles.names_changed();
    }

    /// The batch has ended. `has_portal` says whether a portal is bound to the statement with a name.
    pub(crate) fn synchronized(&mut self, has_portal: impl Fn(&[u8]) -> bool) {
        // A Parse that is still unanswered was skipped.
        self.parsed_late.clear();
        self.unanswered.clear();
        if self.has_awaited_parse() {
            self.remove(b"");
        }

        // Move each new handle to an older statement with the same text and description, and close the statement that it leaves.
        for name in self.handles.merge(has_portal) {
            self.remove(name.as_bytes());
            self.own.close_later(name);
        }
    }

    /// DISCARD ALL has succeeded.
    pub(crate) fn discarded(&mut self) {
        *self = Self { may_escape: self.may_escape, ..Self::default() };
    }

    /// The server has this statement under this name.
    pub(crate) fn remember(&mut self, name: Vec<u8>, statement: Arc<Statement>) {
        if self.order.len() >= CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.remove(&oldest);
            self.incomplete = true;
        }
        if !name.is_empty() {
            self.order.push_back(name.clone());
        }
        self.parsed.insert(name, statement);
    }

    /// The server has dropped this statement, or is about to.
    pub(crate) fn remove(&mut self, name: &[u8]) {
        if name.is_empty() {
            self.withheld = None;
        }
        if self.parsed.remove(name).is_some() && !name.is_empty() {
            // The rewritten form that is kept under this name goes with it.
            self.own.forget_rewritten(name);
            self.order.retain(|other| other != name);
        }
    }
}
