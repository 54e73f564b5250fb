//! Deadlocks that lie entirely within databases. The leader asks proxies which transactions the blocking
//! connections are bound to, and has the victim's statement interrupted.

use super::deadlock::Graph;
use super::memory::Memory;
use super::proxies::SessionId;
use super::turn::{Connection, Who};
use atone_protocol::messages::ToProxy;
use atone_protocol::{Bound, Errand, Xid, Yield};
use std::collections::{BTreeMap, BTreeSet};

/// The recipients of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum To {
    /// The proxy that reported the statement.
    Proxy(SessionId),
    /// All proxies that serve the database.
    All,
}

/// The reported bindings of connections, and the requests still to send.
#[derive(Debug, Default)]
pub(super) struct Errands {
    bound: BTreeMap<Connection, (Xid, SessionId)>,
    /// Sent after each search for cycles, before the memory's lock is released.
    pub to_send: Vec<(To, Errand)>,
}

impl Errands {
    pub fn bound(&self, connection: &Connection) -> Option<Xid> {
        self.bound.get(connection).map(|(xid, _)| *xid)
    }

    /// Keeps only the bindings of connections that block others.
    pub fn keep(&mut self, is_awaited: impl Fn(&Connection) -> bool) {
        self.bound.retain(|connection, _| is_awaited(connection));
    }

    /// Drops the bindings reported by a disconnected proxy.
    pub fn forget(&mut self, told_by: SessionId) {
        self.bound.retain(|_, (_, proxy)| *proxy != told_by);
    }
}

impl Graph {
    /// Asks for the bindings of blocking connections whose owner is unknown. Repeated with every reported
    /// wait, because a proxy does not answer for a connection that is running a statement.
    pub(super) fn ask_whose(&mut self) {
        let mut unknown: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for connection in self.awaited() {
            let known = self.waits_here(connection) || matches!(self.owner(connection), Who::Global(_));
            if !known {
                unknown.entry(connection.resource.clone()).or_default().push(connection.number);
            }
        }
        let whose = |(resource, sessions)| (To::All, Errand::Whose { resource, sessions });
        self.errands.to_send.extend(unknown.into_iter().map(whose));
    }

    /// Records a connection's binding. Returns the node from which to search for a cycle.
    pub fn bound(&mut self, told_by: SessionId, bound: Bound) -> Option<Who> {
        let connection = Connection::new(&bound.resource, bound.session)?;
        match bound.xid {
            Some(xid) if self.is_awaited(&connection) => {
                self.errands.bound.insert(connection, (xid, told_by));
                Some(Who::Global(xid))
            }
            Some(_) => None,
            None => {
                let known = self.errands.bound.get(&connection);
                if known.is_some_and(|(_, proxy)| *proxy == told_by) {
                    self.errands.bound.remove(&connection);
                }
                None
            }
        }
    }

    /// Interrupts the statement with which `xid` waits for the next member of the cycle. Returns false if
    /// there is none.
    pub(super) fn interrupt(&mut self, xid: Xid, circle: &[Who]) -> bool {
        let found =
            self.stuck_of(xid).find_map(|(first, told_by)| Some((self.chain(first, circle)?, told_by)));
        let Some((chain, told_by)) = found else { return false };
        // It counts as interrupted until its proxy reports it again, so that one cycle has only one victim.
        self.yields(&chain[0]);
        let resource = chain[0].resource.clone();
        let circle = circle.iter().map(Who::to_string).collect();
        let chain = chain.into_iter().map(|connection| connection.number).collect();
        let told = Yield { resource, xid, chain, circle };
        self.errands.to_send.push((To::Proxy(told_by), Errand::Yield(told)));
        true
    }

    /// Follows the cycle from `first` through database waits only. Returns the chain of connections in the
    /// first database, up to the next global transaction.
    ///
    /// The sessions of one transaction do not share their waits. A session that waits depends only on its own
    /// blockers. A session that waits here, or is about to continue, is not part of such a cycle.
    fn chain(&self, first: &Connection, circle: &[Who]) -> Option<Vec<Connection>> {
        let mut chain = vec![first.clone()];
        let mut here = BTreeSet::from([first]);
        let mut same_database = true;
        for who in circle.iter().skip(1).chain(circle.first()) {
            let by = here.iter().filter_map(|connection| self.waits_there(connection)).flatten();
            let reached: BTreeSet<_> =
                by.filter(|by| self.owner(by) == *who && !self.waits_here(by)).collect();
            if same_database {
                chain.push((*reached.first()?).clone());
            }
            same_database &= matches!(who, Who::Local(_));
            here = BTreeSet::new();
            for connection in &reached {
                match who {
                    Who::Global(xid) if self.waits_there(connection).is_none() => {
                        here.extend(self.stuck_of(*xid).map(|(other, _)| other));
                    }
                    Who::Global(_) | Who::Local(_) => drop(here.insert(connection)),
                }
            }
        }
        here.contains(first).then_some(chain)
    }
}

impl Memory {
    /// Sends the pending requests. One that does not fit into a proxy's queue is repeated with the next
    /// report of the wait.
    pub fn send_errands(&mut self) {
        for (to, errand) in std::mem::take(&mut self.waiters.graph.errands.to_send) {
            let resource = match &errand {
                Errand::Whose { resource, .. } => resource,
                Errand::Yield(told) => &told.resource,
            };
            let meant = |id: &SessionId| match &to {
                To::Proxy(proxy) => proxy == id,
                To::All => true,
            };
            let sessions = self.proxies.sessions.iter().filter(|(id, _)| meant(id));
            for (_, session) in sessions.filter(|(_, session)| session.resources.contains_key(resource)) {
                let _ = session.outbox.try_send(ToProxy::Errand(errand.clone()));
            }
        }
    }
}
