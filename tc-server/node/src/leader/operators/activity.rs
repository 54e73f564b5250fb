//! Records waits, origins and samples, and reports them to operators.
//!
//! A *wait* is a request that waits for a lock. An *origin* describes the client session that has run a branch, or has begun a
//! global transaction. A *sample* is the cluster's counts at one time, from which rates are computed.
//!
//! An `Actor` is a waiter or a blocker, named by its xid, its database connection or both. `state` is the replicated state, and
//! `memory` is what only this leader knows, such as the queues.

use crate::leader::{
    Leader,
    locks::{
        reservations::{Blocker, Position, Reservations},
        wait::{Actor, Connection, LockRequest, LockTable, Wait, WaitKind},
    },
    observations::{Contention, CurrentWait, Observations, Place, Sample},
    origins::{BranchRun, Finished, Origins},
};
use atone_protocol::Xid;
use atone_protocol::activity::Details;
use atone_protocol::targets::Operation;
use atone_tc_server_raft::state::{Effects, Lock, State};
use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The most keys that are listed for one waiting request.
const MAX_KEYS_SHOWN: usize = 16;

/// The keys that a reservation waits for, each with those who block it. A reservation is a session's place in the queue for
/// global locks. The blockers are the key's holders, or the waiters ahead if it has no holder.
fn blockers_of<'a>(
    reservations: &'a Reservations,
    position: Position,
    state: &'a State,
) -> Vec<(&'a Lock, Vec<Actor>)> {
    let all: Vec<_> = reservations.blockers(position, state).collect();
    let actor = |(_, blocker): &(_, Blocker<'_>)| match blocker {
        Blocker::Lock(xid, _) | Blocker::Passable(xid, _) => Actor { xid: Some(*xid), connection: None },
        Blocker::Granted(other) | Blocker::Waiting(other) => {
            Actor { xid: other.xid, connection: Some(other.connection.number) }
        }
    };

    // The blockers come key by key, and for each key the holders of the global lock come first. Only those as strong as the first
    // are shown. A global lock is the strongest. Next are a granted reservation and a blocker that can be overtaken (`Passable`),
    // such as a global lock on a parent row. A waiting reservation is the weakest.
    let mut shown = Vec::new();
    for of_key in all.chunk_by(|(one, _), (next, _)| one == next).take(MAX_KEYS_SHOWN) {
        let (want, first) = of_key[0];
        let strongest = of_key.iter().take_while(|(_, blocker)| blocker.strength() == first.strength());
        shown.push((&want.lock, strongest.map(actor).collect()));
    }
    shown
}

/// Shows a wait to operators until it is dropped.
pub(in crate::leader) struct ShownWait<'a> {
    leader: &'a Leader,
    id: u64,
}

impl Drop for ShownWait<'_> {
    fn drop(&mut self) {
        self.leader.activity().end_wait(self.id, self.leader.now());
    }
}

impl Leader {
    /// Locks the recorded waits, origins and samples. This mutex comes last in the leader's lock order.
    fn activity(&self) -> MutexGuard<'_, Observations> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts one of the coordinator's calls to an HTTP service, with its error if it has failed. Such calls do the work of the
    /// branches that have no database: TCC branches (try, confirm, cancel) and saga steps.
    pub(in crate::leader) fn record_attempt(
        &self,
        xid: Xid,
        branch: atone_protocol::BranchId,
        operation: Operation,
        error: Option<&str>,
    ) {
        self.activity().origins.add_attempt(xid, branch, operation, error);
    }

    /// Lists a wait for the key `want` until the result is dropped. `position` is its place in a queue, if it has one.
    pub(in crate::leader) fn show_wait(
        &self,
        kind: WaitKind,
        xid: Option<Xid>,
        connection: Option<&Connection>,
        want: LockRequest,
        position: Option<Place>,
    ) -> ShownWait<'_> {
        let waiter = Actor { xid, connection: connection.map(|one| one.number) };
        let since = self.now();
        let id = self.activity().begin_wait(CurrentWait { kind, waiter, want, position, since });
        ShownWait { leader: self, id }
    }

    /// Records the origin of a branch, or of the transaction's begin if `branch` is `None`. It ignores an unknown transaction:
    /// one that is neither in the state nor among the `accepted` begins, which have been answered but are not in the state yet.
    pub fn report_details(&self, proxy: &str, Details { xid, branch, mut origin, elapsed }: Details) {
        if self.node.read(|state| state.transaction(xid).is_none() && self.accepted.tenant_of(xid).is_none())
        {
            return;
        }
        proxy.clone_into(&mut origin.proxy);
        let ended_at = self.now();
        let started_at = ended_at.saturating_sub(elapsed.as_millis() as u64);
        let origins = &mut self.activity().origins;
        match branch {
            Some(id) => {
                origins.add_branch(xid, BranchRun { id, origin: Arc::new(origin), started_at, ended_at })
            }
            None => origins.add_begin(xid, origin),
        }
    }

    /// Reads the state together with the origins of its transactions.
    pub fn read_origins<T>(&self, read: impl FnOnce(&State, &Origins) -> T) -> T {
        self.node.read(|state| read(state, &self.activity().origins))
    }

    /// The current waits, longest first. A request for several held keys has one for each.
    pub fn waits(&self) -> Vec<Wait> {
        let now = self.now();
        let mut all = self.with(|state, memory| {
            let mut all = memory.waiters.graph.row_lock_waits();
            for CurrentWait { kind, waiter, want, position, since } in self.activity().waits() {
                let holders = |want| state.others(want, waiter.xid).into_iter().map(|(xid, _)| xid).collect();
                let wait = |lock: &Lock, blockers| Wait {
                    kind: *kind,
                    resource: lock.resource.to_string(),
                    waiter: *waiter,
                    lock: Some(lock.clone()),
                    waited: Duration::from_millis(now.saturating_sub(*since)),
                    blockers,
                };
                let queued = match position {
                    // A reservation has its own kinds of blocker.
                    Some(Place::Reservation(position)) => {
                        let keys = blockers_of(&memory.waiters.reservations, *position, state);
                        all.extend(keys.into_iter().map(|(lock, by)| wait(lock, by)));
                        continue;
                    }
                    Some(Place::LockQueue(position)) => memory.waiters.by_id.get(position),
                    None => None,
                };

                // Show the holders of its keys. If no key is held, it waits only for those ahead of it in the queue.
                let wants = queued.map_or(std::slice::from_ref(want), |queued| &queued.wants);
                let held = wants.iter().map(|want| (want, holders(want)));
                let mut held: Vec<(_, BTreeSet<Xid>)> =
                    held.filter(|(_, by): &(_, BTreeSet<_>)| !by.is_empty()).take(MAX_KEYS_SHOWN).collect();
                if held.is_empty()
                    && let Some(queued) = queued
                {
                    held.push((want, memory.waiters.queued_behind(queued.xid, state)));
                }
                all.extend(held.into_iter().filter(|(_, by)| !by.is_empty()).map(|(want, by)| {
                    wait(
                        &want.lock,
                        by.into_iter().map(|xid| Actor { xid: Some(xid), connection: None }).collect(),
                    )
                }));
            }
            all
        });
        all.sort_by_key(|wait| std::cmp::Reverse(wait.waited));
        all
    }

    /// The keys that sessions have recently waited for, by total waiting time.
    pub fn hot_rows(&self, limit: usize) -> Vec<(Lock, Contention)> {
        self.activity().hot_rows(limit, self.now())
    }

    /// One sample a second, for the last five minutes of this leader.
    pub fn samples(&self) -> Vec<Sample> {
        self.activity().samples()
    }

    /// The counts now.
    pub fn sample(&self) -> Sample {
        // `counts().1` is the number of undecided transactions.
        let (totals, active, locks) =
            self.node.read(|state| (state.totals(), state.counts().1, state.locks().len()));
        let waiters = self.counts().waiters;
        Sample { at: self.now(), totals, active, locks, waiters, waits: self.activity().ended_waits() }
    }

    /// Runs forever. Once a second it writes problems to the node's log output, takes a sample, and copies the origins of blocked
    /// and slow transactions to the Raft log.
    pub async fn observe(&self) {
        // The problems that have been logged, so that each is logged once. `deliveries` has those of calls and messages to HTTP
        // services and brokers.
        let mut deliveries = BTreeSet::new();
        let mut problems = BTreeSet::new();
        loop {
            self.log_delivery_problems(&mut deliveries);
            self.log_problems(&mut problems);
            let sample = self.sample();
            self.activity().add_sample(sample);
            let entries = self.read_origins(|state, origins| origins.to_log(state, sample.at));
            if !entries.is_empty()
                && let Err(error) = self.proposer.propose_all(entries).await
            {
                tracing::debug!("cannot log the origins of branches: {error}");
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Hands the transactions that these effects finished to the trace exporter, if there is one. It sends them to an
    /// OpenTelemetry collector. `effects` names the transactions that applied log entries have decided, or in which they have
    /// changed a branch (`moved`).
    pub(in crate::leader) fn export_finished(&self, state: &State, effects: &Effects) {
        let Some(exporter) = self.inbox.exporter.get() else { return };
        let origins = &mut self.activity().origins;
        for &xid in effects.decided.iter().chain(&effects.moved) {
            let Some(tx) = state.transaction(xid) else { continue };
            if tx.finished_at.is_none() || origins.of(xid).exported {
                continue;
            }

            // `grow` gives the record, and creates it if there is none. The 0 is the number of bytes of text that are added to
            // it.
            let record = origins.grow(xid, 0);
            record.exported = true;
            if exporter.try_send(Finished { xid, transaction: tx.clone(), record: record.clone() }).is_err() {
                self.node.metrics.traces_dropped.inc();
            }
        }
    }
}
