//! Keeps this node registered in Nacos while it can serve, and while Nacos lists no other coordinator.
//!
//! Apache Seata is another system for global transactions, and Atone's coordinator can serve its clients. Nacos is the registry
//! in which those clients find their coordinator. An *instance* is one node's entry there, and its metadata has the id of the
//! Atone cluster.
//!
//! Each round checks the leader and lists the instances, and then does one of these:
//!
//! | finding | action |
//! |---|---|
//! | No leader with a majority answers. | It removes the instance. |
//! | A live instance has no cluster id, or another one. | It removes the instance, so that clients use only one lock table. |
//! | The list cannot be read. | It renews the instance if that exists, and never registers one. |
//! | The list lacks this node. | It registers. |
//! | The list has this node. | It renews the instance. |

use super::api::{Instance, Operation, Reply, describe_foreign};
use super::client::Client;
use super::settings::Settings;
use atone_tc_server_management::api::Problem;
use atone_tc_server_node::seata::Seata;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long a shutdown waits for Nacos. If that fails, the instance expires.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node goes on serving after its removal. Nacos tells its clients half a second later.
const PROPAGATION_TIME: Duration = Duration::from_secs(1);

/// What keeps this node from being registered, for the health page and the metrics.
#[derive(Clone)]
pub(crate) struct Status(watch::Receiver<Option<String>>);

impl Status {
    /// `None` if the last round has succeeded.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let message = self.0.borrow().clone()?;
        Some(Problem { kind: "nacos".to_owned(), message, ..Problem::default() })
    }
}

/// The handle of the background task.
pub(crate) struct Registration {
    status: Status,
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

impl Registration {
    /// Returns the handle, and the task to spawn once the listener accepts clients.
    pub(crate) fn new(settings: Settings, seata: Arc<Seata>) -> (Self, impl Future<Output = ()> + Send) {
        let (problem, status) = watch::channel(Some(format!("{} has not registered yet", settings.address)));
        let (stop, stopped) = oneshot::channel();
        let (end, ended) = oneshot::channel::<()>();
        let mut registrar = Registrar { client: Client::new(settings), seata, may_be_listed: false };
        let task = async move {
            tokio::select! {
                () = registrar.maintain(&problem) => {}
                _ = stopped => {}
            }
            registrar.leave().await;
            drop(end);
        };
        (Self { status: Status(status), stop, ended }, Box::pin(task))
    }

    pub(crate) fn status(&self) -> Status {
        self.status.clone()
    }

    /// Removes this node from Nacos. Call it while the node still serves.
    pub(crate) async fn stop(self) {
        drop(self.stop);
        // Nothing is ever sent: this returns when the task has ended.
        let _ = self.ended.await;
    }
}

/// The state of the background task.
struct Registrar {
    client: Client,
    seata: Arc<Seata>,
    /// Whether Nacos may have this node's instance. It is set before a registration is sent, because the reply can be lost.
    may_be_listed: bool,
}

impl Registrar {
    /// Runs rounds forever, and logs each change of their result.
    async fn maintain(&mut self, problem: &watch::Sender<Option<String>>) {
        let Settings { address, service, interval, .. } = self.client.settings().clone();
        loop {
            let next_round = Instant::now() + interval;
            let result = self.round().await.err().map(|why| format!("{address} {why}"));
            if problem.send_replace(result.clone()) != result {
                match result {
                    Some(message) => tracing::warn!(kind = "nacos", "{message}"),
                    None => tracing::info!("{address} is registered in Nacos as {service}"),
                }
            }
            sleep_until(next_round).await;
        }
    }

    /// Runs one round, as the table at the top describes. An error continues a sentence whose subject is this node.
    async fn round(&mut self) -> Result<(), String> {
        let cluster_id = match self.seata.check_leader().await {
            Ok(id) => id.to_string(),
            Err(why) => return Err(self.withdraw(&format!("it cannot serve clients: {why}")).await),
        };
        let listed = match self.client.list().await {
            Ok(listed) => listed,
            Err(why) => {
                if self.may_be_listed {
                    // The round has failed anyway, and the first one that gets a list registers again.
                    let _ = self.client.run(Operation::Heartbeat).await;
                }
                return Err(format!("cannot list the instances in Nacos: {why}"));
            }
        };

        // Find the foreign instances. One at this node's address without a cluster id is this node's own, if the node may be
        // listed. Its metadata can get lost, as when a heartbeat has created the instance in r-nacos, another implementation of
        // Nacos.
        let settings = self.client.settings();
        let is_of_cluster = |one: &Instance| one.cluster_id.as_ref() == Some(&cluster_id);
        let is_listed = listed.iter().any(|one| one.address == settings.address && is_of_cluster(one));
        self.may_be_listed |= is_listed;
        let is_own = |one: &Instance| {
            self.may_be_listed && one.address == settings.address && one.cluster_id.is_none()
        };
        let foreign = Vec::from_iter(listed.iter().filter(|one| !is_of_cluster(one) && !is_own(one)));
        if !foreign.is_empty() {
            let why = describe_foreign(&settings.service, &foreign);
            return Err(self.withdraw(&why).await);
        }

        // Renew the instance. Any reply but `Done` means that Nacos has dropped it meanwhile, so it is registered again.
        if is_listed {
            let reply = self.client.run(Operation::Heartbeat).await;
            if reply.map_err(|why| format!("cannot renew its registration in Nacos: {why}"))? == Reply::Done {
                return Ok(());
            }
        }
        self.may_be_listed = true;
        let reply = self.client.run(Operation::Register { cluster_id: &cluster_id }).await;
        reply.map(drop).map_err(|why| format!("cannot register in Nacos: {why}"))
    }

    /// Removes the instance, and returns the round's error.
    async fn withdraw(&mut self, reason: &str) -> String {
        match self.remove().await {
            Ok(()) => format!("is not registered, because {reason}"),
            Err(why) => format!("cannot remove itself from Nacos ({why}), although {reason}"),
        }
    }

    async fn remove(&mut self) -> Result<(), String> {
        if self.may_be_listed {
            self.client.run(Operation::Remove).await?;
            self.may_be_listed = false;
        }
        Ok(())
    }

    /// Removes the instance at shutdown, and waits until Nacos has told its clients.
    async fn leave(&mut self) {
        if !self.may_be_listed {
            return;
        }
        let removed = timeout(REMOVE_TIMEOUT, self.remove()).await;
        match removed.unwrap_or_else(|_| Err("no response".to_owned())) {
            Ok(()) => {
                tracing::info!("removed this node from Nacos");
                sleep(PROPAGATION_TIME).await;
            }
            Err(why) => {
                tracing::warn!("cannot remove this node from Nacos, which drops it after 15 s: {why}")
            }
        }
    }
}
