//! Grants leases on the enlisted tables, and logs when their holders have acknowledged a new table.

use super::Leader;
use super::requests::{plain, unavailable};
use crate::state::{Enlistment, EnlistmentChange, Entry, Reply, State};
use atone_protocol::Refusal;
use atone_protocol::enlistment::{EnlistmentRequest, LEASE, Lease, LeaseRequest};
use atone_protocol::messages::Answer;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

/// Added to a lease, for clocks that run at different rates.
const MARGIN: Duration = Duration::from_millis(100);
/// How long a renewal waits for a change of the set.
const RENEWAL_WAIT: Duration = Duration::from_millis(400);
/// How long a request waits for its tables. It outlasts the lease of a dead proxy.
const ENLIST_WAIT: Duration = Duration::from_millis(2_500);
/// How often the end of leases is looked for, while there are any.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// How often idle tables are looked for.
const RETIRE_INTERVAL: Duration = Duration::from_secs(60);
/// Limits on names that come from statements, whose tables may not exist.
const MAX_TABLES: usize = 100_000;
const MAX_NAME: usize = 256;

/// What the leader knows of the holders.
#[derive(Default)]
pub(super) struct Leases {
    /// By resource and id. It is locked after the state.
    holders: Mutex<BTreeMap<(String, u64), Holder>>,
    /// Signalled when a set may have changed.
    changed: watch::Sender<()>,
    sweep: Notify,
}

struct Holder {
    /// `None`: the end of its lease is being logged.
    expires: Option<Instant>,
    seen: u64,
    busy: Vec<String>,
}

impl Holder {
    fn renewed(seen: u64, busy: Vec<String>) -> Self {
        Self { expires: Some(Instant::now() + LEASE + MARGIN), seen, busy }
    }

    fn has_acknowledged(&self, name: &String, version: u64) -> bool {
        self.expires.is_none() || self.seen >= version && !self.busy.contains(name)
    }
}

impl Leases {
    fn holders(&self) -> MutexGuard<'_, BTreeMap<(String, u64), Holder>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn announce(&self) {
        self.changed.send_replace(());
        self.sweep.notify_one();
    }

    /// The ends of leases and the acknowledgements that are due.
    fn due(&self, resource: &str, set: &Enlistment) -> Vec<EnlistmentChange> {
        let (mut holders, mut changes, now) = (self.holders(), Vec::new(), Instant::now());
        for id in &set.holders {
            // An earlier leader may just have renewed this lease.
            let unheard = || Holder::renewed(0, Vec::new());
            let holder = holders.entry((resource.to_owned(), *id)).or_insert_with(unheard);
            holder.expires.take_if(|expires| *expires <= now);
            changes.extend(holder.expires.is_none().then_some(EnlistmentChange::LeaseEnded(*id)));
        }
        let of_set = || set.holders.iter().filter_map(|id| holders.get(&(resource.to_owned(), *id)));
        let pending = set.tables.iter().filter_map(|(name, table)| Some((name.clone(), table.pending?)));
        let ready = |(name, version): &(String, u64)| of_set().all(|h| h.has_acknowledged(name, *version));
        let ready: Vec<_> = pending.filter(ready).collect();
        changes.extend((!ready.is_empty()).then_some(EnlistmentChange::Acknowledged(ready)));
        changes
    }
}

impl Leader {
    pub(super) async fn answer_enlistment(&self, request: EnlistmentRequest) -> Answer {
        if let Err(why) = self.upgrade().await {
            return Answer::Unavailable(why);
        }
        match request {
            EnlistmentRequest::Lease(request) => self.lease(request).await,
            EnlistmentRequest::Enlist { resource, tables } => self.enlist_tables(resource, tables).await,
        }
    }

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

    /// Proposes a Register, and again once its new tables can be locked.
    pub(super) async fn propose_register(&self, entry: &Entry) -> Answer {
        loop {
            match self.proposer.propose(entry.clone()).await {
                Ok(Reply::Unenlisted(resource, tables)) => {
                    if let Err(why) = self.await_enlisted(&resource, &tables).await {
                        return Answer::Unavailable(why);
                    }
                }
                reply => return reply.map_or_else(unavailable, plain),
            }
        }
    }

    async fn await_enlisted(&self, resource: &str, tables: &[String]) -> Result<(), String> {
        self.leases.announce();
        let (mut changed, deadline) = (self.leases.changed.subscribe(), Instant::now() + ENLIST_WAIT);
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

    async fn lease(&self, LeaseRequest { resource, holder, seen, busy }: LeaseRequest) -> Answer {
        let (mut changed, waits) = (self.leases.changed.subscribe(), busy.is_empty());
        let current = self.node.read(|state| {
            let (mut holders, key) = (self.leases.holders(), (resource.clone(), holder));
            if holders.get(&key).is_some_and(|known| known.expires.is_none()) {
                return Err("the lease has run out; take a new one");
            }
            holders.insert(key, Holder::renewed(seen, busy));
            Ok(state
                .enlistments()
                .get(&resource)
                .filter(|set| set.holders.contains(&holder))
                .map(|set| set.version))
        });
        self.leases.sweep.notify_one();
        match current {
            Err(why) => return Answer::Refused(Refusal::Invalid(why.into())),
            Ok(None) => {
                let change = EnlistmentChange::Lease(holder);
                match self.propose(Entry::Enlistment { resource: resource.clone(), change }).await {
                    Answer::Done => self.leases.sweep.notify_one(),
                    answer => return answer,
                }
            }
            Ok(Some(version)) => {
                if waits && version == seen {
                    let _ = timeout(RENEWAL_WAIT, changed.changed()).await;
                }
                // A deposed leader must not renew a lease that its successor is about to end.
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
        let mut retired = Instant::now();
        loop {
            let retires = retired.elapsed() >= RETIRE_INTERVAL;
            if retires {
                retired = Instant::now();
            }
            let (mut entries, mut leased, now) = (Vec::new(), false, self.now());
            self.node.read(|state| {
                // The ends that the last round proposed are logged by now.
                self.leases.holders().retain(|(resource, id), holder| {
                    let set = state.enlistments().get(resource);
                    holder.expires.is_some() || set.is_some_and(|set| set.holders.contains(id))
                });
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
                self.leases.changed.send_replace(());
            }
            let _ =
                timeout(if leased { SWEEP_INTERVAL } else { RETIRE_INTERVAL }, self.leases.sweep.notified())
                    .await;
        }
    }
}
