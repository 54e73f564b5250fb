//! The [owners](atone_protocol::owners) that this proxy's sessions have announced, and their reports to the leader.
//!
//! An *owner* is the process that will decide a global transaction. The transaction rolls back when its owner is gone. The leader
//! is told when the first session announces an owner, and when the last such session ends.

use super::Client;
use crate::client::CallError;
use atone_protocol::messages::FromProxy;
use atone_protocol::owners::{Presence, gateway_id};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// The most reports of ended owners that are kept while the leader cannot be told. The transactions of further owners are left to
/// their timeout.
const MAX_UNREPORTED: usize = 100_000;
/// Outlasts most elections, and leaves an owner time to try another proxy within its [grace](atone_protocol::owners::GRACE).
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Owners {
    proxy: String,
    /// The id of the owner that stands for this proxy's gateways.
    gateway: OnceLock<String>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// How many sessions have announced each id.
    sessions: BTreeMap<String, usize>,
    /// The latest change of each owner that the leader has not been told of.
    unreported: BTreeMap<String, Presence>,
}

impl Owners {
    pub(super) fn new(proxy: &str) -> Self {
        Self {
            proxy: proxy.to_owned(),
            gateway: OnceLock::new(),
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells a new stream of all owners, and then of each change, until the future is dropped with that stream. A *stream* is one
    /// connection to the leader. `client` gives the client without keeping its connection open.
    pub(super) async fn report(&self, client: impl Fn() -> Option<Client>) {
        {
            let State { sessions, unreported } = &mut *self.state();
            unreported.extend(sessions.keys().map(|id| (id.clone(), Presence::Announced)));
        }
        loop {
            let next = self.state().unreported.pop_first();
            let Some(((id, presence), client)) = next.zip(client()) else {
                self.changed.notified().await;
                continue;
            };
            // The reports keep their order, also if the queue is full. It is closed only when the proxy stops.
            if let Some(unsent) = client.try_send(FromProxy::Owner(id, presence)) {
                let _ = client.queue.send(unsent).await;
            }
        }
    }
}

impl Client {
    /// A session has announced this owner. [`Self::withdraw_owner`] must follow.
    pub fn announce_owner(&self, id: &str) {
        let owners = &self.shared.owners;
        let mut state = owners.state();
        let sessions = state.sessions.entry(id.to_owned()).or_default();
        *sessions += 1;
        if *sessions == 1 {
            state.unreported.insert(id.to_owned(), Presence::Announced);
            owners.changed.notify_one();
        }
    }

    /// Returns once the leader knows of an owner that a session has announced.
    pub async fn confirm_owner(&self, id: &str) -> Result<(), CallError> {
        // The leader reads a stream in order, so its answer to any later request shows that it has the report. That request asks
        // for the status of an xid that was just made up.
        let confirm = async {
            if let Some(unsent) = self.try_send(FromProxy::Owner(id.to_owned(), Presence::Announced)) {
                let _ = self.queue.send(unsent).await;
            }
            self.status(self.new_xid(Duration::ZERO, false)).await.map(drop)
        };
        let timed_out = |_| Err(CallError::Unavailable("the coordinator's leader does not answer".into()));
        tokio::time::timeout(CONFIRM_TIMEOUT, confirm).await.unwrap_or_else(timed_out)
    }

    /// A session that has announced this owner has ended. If it was the last one, `then` is reported: `ClientEnded` if the client
    /// has ended it, and `Unknown` if the proxy or the database has, so that the owner may still be alive.
    pub fn withdraw_owner(&self, id: String, then: Presence) {
        let owners = &self.shared.owners;
        let mut state = owners.state();
        let Some(sessions) = state.sessions.get_mut(&id) else { return };
        *sessions -= 1;
        if *sessions == 0 {
            state.sessions.remove(&id);
            state.unreported.remove(&id);
            if state.unreported.len() < MAX_UNREPORTED {
                state.unreported.insert(id, then);
            }
            owners.changed.notify_one();
        }
    }

    /// The owner of the transactions that this proxy's gateways begin. It stays announced from the first call on.
    pub fn gateway_owner(&self) -> &str {
        let owners = &self.shared.owners;
        owners.gateway.get_or_init(|| {
            let id = gateway_id(&owners.proxy);
            self.announce_owner(&id);
            id
        })
    }
}
