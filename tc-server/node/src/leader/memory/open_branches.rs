//! The table of open branches: local transactions that have written under an xid and have not ended.
//!
//! A commit waits for its transaction's open branches, because their changes would otherwise be missing from it.
//!
//! The branches are not logged, only the proxies that may have some, which are the *reporters*. So a new leader knows the
//! reporters, but not their branches. A *stream* is one connection of a proxy to the leader, and starts with that proxy's list of
//! open branches. Until the list arrives, a reporter is *unheard*. A transaction that an earlier leader knew is *inherited*, and
//! is committed only after this leader has the list of every reporter that may have written under it. If one stays silent, the
//! transaction is made *rollback-only*: it is undecided, but cannot commit.
//!
//! A *tenant* is a group of proxies or databases that sees only its own transactions. Each stream and each transaction belongs to
//! one, and a commit waits only for the proxies of its own tenant. A *resource* is a database, under its configured name.
//!
//! Four ids look alike:
//!
//! * A reporter's id names a proxy's process, and outlasts its streams.
//! * A `SessionId` is the leader's id of a stream, whether the variable is called `session` or `stream`.
//! * `stream: u64` is the proxy's own count of its streams. It tells which of two is newer.
//! * `session: u64` is the database's id of the connection that runs a branch.

use crate::leader::proxies::SessionId;
use atone_protocol::open_branches::{OpenBranch, OpenBranches, OpenKey};
use atone_protocol::{BranchId, Xid};
use atone_tc_server_raft::state::{Reporter, State};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::Instant;

/// If a proxy has no stream for this long, the leader takes its open branches for lost.
const RECONNECT: Duration = Duration::from_secs(5);
/// A proxy stays a reporter for this long after its last open branch, so that steady traffic costs no log write.
const LINGER: Duration = Duration::from_secs(2);
/// How long after its begin an unknown transaction may still turn up. A leader may confirm a begin before it is logged, and then
/// fail. The proxy then sends that begin again to the next leader. `retire` also keeps a departed proxy for this long.
pub(in crate::leader) const LATE_BEGIN: Duration = Duration::from_secs(35);

pub(in crate::leader) struct Open {
    pub branch: OpenBranch,
    /// The id of its proxy.
    reporter: u64,
    /// A commit has been requested since it opened, or may have been at an earlier leader. If the branch then rolls back, so must
    /// its transaction, because the application may count on those writes. A rollback before any commit request is the
    /// application's own choice.
    pub awaited: bool,
    /// The branch is registered, so the database can tell its outcome.
    pub registered: bool,
    pub since: Instant,
}

/// The state of a reporter's stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    /// The proxy was a reporter when this leader started, and has not sent its list.
    Unheard(Instant),
    /// The proxy has a stream, and has sent its list.
    ///
    /// `logged` says that this leader has logged it as a reporter since that list arrived, so its open branches need no further
    /// log write. An older log entry is not enough. This node may have been deposed unawares, and the proxy may have sent the new
    /// leader a list that lacks the coming branch. That leader would then commit without waiting for it. The new write rules that
    /// out, since it succeeds only while this node still leads.
    Connected {
        session: SessionId,
        logged: bool,
    },
    Disconnected(Instant),
}

struct Proxy {
    reporter: Reporter,
    /// The proxy's number of its latest stream. The list of an older one is ignored.
    stream: u64,
    link: Link,
    /// When it has last opened a branch, or sent its list.
    last_open: Instant,
}

#[derive(Default)]
pub(in crate::leader) struct OpenTable {
    /// By reporter id. It also has the proxies that have sent a list, but are not logged as reporters.
    proxies: BTreeMap<u64, Proxy>,
    branches: BTreeMap<OpenKey, Open>,
    /// The transactions that an earlier leader knew, while a reporter is unheard.
    inherited: BTreeSet<Xid>,
}

/// The range of keys that has all branches of one transaction.
fn all_of(xid: Xid) -> RangeInclusive<OpenKey> {
    (xid, BranchId::new(0))..=(xid, BranchId::new(u64::MAX))
}

impl Proxy {
    fn is_on(&self, stream: SessionId) -> bool {
        matches!(self.link, Link::Connected { session, .. } if session == stream)
    }

    /// How long it has been without a stream.
    fn absence(&self) -> Duration {
        match self.link {
            Link::Unheard(since) | Link::Disconnected(since) => since.elapsed(),
            Link::Connected { .. } => Duration::ZERO,
        }
    }

    /// The reason for rolling back a transaction because this reporter is unheard.
    fn silence(&self) -> String {
        format!(
            "proxy {} may have had an open branch, and has not reached the new leader",
            self.reporter.name
        )
    }
}

impl OpenTable {
    pub(crate) fn new(state: &State) -> Self {
        let now = Instant::now();
        let unheard = |(id, reporter): (&u64, &Reporter)| {
            (*id, Proxy { reporter: reporter.clone(), stream: 0, link: Link::Unheard(now), last_open: now })
        };
        let proxies = state.topology().reporters.iter().map(unheard).collect();
        Self { proxies, branches: BTreeMap::new(), inherited: state.active().map(|(xid, _)| xid).collect() }
    }

    /// Takes the list that a stream starts with.
    pub(crate) fn replace(&mut self, session: SessionId, reporter: Reporter, list: OpenBranches) {
        let OpenBranches { reporter: id, stream, branches, begins } = list;

        // `begins` are the transactions whose begin an earlier leader may have accepted without logging it, so they count as
        // inherited too.
        self.inherited.extend(begins);
        if self.proxies.get(&id).is_some_and(|known| known.stream > stream) {
            return;
        }
        let link = Link::Connected { session, logged: false };
        self.proxies.insert(id, Proxy { reporter, stream, link, last_open: Instant::now() });
        let listed: BTreeSet<OpenKey> = branches.iter().map(|branch| branch.key).collect();
        self.branches.retain(|key, open| open.reporter != id || listed.contains(key));

        // A listed branch that is new here counts as awaited, because an earlier leader may have had a commit request.
        let awaited = true;
        for branch in branches {
            self.insert(id, branch, awaited);
        }
    }

    fn insert(&mut self, reporter: u64, branch: OpenBranch, awaited: bool) {
        let open = Open { branch, reporter, awaited, registered: false, since: Instant::now() };
        self.branches.entry(open.branch.key).or_insert(open);
    }

    /// Adds a branch, unless a newer stream has replaced this one.
    pub(crate) fn open(&mut self, session: SessionId, branch: OpenBranch) {
        if let Some((&id, proxy)) = self.proxies.iter_mut().find(|(_, proxy)| proxy.is_on(session)) {
            proxy.last_open = Instant::now();
            let awaited = false;
            self.insert(id, branch, awaited);
        }
    }

    /// A branch with its proxy.
    pub(crate) fn get(&self, key: OpenKey) -> Option<(&Open, &Reporter)> {
        let open = self.branches.get(&key)?;
        Some((open, &self.proxies.get(&open.reporter)?.reporter))
    }

    pub(crate) fn remove(&mut self, key: OpenKey) {
        self.branches.remove(&key);
    }

    /// The id and description of a branch's reporter, and the `logged` flag of its `Link::Connected`. If the flag is false,
    /// `confirm_open` logs the reporter and then sets it. `None` if the branch or the stream has ended.
    pub(crate) fn reporter_of(&mut self, key: OpenKey) -> Option<(u64, &Reporter, &mut bool)> {
        let id = self.branches.get(&key)?.reporter;
        let Proxy { reporter, link: Link::Connected { logged, .. }, .. } = self.proxies.get_mut(&id)? else {
            return None;
        };
        Some((id, reporter, logged))
    }

    /// Notes that the open branch on this database connection has registered.
    pub(crate) fn set_registered(&mut self, xid: Xid, resource: &str, session: u64) {
        for (_, open) in self.branches.range_mut(all_of(xid)) {
            open.registered |= open.branch.resource == resource && open.branch.session == session;
        }
    }

    /// A stream has ended. Its registered branches are dropped, because their database can tell whether they have committed. The
    /// others stay until the proxy comes back, or they are `lost`.
    pub(crate) fn disconnect(&mut self, session: SessionId) {
        if let Some((id, proxy)) = self.proxies.iter_mut().find(|(_, proxy)| proxy.is_on(session)) {
            proxy.link = Link::Disconnected(Instant::now());
            self.branches.retain(|_, open| open.reporter != *id || !open.registered);
        }
    }

    fn unheard(&self) -> impl Iterator<Item = &Proxy> {
        self.proxies.values().filter(|proxy| matches!(proxy.link, Link::Unheard(_)))
    }

    /// The open branches of a transaction, each with its proxy.
    pub(crate) fn of(&self, xid: Xid) -> impl Iterator<Item = (&Open, &Reporter)> {
        self.branches.range(all_of(xid)).filter_map(|(key, _)| self.get(*key))
    }

    /// Records a commit request. Returns `None` if the commit may go on. Otherwise it must wait for an open branch or an unheard
    /// reporter, and the result is the reason for a rollback if that wait fails.
    pub(crate) fn request_commit(&mut self, xid: Xid, tenant: &str) -> Option<String> {
        self.branches.range_mut(all_of(xid)).for_each(|(_, open)| open.awaited = true);
        if let Some((open, proxy)) = self.of(xid).find(|(_, proxy)| proxy.tenant == tenant) {
            return Some(open.describe(proxy, "was still open when the commit stopped waiting"));
        }

        // Only an inherited transaction can have branches that this leader has not been told of.
        if !self.inherited.contains(&xid) {
            return None;
        }
        self.unheard().find(|proxy| proxy.reporter.tenant == tenant).map(Proxy::silence)
    }

    /// The open branches of the proxies that have had no stream for `RECONNECT`.
    pub(crate) fn lost(&self) -> Vec<OpenKey> {
        let is_lost =
            |open: &&Open| self.proxies.get(&open.reporter).is_some_and(|proxy| proxy.absence() >= RECONNECT);
        self.branches.values().filter(is_lost).map(|open| open.branch.key).collect()
    }

    /// The inherited transactions in which a silent reporter may have had a branch, each with that reason.
    pub(crate) fn unaccounted(&self, state: &State) -> Vec<(Xid, String)> {
        let silent: Vec<_> = self.unheard().filter(|proxy| proxy.absence() >= RECONNECT).collect();
        let reason = |xid: &Xid| {
            let tenant = &state.transaction(*xid)?.tenant;
            Some((*xid, silent.iter().find(|proxy| proxy.reporter.tenant == *tenant)?.silence()))
        };
        self.inherited.iter().filter_map(reason).collect()
    }

    /// Call it when a transaction from [`Self::unaccounted`] has been made rollback-only.
    pub(crate) fn accounted(&mut self, xid: Xid) {
        self.inherited.remove(&xid);
    }

    /// Returns the proxies that need not be reporters any longer, and forgets those that are gone. A reporter with an open branch
    /// stays.
    ///
    /// The caller must propose their removal before any later entry. A proxy's next open branch logs it as a reporter again. A
    /// removal behind that entry would cancel it, and the next leader would not wait for the proxy.
    pub(crate) fn retire(&mut self, state: &State) -> Vec<u64> {
        let busy: BTreeSet<u64> = self.branches.values().map(|open| open.reporter).collect();
        let accounted = self.unaccounted(state).is_empty();

        // Decide for each proxy without an open branch whether it is idle. Only those that the log has as reporters are returned.
        let mut retired = Vec::new();
        for (id, proxy) in self.proxies.iter_mut().filter(|(id, _)| !busy.contains(id)) {
            let idle = match &mut proxy.link {
                // It must stay in the log until each transaction that it may have written is rollback-only.
                Link::Unheard(since) => accounted && since.elapsed() >= RECONNECT,
                Link::Connected { logged, .. } => {
                    let idle = proxy.last_open.elapsed() >= LINGER;

                    // Its next open branch must log it again.
                    if idle {
                        *logged = false;
                    }
                    idle
                }
                Link::Disconnected(_) => true,
            };
            if idle && state.topology().reporters.contains_key(id) {
                retired.push(*id);
            }
        }

        // A proxy that is gone is kept with the number of its latest stream, so that `replace` ignores an older list that arrives
        // late. It is forgotten after `LATE_BEGIN` without a stream, unless it has an open branch or is still a reporter.
        let needed = |id: &u64| busy.contains(id) || state.topology().reporters.contains_key(id);
        self.proxies.retain(|id, proxy| needed(id) || proxy.absence() < LATE_BEGIN);
        if self.unheard().next().is_none() {
            self.inherited.clear();
        }
        retired
    }
}

impl Open {
    /// The reason for a rollback, as a sentence about this branch's local transaction. `what` says what has happened to it.
    pub(crate) fn describe(&self, proxy: &Reporter, what: &str) -> String {
        let OpenBranch { resource, session, .. } = &self.branch;
        format!("the local transaction of session {session} on {resource} (proxy {}) {what}", proxy.name)
    }
}
