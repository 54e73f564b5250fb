//! Starts the HTTP gateways, and drains them at shutdown.
//!
//! A *gateway* is a reverse proxy that runs an application's HTTP requests in global transactions. Each `[[gateway]]` section of
//! the configuration starts one.

use super::{
    address, bind,
    coordinators::{Coordinators, keep_running},
};
use atone_proxy_config::Config;
use atone_proxy_gateway as gateway;
use atone_proxy_gateway::Gateway;
use atone_proxy_io::metrics::gateway::GatewayMetrics;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The running gateways.
#[derive(Default)]
pub(crate) struct Gateways {
    /// The listening address and the metrics of each.
    pub all: Vec<(SocketAddr, Arc<GatewayMetrics>)>,
    /// Tells the listeners to stop accepting.
    closing: CancellationToken,
    /// The connections and undecided transactions of all gateways, which `drain` waits for.
    work: TaskTracker,
}

impl Gateways {
    pub(crate) async fn start(config: &Config, coordinators: &mut Coordinators) -> Result<Self, String> {
        let mut running = Self::default();
        for section in &config.gateways {
            let listener = Arc::new(bind(section.listen, "gateway: listen").await?);

            // The gateway uses the coordinator connection of its tenant. The tenant's gateways also share `unrouted`, which
            // counts the writing requests that match no route, for `atone coverage`.
            let tenant = coordinators.connection(&section.tenant(coordinators.tls.as_deref())?);
            let metrics = Arc::new(GatewayMetrics::default());
            running.all.push((address(&listener)?, metrics.clone()));
            let one = Arc::new(Gateway::new(
                section.clone(),
                tenant.client.clone(),
                metrics,
                tenant.unrouted.clone(),
                running.work.clone(),
            ));
            // `keep_running` starts the listener's task again if it panics.
            let closing = running.closing.clone();
            keep_running("gateway listener", &running.closing, move || {
                gateway::serve(one.clone(), listener.clone(), closing.clone())
            });
        }
        Ok(running)
    }

    /// The text ` gateway=address` for each gateway, joined.
    pub(crate) fn addresses(&self) -> String {
        self.all.iter().map(|(address, _)| format!(" gateway={address}")).collect()
    }

    /// Stops accepting, and waits for the current requests.
    pub(crate) async fn drain(&self, limit: Duration) {
        self.closing.cancel();
        self.work.close();
        if tokio::time::timeout(limit, self.work.wait()).await.is_err() {
            tracing::warn!("drain timeout: the gateway's undecided transactions will time out");
        }
    }
}
