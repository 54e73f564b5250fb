//! The Seata clients that are connected to this node, and how a branch's phase two is sent to one of them.
//!
//! Seata is another transaction coordinator, and Atone can serve its clients. Such a client writes its database itself, and also
//! commits or undoes its branches when it is told to. A client knows a *resource*, such as a database, by an *id* like a JDBC
//! URL. Atone derives the resource's *name* from that id. A client registers with a first message, its `Hello`.

use super::codec::{Command, Hello, kind};
use super::names;
use crate::leader::{SeataOutcome, SeataTask};
use atone_tc_server_management::api;
use atone_tc_server_raft::state::{SeataClient, SeataMode};
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How long a client may take for phase two of a branch.
pub(crate) const TASK_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESOURCES: usize = 4_096;
const MAX_RESOURCE_ID: usize = 4_096;

/// A request to a client. If an answer is expected, the sender gets it, as a number of Seata's `BranchStatus`.
pub(crate) type Outgoing = (Command, Option<oneshot::Sender<u8>>);

/// Which clients may finish a branch, by how close they are to the one that has registered it. The closest come first: the same
/// connection, the same application on the same host, the same application, and any client of the resource.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Reach {
    Connection,
    Host,
    Application,
    Any,
}

/// A registered connection.
pub(crate) struct Client {
    pub identity: Arc<SeataClient>,
    /// The group of transactions that it may see and finish.
    pub tenant: String,
    /// The major and minor number of its release.
    pub release: (u32, u32),
    address: SocketAddr,
    version: String,
    /// The transaction service group that the client has named in its hello.
    group: String,
    /// `tm` for a transaction manager, which begins and decides, or `rm` for a resource manager, which runs branches.
    role: &'static str,
    /// Its resource ids by name. A request for phase two must have the client's own id. That may hold a password, so it is kept
    /// only here.
    resources: Mutex<BTreeMap<String, String>>,
    /// The queue of requests to this client.
    outbox: mpsc::Sender<Outgoing>,
}

impl Client {
    /// The client that has sent this hello to the coordinator node `node`. Its texts are shortened and cleared of control
    /// characters (`names::label`). Fails if its release is too old.
    pub(crate) fn new(
        hello: &Hello,
        node: u64,
        address: SocketAddr,
        tenant: &str,
        outbox: mpsc::Sender<Outgoing>,
    ) -> Result<Self, String> {
        let version = names::label(&hello.version);
        let mut numbers = version.split('.').map_while(|number| number.parse().ok());
        // The minimum also keeps out Seata's Go client, which calls itself 1.1, and would not notice a refused commit.
        let release = numbers.next().zip(numbers.next()).filter(|release| *release >= (1, 4));
        let release = release.ok_or_else(|| {
            format!("client version '{version}' is not supported; use Java client 1.4 or later")
        })?;
        let application = names::label(&hello.application);
        let host = address.ip().to_canonical().to_string();
        Ok(Self {
            identity: Arc::new(SeataClient { application, host, node, connection: rand::random() }),
            tenant: tenant.to_owned(),
            release,
            address,
            version,
            group: names::label(&hello.group),
            role: if hello.kind == kind::HELLO_TM { "tm" } else { "rm" },
            resources: Mutex::default(),
            outbox,
        })
    }

    fn resources(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.resources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that it serves a resource, and returns the resource's name.
    pub(crate) fn add_resource(&self, id: &str) -> Result<String, String> {
        let name = names::resource(id);
        let mut resources = self.resources();
        if !resources.contains_key(&name) {
            if resources.len() >= MAX_RESOURCES || id.len() > MAX_RESOURCE_ID {
                return Err(format!(
                    "a client may have {MAX_RESOURCES} resources, with ids of {MAX_RESOURCE_ID} bytes"
                ));
            }
            resources.insert(name.clone(), id.to_owned());
        }
        Ok(name)
    }

    /// Whether this client is within `reach` of `first`, which has registered the branch.
    fn is_within(&self, reach: Reach, first: &SeataClient) -> bool {
        let own = &self.identity;
        match reach {
            Reach::Connection => own.connection == first.connection,
            Reach::Host => own.application == first.application && own.host == first.host,
            Reach::Application => own.application == first.application,
            Reach::Any => true,
        }
    }

    /// Sends phase two of a branch to this client, and waits for its branch status. `resource` is the client's own id of the
    /// resource.
    async fn finish(&self, task: &SeataTask, resource: String) -> SeataOutcome {
        // The numbers are those of Seata's `BranchType`. An AT branch has an undo record of the client's own, and a TCC branch
        // has methods to confirm and cancel it. `data` is the text that the client has registered with the branch.
        let mode = match task.branch.mode {
            SeataMode::At => 0,
            SeataMode::Tcc => 1,
            SeataMode::Xa => 3,
        };
        let xid = task.xid.to_string();
        let branch = task.id.as_u64();
        let data = task.branch.data.to_string();
        let command = Command::Finish { commit: task.commit, xid, branch, mode, resource, data };
        let exchange = async {
            let (reply, status) = oneshot::channel();
            self.outbox.send((command, Some(reply))).await.ok()?;
            status.await.ok()
        };
        let describe = |what: &str| format!("{} at {} {what}", self.identity.application, self.address);

        // The numbers are those of Seata's `BranchStatus`: 5 is committed and 8 rolled back, 7 and 10 are failures that must not
        // be retried, and 11 and 12 mean that the database does not know the XA branch.
        match (tokio::time::timeout(TASK_TIMEOUT, exchange).await, task.commit) {
            (Ok(Some(5)), true) | (Ok(Some(8)), false) => SeataOutcome::Done,
            (Ok(Some(7 | 10)), _) => SeataOutcome::Blocked(describe("cannot finish the branch; see its log")),
            (Ok(Some(11 | 12)), _) if task.branch.mode == SeataMode::Xa => SeataOutcome::UnknownXa,
            (Ok(Some(status)), _) => {
                SeataOutcome::Retry(describe(&format!("failed with branch status {status}; see its log")))
            }
            (Ok(None), _) => SeataOutcome::Retry(describe("has disconnected")),
            (Err(_), _) => SeataOutcome::Retry(describe("did not answer")),
        }
    }
}

/// The clients by connection id.
#[derive(Default)]
pub(crate) struct Clients(Mutex<BTreeMap<u64, Arc<Client>>>);

impl Clients {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Client>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Attempts phase two. `None` if no client is within reach.
    pub(crate) async fn finish(&self, task: &SeataTask, reach: Reach) -> Option<SeataOutcome> {
        // Choose at random among the tenant's clients that are within reach and serve the branch's resource.
        let first = &task.branch.client;
        let ids = if reach == Reach::Connection { first.connection..=first.connection } else { 0..=u64::MAX };
        let (client, resource) = self
            .lock()
            .range(ids)
            .filter(|(_, client)| client.tenant == task.tenant && client.is_within(reach, first))
            .filter_map(|(_, client)| {
                Some((Arc::clone(client), client.resources().get(&task.resource)?.clone()))
            })
            .choose(&mut rand::rng())?;
        Some(client.finish(task, resource).await)
    }

    /// Has one client of each database delete the records in Seata's own undo table that are older than `days`.
    pub(crate) fn purge(&self, days: i16) {
        let mut databases = BTreeMap::new();
        for client in self.lock().values() {
            databases.extend(
                client
                    .resources()
                    .values()
                    .filter(|id| id.starts_with("jdbc:"))
                    .map(|id| (id.clone(), client.outbox.clone())),
            );
        }
        for (resource, outbox) in databases {
            // If the client's queue is full, the request is dropped. The next purge repeats it.
            let _ = outbox.try_send((Command::Purge { resource, days }, None));
        }
    }

    pub(crate) fn list(&self) -> Vec<api::SeataClient> {
        let describe = |client: &Arc<Client>| api::SeataClient {
            application: client.identity.application.clone(),
            address: client.address.to_string(),
            node: client.identity.node,
            role: client.role.to_owned(),
            version: client.version.clone(),
            group: client.group.clone(),
            resources: client.resources().keys().cloned().collect(),
        };
        self.lock().values().map(describe).collect()
    }
}
