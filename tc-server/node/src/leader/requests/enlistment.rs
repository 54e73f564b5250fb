//! Grants leases on the enlisted tables, and logs when their holders have acknowledged a new table.
//!
//! A table is *enlisted* before global transactions lock rows in it. A proxy with a *lease* on a database's set of those tables
//! lets local writes to other tables pass unchecked. So a new table can be locked only when every *holder* of a lease has
//! acknowledged it, or its lease has ended. A table that stays unused is *retired* from the set.
//!
//! The set has a *version*, which grows when a table is added. A holder acknowledges a table in a renewal of its lease: it has
//! seen that version, and no longer runs an unchecked write on the table. The *sweep* is one round of `maintain_enlistments`. The
//! Raft log has the sets and their holders, and only the leader's memory (`self.leases`) has the expiry times.

use super::{plain, unavailable};
use crate::leader::Leader;
use atone_protocol::Refusal;
use atone_protocol::enlistment::{EnlistmentRequest, Lease, LeaseRequest};
use atone_protocol::messages::Answer;
use atone_tc_server_raft::state::{EnlistmentChange, Entry, Reply, State};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a renewal waits for a change of the set.
const RENEWAL_WAIT: Duration = Duration::from_millis(400);
/// How long a request waits for its tables. It outlasts the lease of a dead proxy.
const ENLIST_WAIT: Duration = Duration::from_millis(2_500);
/// How often the end of leases is looked for, while there are any.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// How often idle tables are looked for.
const RETIRE_INTERVAL: Duration = Duration::from_secs(60);
/// The most tables in a database's set, and the most bytes in a name. The names come from clients' statements, and need not be
/// those of existing tables.
const MAX_TABLES: usize = 100_000;
const MAX_NAME: usize = 256;

impl Leader {
    pub(in crate::leader) async fn answer_enlistment(&self, request: EnlistmentRequest) -> Answer {
        match request {
            EnlistmentRequest::Lease(request) => self.lease(request).await,
            EnlistmentRequest::Enlist { resource, tables } => self.enlist_tables(resource, tables).await,
        }
    }

    /// Adds tables to a database's set, and answers when they can be locked.
    async fn enlist_tables(&self, resource: String, tables: Vec<String>) -> Answer {
        let known =
            self.node.read(|state| state.enlistments().get(&resource).map_or(0, |set| set.tables.len()));
        if known + tables.len() > MAX_TABLES || tables.iter().any(|name| name.len() > MAX_NAME) {
            return Answer::Refused(Refusal::Invalid("too many tables, or a name that is too long".into()));
        }
        let change = EnlistmentChange::Enlist(tables.clone());
        match self.propose(Entry::Enlistment { resource: resource.clone(), change }).await {
            Answer::Done => match self.await_enlisted(&resource, &tables).await {
                Ok(()) => Answer::Done,
                Err(why) => Answer::Refused(Refusal::Invalid(why)),
            },
            answer => answer,
        }
    }

    /// Writes a branch's registration to the Raft log. If the reply is that some of its tables cannot be locked yet
    /// (`Unenlisted`), this waits for those tables and writes it again.
    pub(in crate::leader) async fn propose_register(&self, entry: &Entry) -> Answer {
        loop {
            match self.proposer.propose(entry.clone()).await {
                Ok(Reply::Unenlisted(resource, tables)) => {
                    if let Err(why) = self.await_enlisted(&resource, &tables).await {
                        return Answer::Unavailable(why);
                    }
                }
                // `plain` turns the state's reply into the answer for the proxy.
                reply => return reply.map_or_else(unavailable, plain),
            }
        }
    }

    /// Waits until all holders have acknowledged these tables.
    async fn await_enlisted(&self, resource: &str, tables: &[String]) -> Result<(), String> {
        // Wake the renewals that wait, so that their holders learn of the new tables at once. `changed` is signalled when the
        // sweep has logged something, such as an acknowledgement.
        self.leases.announce();
        let mut changed = self.leases.changes();
        let deadline = Instant::now() + ENLIST_WAIT;
        let pending = |state: &State| {
            let set = state.enlistments().get(resource);
            tables.iter().find(|name| !set.is_some_and(|set| set.is_ready(name)))
        };
        while let Some(name) = self.node.read(pending) {
            if timeout_at(deadline, changed.changed()).await.is_err() {
                return Err(format!(
                    "table {name} gets its first global lock once the local writes that are running on it have \
                     ended; try again"
                ));
            }
        }
        Ok(())
    }

    /// Grants or renews a lease. The answer lists the tables unless the holder has `seen` their version. A renewal without news
    /// waits briefly for some, so that a new table reaches the holder at once.
    ///
    /// `busy` are the enlisted tables on which the holder still runs unchecked writes. Such a renewal does not wait, so that the
    /// holder can send the next one as soon as those writes have ended. A global write may be waiting for that.
    async fn lease(&self, LeaseRequest { resource, holder, seen, busy }: LeaseRequest) -> Answer {
        let mut changed = self.leases.changes();
        let waits = busy.is_empty();

        // Extend the lease in memory. `renew` also stores `seen` and `busy`, from which the sweep derives the acknowledgements.
        // `current` is the set's version, if the log has this holder.
        let current = self.node.read(|state| {
            if !self.leases.renew((resource.clone(), holder), seen, busy) {
                return Err("the lease has run out; take a new one");
            }
            Ok(state
                .enlistments()
                .get(&resource)
                .filter(|set| set.holders.contains(&holder))
                .map(|set| set.version))
        });
        match current {
            Err(why) => return Answer::Refused(Refusal::Invalid(why.into())),
            // The log does not have this holder yet.
            Ok(None) => {
                let change = EnlistmentChange::Lease(holder);
                match self.propose(Entry::Enlistment { resource: resource.clone(), change }).await {
                    Answer::Done => self.leases.request_sweep(),
                    answer => return answer,
                }
            }
            Ok(Some(version)) => {
                if waits && version == seen {
                    // Without a change, the lease is renewed as it is.
                    let _ = timeout(RENEWAL_WAIT, changed.changed()).await;
                }
                // A deposed leader must not renew a lease that its successor is about to end. `linearize` confirms with a
                // majority that this node still leads.
                if let Err(why) = self.node.linearize().await {
                    return Answer::Unavailable(why);
                }
            }
        }
        self.node.read(|state| match state.enlistments().get(&resource) {
            Some(set) => {
                let tables =
                    if set.version == seen { Vec::new() } else { set.tables.keys().cloned().collect() };
                Answer::Lease(Lease { version: set.version, tables })
            }
            None => Answer::Unavailable("the lease is not logged yet".into()),
        })
    }

    /// Logs the ends of leases, acknowledgements and the retirement of idle tables, forever.
    pub async fn maintain_enlistments(&self) {
        // When idle tables were last looked for.
        let mut retired = Instant::now();
        loop {
            let retires = retired.elapsed() >= RETIRE_INTERVAL;
            if retires {
                retired = Instant::now();
            }
            let mut entries = Vec::new();
            let mut leased = false;
            let now = self.now();
            self.node.read(|state| {
                // Forget the holders whose end the last sweep has logged. `due` then gives the changes to log: the ends of
                // expired leases, and the tables that all holders have acknowledged.
                self.leases.drop_ended(state);
                for (resource, set) in state.enlistments() {
                    leased |= !set.holders.is_empty();
                    let idle = retires && set.tables.values().any(|table| table.is_idle(now));
                    let changes = self.leases.due(resource, set).into_iter();
                    let changes = changes.chain(idle.then_some(EnlistmentChange::Retire));
                    entries.extend(
                        changes.map(|change| Entry::Enlistment { resource: resource.clone(), change }),
                    );
                }
            });
            if !entries.is_empty() {
                if let Err(error) = self.proposer.propose_all(entries).await {
                    tracing::debug!("cannot log changes to the enlisted tables: {error}");
                }

                // This wakes the requests that wait for a change of a set.
                self.leases.logged();
            }
            // Sleep until a sweep is requested or due.
            let _ =
                timeout(if leased { SWEEP_INTERVAL } else { RETIRE_INTERVAL }, self.leases.sweep_requested())
                    .await;
        }
    }
}
