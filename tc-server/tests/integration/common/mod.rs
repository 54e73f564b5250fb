//! Coordinators in this process or their own, and fake proxies that consist of a client and task replies.

pub(crate) mod certs;
pub(crate) mod load;
pub(crate) mod openapi;
pub(crate) mod process;
pub(crate) mod seata;

use atone_protocol::primaries::{Contents, Standing};
use atone_protocol::tls::Tls;
use atone_protocol::{BranchId, Lineage, LockKey, Register, Resource, Task, TaskOutcome, Xid};
use atone_proxy_coordinator_client::{Client, ClientOptions, DeadlockRequests, Tasks};
use atone_tc_server::{Config, Running};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub(crate) const LONG: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn config(data_dir: &Path) -> Config {
    let any = || "127.0.0.1:0".to_owned();
    Config { listen: any(), http: any(), data_dir: data_dir.to_owned(), ..Config::default() }
}

pub(crate) async fn start(data_dir: &Path) -> Running {
    atone_tc_server::start(config(data_dir)).await.unwrap()
}

pub(crate) fn xid() -> Xid {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    Xid::new(now as u64, rand::random())
}

pub(crate) fn branch() -> BranchId {
    BranchId::new(rand::random())
}

pub(crate) fn key(n: u64) -> LockKey {
    LockKey::new("shop.item", "PRIMARY", &n.to_be_bytes(), &n.to_string())
}

/// The key with a value of this length.
pub(crate) fn padded(key: &LockKey, length: usize) -> LockKey {
    let mut value = key.value().to_vec();
    value.resize(length, 7);
    LockKey::new(key.table(), key.index(), &value, key.shown())
}

pub(crate) fn register(xid: Xid, branch: BranchId, keys: &[u64], wait: Duration) -> Register {
    let keys = keys.iter().copied().map(key).collect();
    let (resource, lineage) = ("orders".into(), None);
    Register { xid, branch, resource, lineage, undo_key: None, keys, shared: Vec::new(), wait, session: 0 }
}

/// A fake proxy whose tasks the test answers.
pub(crate) struct Proxy {
    pub client: Client,
    pub tasks: Tasks,
    pub deadlock_requests: DeadlockRequests,
    primary: String,
    resources: Vec<Resource>,
    connection: JoinHandle<()>,
}

impl Proxy {
    pub(crate) fn new(coordinator: &str, resources: &[&str], primary: &str) -> Self {
        Self::of(coordinator, resources, primary, None)
    }

    /// A proxy whose databases have this lineage.
    pub(crate) fn of(coordinator: &str, resources: &[&str], primary: &str, lineage: Option<Lineage>) -> Self {
        Self::among(&[coordinator.to_owned()], resources, primary, lineage)
    }

    /// A proxy with several coordinators.
    pub(crate) fn among(
        coordinators: &[String],
        resources: &[&str],
        primary: &str,
        lineage: Option<Lineage>,
    ) -> Self {
        Self::made(coordinators, (resources, primary, lineage), None, "")
    }

    /// A proxy with a certificate.
    pub(crate) fn with(coordinator: &str, tls: Option<Arc<Tls>>) -> Self {
        Self::for_tenant(coordinator, tls, "")
    }

    /// A proxy with a tenant.
    pub(crate) fn for_tenant(coordinator: &str, tls: Option<Arc<Tls>>, tenant: &str) -> Self {
        Self::made(&[coordinator.to_owned()], (&["orders"], "p1", None), tls, tenant)
    }

    fn made(
        coordinators: &[String],
        (resources, primary, lineage): (&[&str], &str, Option<Lineage>),
        tls: Option<Arc<Tls>>,
        tenant: &str,
    ) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let resources: Vec<_> = resources
            .iter()
            .map(|name| Resource {
                name: (*name).to_owned(),
                primary: primary.to_owned(),
                lineage: lineage.or(Lineage::new(7)),
                address: format!("{primary}:3306"),
                ..Resource::default()
            })
            .collect();
        let proxy = format!("proxy {}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let coordinators = coordinators.to_vec();
        let options = ClientOptions {
            coordinators,
            proxy,
            resources: resources.clone(),
            tls,
            tenant: tenant.to_owned(),
        };
        let (client, tasks, deadlock_requests, connection) = Client::new(options);
        Self {
            client,
            tasks,
            deadlock_requests,
            primary: primary.to_owned(),
            resources,
            connection: tokio::spawn(connection),
        }
    }

    pub(crate) async fn task(&mut self) -> Task {
        tokio::time::timeout(LONG, self.next_task()).await.expect("a task").expect("a connection")
    }

    /// Probes while it is disconnected, as a real proxy does. After a long election, its hello would name no primary.
    async fn next_task(&mut self) -> Option<Task> {
        loop {
            if let Ok(task) = tokio::time::timeout(PROBE_INTERVAL, self.tasks.next()).await {
                return task;
            }
            if !self.client.connected() {
                self.resources.iter().for_each(|resource| self.client.report_primary(resource.clone()));
            } else if let Some(Standing::Undecided(_)) = self.client.standing("orders") {
                self.report_contents();
            }
        }
    }

    /// Finds another server of the database `orders` at the address of `p1`.
    pub(crate) fn fail_over(&mut self, server: &str) {
        server.clone_into(&mut self.primary);
        self.client.report_primary(probed(server));
        self.report_contents();
    }

    /// Lets the leader log the server as a successor. It has no record of its progress, so nothing counts as lost.
    fn report_contents(&self) {
        let round = self.client.probe_round("orders");
        let contents = Contents {
            resource: "orders".into(),
            server: self.primary.clone(),
            round,
            ..Contents::default()
        };
        self.client.report_contents(contents);
    }

    /// The stream breaks, as when the proxy dies.
    pub(crate) fn kill(self) {
        self.connection.abort();
    }

    /// From now on every task is answered by `answer` and shown to the test.
    pub(crate) fn answering(
        mut self,
        answer: impl Fn(&Task) -> TaskOutcome + Send + 'static,
    ) -> (Client, mpsc::UnboundedReceiver<Task>) {
        let (seen, shown) = mpsc::unbounded_channel();
        let client = self.client.clone();

        tokio::spawn(async move {
            while let Some(task) = self.next_task().await {
                self.client.report(task.id, answer(&task), &self.primary);
                let _ = seen.send(task);
            }
        });
        (client, shown)
    }
}

/// Begins a transaction with a default timeout.
pub(crate) async fn begin(client: &Client) -> Xid {
    let xid = xid();
    client.begin(xid, "test", Duration::from_secs(60)).await.unwrap();
    xid
}

/// Calls the HTTP API, and returns status and body. A JSON body must match the OpenAPI document.
pub(crate) async fn http(method: &'static str, url: String, body: Option<String>) -> (u16, String) {
    let ask = move || {
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_global(Some(LONG))
            .build()
            .into();
        let mut answer = match method {
            "GET" => agent.get(&url).call().unwrap(),
            _ => agent.post(&url).send(body.unwrap_or_default()).unwrap(),
        };
        let (status, body) = (answer.status().as_u16(), answer.body_mut().read_to_string().unwrap());
        if let Ok(reply) = serde_json::from_str(&body) {
            openapi::check(method, url.parse::<ureq::http::Uri>().unwrap().path(), status, &reply);
        }
        (status, body)
    };
    tokio::task::spawn_blocking(ask).await.unwrap()
}

pub(crate) async fn get(running: &Running, path: &str) -> (u16, serde_json::Value) {
    let (status, body) = http("GET", format!("http://{}{path}", running.http), None).await;
    (status, serde_json::from_str(&body).unwrap_or_else(|_| panic!("{path}: {body}")))
}

pub(crate) async fn post(running: &Running, path: &str, body: &str) -> (u16, serde_json::Value) {
    let (status, body) = http("POST", format!("http://{}{path}", running.http), Some(body.to_owned())).await;
    (status, serde_json::from_str(&body).unwrap_or_else(|_| panic!("{path}: {body}")))
}

/// Polls until the condition holds. For states that no event announces.
pub(crate) async fn until<T, F: Future<Output = Option<T>>>(what: &str, look: impl Fn() -> F) -> T {
    let looking = async {
        loop {
            if let Some(found) = look().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(LONG, looking).await.unwrap_or_else(|_| panic!("never: {what}"))
}

/// What a probe of the database `orders` at the address of `p1` has found.
pub(crate) fn probed(primary: &str) -> Resource {
    Resource {
        name: "orders".into(),
        primary: primary.into(),
        address: "p1:3306".into(),
        ..Resource::default()
    }
}
