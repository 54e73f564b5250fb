//! Accepts the connections of applications that use the client library of Apache Seata, within the limits of the section
//! `[seata]`.

use super::connection;
use super::relay::Seata;
use crate::drain::Spawner;
use atone_protocol::dyn_future;
use atone_tc_server_management::config::SeataConfig;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

/// The pause after an error such as too many open files.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Accepts Seata's clients, and serves each in a task of its own, forever.
#[dyn_future]
pub async fn accept(seata: Arc<Seata>, listener: TcpListener, config: SeataConfig, spawner: Spawner) {
    let places = Arc::new(Semaphore::new(config.max_connections.get() as usize));
    loop {
        let (socket, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a Seata client: {error}");
                tokio::time::sleep(ERROR_PAUSE).await;
                continue;
            }
        };
        let place = match config.allow_from.as_ref().is_none_or(|networks| networks.contains(address.ip())) {
            true => Arc::clone(&places).try_acquire_owned().map_err(|_| "[seata] max_connections is reached"),
            false => Err("its address is not in [seata] allow_from"),
        };
        let seata = Arc::clone(&seata);
        let tenant = config.tenant.clone();
        spawner.spawn("seata connection", async move {
            let served = match place {
                Ok(_place) => connection::serve(&seata, socket, address, &tenant).await,
                Err(why) => Err(why.to_owned()),
            };
            if let Err(why) = served {
                seata.refused_connections.inc();
                tracing::warn!(client = %address, "refused a Seata client: {why}");
            }
        });
    }
}
