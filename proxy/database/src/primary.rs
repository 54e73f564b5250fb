//! Tracks the primary: the server that the latest probe found at the configured address. A *probe* is a new login of the service
//! account, which asks the server for its identity.
//!
//! A branch commits on one server. After a failover the address may lead to another, with or without that commit. So each server
//! has an *identity*, a text that changes whenever it may have lost commits. Each connection of the service account belongs to
//! one server, and a result from one server is never applied to another. The dialects supply the probe, and callers decide what a
//! change means.

use crate::BackendError;
use atone_protocol::{Resource, primaries::Evidence};
use atone_proxy_coordinator_client::Client;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::Semaphore;

/// The result of a probe.
#[derive(Debug, Clone)]
pub struct PrimaryInfo {
    /// The server's identity.
    pub primary: Arc<str>,
    /// PostgreSQL: the identity that the server's sessions compute now. It includes the time of the last statistics reset, so
    /// after a reset it differs from `primary`, although the server is the same.
    pub alias: Option<Arc<str>>,
    /// Why the proxy must not use this server as the database's primary, such as that it is read-only. The server is then
    /// *refused*.
    pub refused: Option<String>,
}

/// The result of the last probe, and the pools to that server.
struct Current<P> {
    info: PrimaryInfo,
    pools: P,
}

/// The current primary and its connection pools.
pub(crate) struct Primary<P> {
    current: Mutex<Current<P>>,
    /// Serializes probes, so that the last to finish is the newest.
    turn: Semaphore,
    /// The coordinator's client, and the probed address. The coordinator gets the result of each probe before the proxy uses it.
    coordinator: OnceLock<(Client, String)>,
}

impl<P: Clone> Primary<P> {
    /// Starts with the server found at startup.
    pub(crate) fn new(primary_info: PrimaryInfo, pools: P) -> Self {
        let current = Mutex::new(Current { info: primary_info, pools });
        Self { current, turn: Semaphore::new(1), coordinator: OnceLock::new() }
    }

    /// Whether the proxy is connected to a leader now.
    pub(crate) fn has_leader(&self) -> bool {
        self.coordinator.get().is_some_and(|(coordinator, _)| coordinator.connected())
    }

    /// Has the result of each further probe of this address reported to the coordinator.
    pub(crate) fn announce_to(&self, coordinator: Client, address: String) {
        // Set once, at startup.
        let _ = self.coordinator.set((coordinator, address));
    }

    fn current(&self) -> MutexGuard<'_, Current<P>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn primary_info(&self) -> PrimaryInfo {
        self.current().info.clone()
    }

    /// The pools, even if their server is refused.
    pub(crate) fn connections(&self) -> P {
        self.current().pools.clone()
    }

    /// The primary's pools and identity. Fails if the server is refused. `name` is the database's name, for that error.
    fn pools(&self, name: &str) -> Result<(P, Arc<str>), BackendError> {
        let current = self.current();
        match &current.info.refused {
            Some(what) => Err(BackendError::misconfigured(name, what)),
            None => Ok((current.pools.clone(), current.info.primary.clone())),
        }
    }
}

/// The dialect-specific part of primary tracking.
pub(crate) trait Server: Sync {
    /// The connections of the service account to one server.
    type Pools: Clone + Send + 'static;

    /// The database's name in the configuration, which the coordinator calls its *resource* name.
    fn name(&self) -> &str;

    fn primary(&self) -> &Primary<Self::Pools>;

    /// Identifies the server at the address. Uses a new connection, because old ones stay with their server.
    fn probe_server(
        &self,
        before: &PrimaryInfo,
    ) -> impl Future<Output = Result<PrimaryInfo, BackendError>> + Send;

    /// Whether a pooled connection finds this server writable. It stands in for a probe when the server is at `max_connections`,
    /// and so refuses the probe's new connection.
    fn is_still_primary(&self, known: &PrimaryInfo) -> impl Future<Output = bool> + Send;

    /// Creates empty pools for this server.
    fn pools(&self, primary: &Arc<str>) -> Self::Pools;

    /// Replaces pools that would log in with an outdated password.
    fn follow_password(&self) {}

    /// Closes the pools. Connections in use are closed by their users.
    fn disconnect(pools: Self::Pools) -> impl Future<Output = ()> + Send + 'static;

    /// Clears everything cached from the old primary.
    fn forget(&self);

    /// Replaces the pools, after the settings for new connections have changed.
    fn renew_pools(&self) {
        let mut current = self.primary().current();
        let pools = self.pools(&current.info.primary);
        let old = Self::disconnect(std::mem::replace(&mut current.pools, pools));
        atone_proxy_io::tasks::spawn("connections with old settings", async move {
            // Requests that wait for the old pools still get their connections.
            tokio::time::sleep(crate::pool_limits::CONNECT_TIMEOUT).await;
            old.await;
        });
    }

    /// Probes the address, and replaces the pools if the server has changed. It skips the probe if `unless` holds for the last
    /// result once this probe's turn comes, because a concurrent probe may have been enough.
    fn probe(
        &self,
        unless: impl Fn(&PrimaryInfo) -> bool + Send + Sync,
    ) -> impl Future<Output = Result<PrimaryInfo, BackendError>> + Send {
        async move {
            let name = self.name();
            let primary = self.primary();
            let Ok(_turn) = primary.turn.acquire().await else { return Ok(primary.primary_info()) };
            let before = primary.primary_info();
            if unless(&before) {
                return Ok(before);
            }

            // The *round* is a number that the leader gives out when it asks for a probe. It is noted before the probe, so that
            // the leader can tell whether the result is newer than its request.
            let round = primary.coordinator.get().map_or(0, |(coordinator, _)| coordinator.probe_round(name));
            let primary_info = match self.probe_server(&before).await {
                Err(error) if error.is_too_many_connections() && self.is_still_primary(&before).await => {
                    before.clone()
                }
                probed => probed?,
            };
            if let Some((coordinator, address)) = primary.coordinator.get() {
                // Report first, so that any request based on a new primary is ordered after the report. The database's id
                // (`lineage`) and settings are left empty, because the leader has them from the start of the stream.
                coordinator.report_primary(Resource {
                    name: name.to_owned(),
                    primary: primary_info.primary.to_string(),
                    lineage: None,
                    address: address.clone(),
                    settings: Default::default(),
                    evidence: Evidence {
                        unusable: primary_info.refused.is_some(),
                        round,
                        ..Evidence::default()
                    },
                });
            }
            if primary_info.refused.is_some() && primary_info.refused != before.refused {
                tracing::error!(
                    resource = name, server = %primary_info.primary, why = primary_info.refused,
                    "the server at the configured address is not this resource's primary; not using it"
                );
            }
            if primary_info.primary == before.primary {
                primary.current().info = primary_info.clone();
                return Ok(primary_info);
            }
            if primary_info.refused.is_none() {
                tracing::warn!(resource = name, old = %before.primary, new = %primary_info.primary, "the primary has changed");
            }

            // The server has changed, so replace the pools and drop the caches.
            let pools = self.pools(&primary_info.primary);
            let new = Current { info: primary_info.clone(), pools };
            let old = std::mem::replace(&mut *primary.current(), new).pools;
            self.forget();
            // Work on the old connections either fails or was valid before the change.
            atone_proxy_io::tasks::spawn("connections to an old primary", Self::disconnect(old));
            Ok(primary_info)
        }
    }

    /// A connection to the primary, and its identity. `get` takes the connection from one of the pools. It is called once more if
    /// a new connection has reached another server, or if the password was refused and may have been rotated.
    fn connect<C: Send, F: Future<Output = Result<C, BackendError>> + Send>(
        &self,
        get: impl Fn(Self::Pools) -> F + Send + Sync,
    ) -> impl Future<Output = Result<(C, Arc<str>), BackendError>> + Send {
        async move {
            let (pools, primary) = self.primary().pools(self.name())?;
            match get(pools).await {
                Err(BackendError::ServerChanged(_)) => {
                    self.probe(|primary_info| primary_info.primary != primary).await?;
                }
                Err(error) if error.is_login_refused() => self.follow_password(),
                Err(error) => return Err(error),
                Ok(conn) => return Ok((conn, primary)),
            }
            let (pools, primary) = self.primary().pools(self.name())?;
            Ok((get(pools).await?, primary))
        }
    }
}
