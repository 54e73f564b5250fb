//! The client's portals and cursors. They end with the local transaction.
//!
//! The client's portal for a captured statement is never executed. The proxy runs a portal of its own, with extra columns, and
//! keeps here what the client has not fetched yet.
//!
//! A *portal* is a statement with its parameters, which a Bind creates. A *captured* statement is a write or locking read whose
//! rows the proxy records. A *checked read* has its reply buffered until no undecided change concerns it.

use crate::statement::{Execution, Statement};
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_database::Entry;
use atone_proxy_io::wire::postgres::{Bind, messages};
use atone_sql::postgres::Class;
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// What became of the client's Bind. The proxy may *withhold* it, and send it only if the client's own portal turns out to be
/// needed.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Delivery {
    #[default]
    Sent,
    /// The server has not got the Bind. If `described` is set, the client has sent a Describe after it, which the server has not
    /// got either.
    Withheld { described: bool },
    /// The Bind is for a control statement, such as `SELECT atone_commit(…)`. The proxy has answered it, and the server never
    /// gets it.
    Answered,
}

/// An Execute of the unnamed portal that has arrived directly behind its Bind.
pub(crate) struct NextExecute {
    /// A Describe comes between them.
    pub described: bool,
    /// The Execute asks for a limited number of rows.
    pub has_limit: bool,
    /// The type of the message after it.
    pub followed_by: u8,
}

impl NextExecute {
    /// `next` are the bytes after the Bind.
    pub(crate) fn at_start_of(next: &[u8]) -> Option<Self> {
        // Each has its tag, its length in four bytes, and the empty name of the unnamed portal. `P` means a portal.
        const DESCRIBE: &[u8] = b"D\0\0\0\x06P\0";
        const EXECUTE: &[u8] = b"E\0\0\0\x09\0";
        let execute = next.strip_prefix(DESCRIBE).unwrap_or(next).strip_prefix(EXECUTE)?;
        let (limit, rest) = execute.split_first_chunk::<4>()?;
        Some(Self {
            described: next.starts_with(DESCRIBE),
            has_limit: *limit != [0; 4],
            followed_by: *rest.first()?,
        })
    }

    /// Like [`Self::at_start_of`], for an Execute that fetches all rows and ends the batch.
    pub(crate) fn last_at_start_of(next: &[u8]) -> Option<Self> {
        Self::at_start_of(next).filter(|execute| !execute.has_limit && execute.followed_by == b'S')
    }

    /// Whether these bytes after a Parse begin with a Bind and such a last Execute.
    pub(crate) fn ends_batch_after_parse(next: &[u8]) -> bool {
        let Some((b'B', bind)) = messages(next).next() else { return false };
        Self::last_at_start_of(&next[bind.len()..]).is_some()
    }
}

/// The proxy's portal for a locking read that has more rows.
#[derive(Clone)]
pub(crate) struct OwnPortal {
    pub name: String,
    /// The tables for which it returns only keys.
    pub entries: Vec<Option<Arc<Entry>>>,
}

struct Portal {
    statement: Arc<Statement>,
    bind: Arc<Bind>,
    delivery: Delivery,
    /// The moment before the Bind, which takes the snapshot.
    since: Moment,
    /// The portal has been executed as a checked read.
    is_read: bool,
    /// Set once it has run with capture: the messages that the client has not fetched yet.
    unfetched: Option<VecDeque<Vec<u8>>>,
    /// The proxy's portal that runs in its place, while that has more rows.
    own: Option<OwnPortal>,
}

#[derive(Default)]
pub(crate) struct Portals {
    portals: BTreeMap<Vec<u8>, Portal>,
    /// The proxy's portals to close.
    stale: Vec<String>,
    /// The transaction has declared a cursor that locks rows.
    locking_cursor: bool,
    /// The transaction may have a *late* cursor: one for which a routine reads rows at each FETCH, and not only when it is
    /// opened.
    late_cursor: bool,
    /// The names of the cursors that were declared `BINARY`.
    binary_cursors: BTreeSet<String>,
}

impl Portals {
    /// Records a Bind, which replaces any portal of the same name. If the proxy does not know the `statement`, it keeps no record
    /// of the portal. `since` is the moment before the Bind.
    pub(crate) fn bound(
        &mut self,
        bind: Bind,
        statement: Option<Arc<Statement>>,
        delivery: Delivery,
        since: Moment,
    ) {
        let Some(statement) = statement else { return self.closed(&bind.portal) };
        self.exhausted(&bind.portal);
        let portal = Portal {
            statement,
            bind: Arc::new(bind),
            delivery,
            since,
            is_read: false,
            unfetched: None,
            own: None,
        };
        self.portals.insert(portal.bind.portal.clone(), portal);
    }

    pub(crate) fn closed(&mut self, name: &[u8]) {
        self.exhausted(name);
        self.portals.remove(name);
    }

    pub(crate) fn transaction_ended(&mut self) {
        *self = Self::default();
    }

    /// The statement and the Bind of each portal.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Statement, &Arc<Bind>)> {
        self.portals.values().map(|portal| (&*portal.statement, &portal.bind))
    }

    pub(crate) fn statement(&self, name: &[u8]) -> Option<&Statement> {
        self.portals.get(name).map(|portal| &*portal.statement)
    }

    /// What an Execute of this portal runs. `message` is that Execute, and `limit` its row limit, or 0 for all rows.
    pub(crate) fn execution(&self, name: &[u8], limit: usize, message: &Bytes) -> Option<Execution> {
        let Portal { statement, bind, .. } = self.portals.get(name)?;
        Some(Execution {
            statement: statement.clone(),
            bind: bind.clone(),
            limit,
            message: Some(message.clone()),
        })
    }

    /// Whether a portal or cursor may still write or lock, or has buffered rows. Its next Execute must be intercepted.
    pub(crate) fn need_interception(&self) -> bool {
        // A `Counted` statement may write rows that its text does not show.
        let is_open = |portal: &Portal| match &portal.unfetched {
            Some(rest) => !rest.is_empty(),
            None => {
                matches!(portal.statement.class(), Class::Write(_) | Class::Locking(_) | Class::Counted(_))
            }
        };
        self.locking_cursor || self.portals.values().any(|portal| portal.own.is_some() || is_open(portal))
    }

    pub(crate) fn is_withheld(&self, name: &[u8]) -> bool {
        self.portals.get(name).is_some_and(|portal| matches!(portal.delivery, Delivery::Withheld { .. }))
    }

    /// What became of the portal's Bind. It counts as sent afterwards, so the caller must queue what is missing.
    pub(crate) fn take_delivery(&mut self, name: &[u8]) -> Delivery {
        self.portals.get_mut(name).map(|portal| std::mem::take(&mut portal.delivery)).unwrap_or_default()
    }

    /// The portal has run with capture, and these messages are left for the next Execute. `None`: that run was taken back.
    pub(crate) fn captured(&mut self, name: &[u8], unfetched: Option<VecDeque<Vec<u8>>>) {
        if let Some(portal) = self.portals.get_mut(name) {
            portal.unfetched = unfetched;
        }
    }

    /// The messages that are left for a portal's next Execute. `None`: the portal has not run with capture.
    pub(crate) fn unfetched(&mut self, name: &[u8]) -> Option<&mut VecDeque<Vec<u8>>> {
        self.portals.get_mut(name)?.unfetched.as_mut()
    }

    /// A locking read runs with a row limit, so the proxy's portal stays open.
    pub(crate) fn suspended(&mut self, name: &[u8], own: OwnPortal) {
        if let Some(portal) = self.portals.get_mut(name) {
            portal.own = Some(own);
        }
    }

    /// The proxy's portal that runs in place of this one, while it has more rows.
    pub(crate) fn own(&self, name: &[u8]) -> Option<OwnPortal> {
        self.portals.get(name)?.own.clone()
    }

    /// Ends the proxy's portal that runs in place of this one, as when it has returned all its rows. `take_stale` gives its name
    /// to the caller that closes it.
    pub(crate) fn exhausted(&mut self, name: &[u8]) {
        if let Some(portal) = self.portals.get_mut(name)
            && let Some(own) = portal.own.take()
        {
            self.stale.push(own.name);
        }
    }

    pub(crate) fn take_stale(&mut self) -> Vec<String> {
        std::mem::take(&mut self.stale)
    }

    /// The portal runs as a checked read. Returns the moment before its snapshot, and whether this is its first Execute.
    pub(crate) fn read(&mut self, name: &[u8]) -> Option<(Moment, bool)> {
        let portal = self.portals.get_mut(name)?;
        let is_first_execute = !portal.is_read;
        portal.is_read = true;
        Some((portal.since, is_first_execute))
    }

    /// Records that a portal's checked read is repeated, with a snapshot from after the moment `since`.
    pub(crate) fn reread(&mut self, name: &[u8], since: Moment) {
        if let Some(portal) = self.portals.get_mut(name) {
            portal.since = since;
        }
    }

    /// A DECLARE has been queued. `locks` says that its cursor locks rows.
    pub(crate) fn declared(&mut self, statement: &Statement, locks: bool) {
        self.locking_cursor |= locks;
        if let Some(cursor) = &statement.plan.cursor
            && cursor.is_binary
        {
            self.binary_cursors.insert(cursor.name.clone());
        }
    }

    /// A statement has run whose routines read rows. It may have opened a cursor.
    pub(crate) fn routine_has_read(&mut self) {
        self.late_cursor = true;
    }

    /// Whether a FETCH may read other rows than those that were checked when its cursor was opened.
    pub(crate) fn has_late_cursor(&self) -> bool {
        self.late_cursor
    }

    /// Whether an Execute of a portal or cursor may return rows that have not been checked.
    pub(crate) fn have_unchecked_rows(&self) -> bool {
        self.late_cursor
            || self.portals.values().any(|portal| !portal.is_read && portal.statement.gives_rows())
    }

    pub(crate) fn has_locking_cursor(&self) -> bool {
        self.locking_cursor
    }

    /// Whether this is a FETCH from a cursor that was declared BINARY.
    pub(crate) fn fetches_binary(&self, statement: &Statement) -> bool {
        let cursor = statement.plan.cursor.as_ref();
        statement.starts_with(&["FETCH"])
            && cursor.is_some_and(|cursor| self.binary_cursors.contains(&cursor.name))
    }
}
