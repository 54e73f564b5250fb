//! Watches the proxies and the owners of transactions, so that one that is unhealthy or gone does not hold up the others.
//!
//! An *owner* is the process that has begun a transaction and will decide it. If it is gone, its transactions are rolled back
//! before their timeout.

use super::memory::Memory;
use super::proxies::health::PING_INTERVAL;
use super::{Leader, SessionId};
use atone_protocol::messages::Pong;
use atone_protocol::owners::{Presence, rollback_reason};
use atone_tc_server_raft::{metrics::RetryReason, state::Entry};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the transactions of owners that are gone are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

impl Leader {
    /// Handles a proxy's reply to a ping.
    pub fn report_pong(&self, stream: SessionId, mut pong: Pong) {
        if let Some(session) = self.memory().proxies.sessions.get_mut(&stream) {
            // `unreached` are the databases that the proxy cannot reach. Names that it does not serve are dropped.
            pong.unreached.retain(|name| session.resources.contains_key(name));
            session.health.pong(pong, Instant::now());
        }
    }

    /// Handles a proxy's report on the owner `id`: one of its sessions has announced that owner, or the last such session has
    /// ended. An id counts only within the proxy's tenant.
    pub fn report_owner(&self, stream: SessionId, id: String, presence: Presence) {
        let Memory { proxies, owners, .. } = &mut *self.memory();
        if let Some(session) = proxies.sessions.get(&stream) {
            owners.report(stream, (session.tenant.to_string(), id), presence, Instant::now());
        }
    }

    /// Watches proxies and owners, forever.
    pub async fn watch_liveness(&self) {
        tokio::join!(self.watch_proxies(), self.watch_owners());
    }

    /// Pings the proxies, chooses each database's maintainer, and takes tasks away from unhealthy proxies. A maintainer is the
    /// proxy that does a database's background work for all.
    async fn watch_proxies(&self) {
        const CHECKS_PER_SECOND: u128 = 1_000 / PING_INTERVAL.as_millis();
        for round in 0.. {
            sleep(PING_INTERVAL).await;
            let memory = &mut *self.memory();
            let now = Instant::now();
            memory.proxies.check_health(now);
            // Only a database that is *in use* gets a maintainer. That is one which has recently got a branch, or still has an
            // unfinished one. `feed.resources()` lists the latter, and noting them once a second is enough.
            if round % CHECKS_PER_SECOND == 0 {
                memory.feed.resources().for_each(|resource| memory.proxies.note_use(resource, now));
            }
            memory.proxies.assign_maintainers(now);
            let recalled = memory.recall_tasks();
            if recalled > 0 {
                self.node.metrics.count_retries(RetryReason::ProxyUnhealthy, recalled);
                self.inbox.wake.notify_one();
            }
        }
    }

    /// Rolls back the transactions whose owners are gone.
    async fn watch_owners(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let rollbacks = self.with(|state, memory| {
                let abandoned = memory.owners.abandoned(state, Instant::now());
                Vec::from_iter(abandoned.into_iter().map(|(xid, owner)| {
                    tracing::warn!(%xid, owner, "rolling back a transaction whose owner is gone");
                    Entry::Rollback { xid, reason: rollback_reason(owner) }
                }))
            });
            // After a failure, the next sweep finds them again.
            if !rollbacks.is_empty()
                && let Err(error) = self.proposer.propose_all(rollbacks).await
            {
                tracing::debug!("cannot log the rollbacks of an owner that is gone: {error}");
            }
        }
    }
}
