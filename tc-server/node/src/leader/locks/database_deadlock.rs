//! Deadlocks that lie entirely within databases. The leader asks proxies which transactions the blocking
//! connections are bound to, and has the victim's statement interrupted.
//!
//! For example, transaction A waits for a row lock of B in MySQL, and B waits for one of A in PostgreSQL. Neither database sees
//! the cycle. A connection is *bound* to the global transaction that its session works for.
//!
//! `Graph` is the wait-for graph of `deadlock.rs`. Its nodes are *parties*: a global transaction with all its connections, or a
//! connection outside any. A cycle is a list of parties in which each waits for the next, and the last for the first. To wait *at
//! the leader* is to wait for a global lock. A `SessionId` names a proxy's stream to the leader. Any other `session` is a
//! database's id of a connection, and a `resource` is a database. A connection is *awaited* if it blocks another.

use super::{
    deadlock::Graph,
    wait::{Connection, Party},
};
use crate::leader::proxies::SessionId;
use atone_protocol::{Bound, DeadlockRequest, Interrupt, Xid};
use std::collections::{BTreeMap, BTreeSet};

/// The recipients of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::leader) enum Recipient {
    /// The proxy of the statement that waits.
    Proxy(SessionId),
    /// All proxies that serve the database.
    All,
}

/// The reported bindings of connections, and the requests still to send.
#[derive(Debug, Default)]
pub(in crate::leader) struct ProxyQueries {
    /// Each blocking connection's transaction, and the proxy that has reported it.
    bound: BTreeMap<Connection, (Xid, SessionId)>,
    /// The leader sends these after each search for cycles, while it still holds the mutex around this graph.
    pub to_send: Vec<(Recipient, DeadlockRequest)>,
}

impl ProxyQueries {
    /// The global transaction that a proxy has reported for this connection.
    pub(crate) fn bound(&self, connection: &Connection) -> Option<Xid> {
        self.bound.get(connection).map(|(xid, _)| *xid)
    }

    /// Keeps only the bindings of connections that block others.
    pub(crate) fn keep(&mut self, is_awaited: impl Fn(&Connection) -> bool) {
        self.bound.retain(|connection, _| is_awaited(connection));
    }

    /// Asks a proxy for all row-lock waits in a database. By itself a proxy reports only those of global transactions, and not
    /// those of a local transaction, an undo or DDL.
    pub(crate) fn watch_row_waits(&mut self, proxy: SessionId, resource: &str) {
        let request = DeadlockRequest::WatchRowWaits { resource: resource.to_owned() };
        self.to_send.push((Recipient::Proxy(proxy), request));
    }

    /// Drops the bindings reported by a disconnected proxy.
    pub(crate) fn forget(&mut self, reporter: SessionId) {
        self.bound.retain(|_, (_, proxy)| *proxy != reporter);
    }
}

impl Graph {
    /// Asks for the bindings of blocking connections whose owner is unknown. Repeated with every reported
    /// wait, because a proxy does not answer for a connection that is running a statement.
    pub(in crate::leader) fn query_bindings(&mut self) {
        let mut unknown: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for connection in self.awaited() {
            // A connection that waits at the leader has named its transaction in that request, if it has one.
            let known =
                self.waits_for_global_lock(connection) || matches!(self.owner(connection), Party::Global(_));
            if !known {
                unknown.entry(connection.resource.to_string()).or_default().push(connection.number);
            }
        }
        let query =
            |(resource, sessions)| (Recipient::All, DeadlockRequest::QueryBindings { resource, sessions });
        self.queries.to_send.extend(unknown.into_iter().map(query));
    }

    /// Records the binding of a connection, as the proxy `reporter` has reported it. Returns the node from which to search for a
    /// cycle.
    pub(crate) fn bound(&mut self, reporter: SessionId, bound: Bound) -> Option<Party> {
        let connection = Connection::new(&*bound.resource, bound.session)?;
        match bound.xid {
            Some(xid) if self.is_awaited(&connection) => {
                self.queries.bound.insert(connection, (xid, reporter));
                Some(Party::Global(xid))
            }
            // Nobody waits for the connection any more.
            Some(_) => None,
            None => {
                // The connection has left its transaction. Only the proxy that has reported the binding can withdraw it.
                let known = self.queries.bound.get(&connection);
                if known.is_some_and(|(_, proxy)| *proxy == reporter) {
                    self.queries.bound.remove(&connection);
                }
                None
            }
        }
    }

    /// Interrupts the statement with which `xid`, the first member of the cycle, waits for the next. Returns false if there is
    /// none. The request goes to the proxy that has reported that wait.
    pub(in crate::leader) fn interrupt(&mut self, xid: Xid, cycle: &[Party]) -> bool {
        let found =
            self.row_waits_of(xid).find_map(|(first, reporter)| Some((self.chain(first, cycle)?, reporter)));
        let Some((chain, reporter)) = found else { return false };
        // It counts as interrupted until its proxy reports it again, so that one cycle has only one victim.
        self.interrupting(&chain[0]);
        let resource = chain[0].resource.to_string();
        let cycle = cycle.iter().map(Party::to_string).collect();
        let chain = chain.into_iter().map(|connection| connection.number).collect();
        let victim = Interrupt { resource, xid, chain, cycle };
        self.queries.to_send.push((Recipient::Proxy(reporter), DeadlockRequest::Interrupt(victim)));
        true
    }

    /// Follows the cycle from the waiting connection `first`, through database waits only. `None` if that does not lead back to
    /// `first`.
    ///
    /// The result is the part of the cycle that lies in the database of `first`: that connection, its blocker, and so on while
    /// the blockers wait there too. The proxy verifies it, because reports of different ages can form a cycle that never existed.
    /// In the header's example, it has A's waiting MySQL connection and B's idle one.
    ///
    /// The sessions of one transaction do not share their waits. A session that waits depends only on its own blockers. A session
    /// that waits at the leader, or is about to continue, is not part of such a cycle.
    fn chain(&self, first: &Connection, cycle: &[Party]) -> Option<Vec<Connection>> {
        let mut chain = vec![first.clone()];
        let mut here = BTreeSet::from([first]);

        // Whether the walk is still in the first database, so that the chain still grows.
        let mut same_database = true;
        for who in cycle.iter().skip(1).chain(cycle.first()) {
            // `here` is the walk's position: the waiting connections of the previous member. Find the connections of `who` that
            // block them. One that waits at the leader is left out, because such a cycle is broken there.
            let by = here.iter().filter_map(|connection| self.database_blockers(connection)).flatten();
            let reached: BTreeSet<_> =
                by.filter(|by| self.owner(by) == *who && !self.waits_for_global_lock(by)).collect();
            if same_database {
                chain.push((*reached.first()?).clone());
            }

            // The chain goes on only if the next wait is known to be in the same database: the single blocker waits there itself,
            // or it is outside any global transaction (`Party::Local`), and so has no other connection.
            let waits_itself =
                reached.len() == 1 && reached.iter().all(|one| self.database_blockers(one).is_some());
            same_database &= waits_itself || matches!(who, Party::Local(_));

            // Go on from them. A connection that does not wait itself stands for its transaction's other waiting statements.
            here = BTreeSet::new();
            for connection in &reached {
                match who {
                    Party::Global(xid) if self.database_blockers(connection).is_none() => {
                        here.extend(self.row_waits_of(*xid).map(|(other, _)| other));
                    }
                    Party::Global(_) | Party::Local(_) => drop(here.insert(connection)),
                }
            }
        }

        // The walk has gone once around the cycle. That is a deadlock only if it has come back to the statement where it began.
        here.contains(first).then_some(chain)
    }
}
