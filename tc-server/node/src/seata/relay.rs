//! Relays between the nodes: requests to the leader, and phase two to a node that has a client.
//!
//! Seata is another coordinator, whose client library can use Atone instead. An application with that library connects to any
//! node of the coordinator, but only the leader decides. So the node passes each request on to the leader. Phase two goes the
//! other way: the client itself commits or undoes a branch, so the leader must find a node to which a suitable client is
//! connected.
//!
//! In Seata's terms, the *transaction manager* is the part of a client that begins and ends global transactions. The *resource
//! manager* is the part that registers branches and runs their phase two.
//!
//! A branch has one of Seata's modes. An *AT* branch keeps undo records in its database, so any client of that database can
//! finish it. A *TCC* branch (try, confirm, cancel) or an *XA* branch is finished only by the application that registered it.

use super::clients::{Clients, Reach, TASK_TIMEOUT};
use crate::cluster::Cluster;
use crate::leader::{SeataCall, SeataOutcome, SeataTask};
use atone_protocol::dyn_future;
use atone_protocol::messages::Answer;
use atone_protocol::metrics::{Counter, Scrape, labels};
use atone_protocol::{Refusal, TxStatus, Xid};
use atone_tc_server_management::api;
use atone_tc_server_raft::{
    raft::{ClusterId, decode, encode},
    state::SeataMode,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a request is sent again. A resource manager gives up after 15 s.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The limit for all attempts. A transaction manager gives up after 30 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(28);
/// How long another node may take for a short request. Phase two gets `TASK_TIMEOUT` on top.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may lack a leader before it counts as unable to serve. An election takes less.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause between two rounds of `watch_table_writers`.
const WRITERS_INTERVAL: Duration = Duration::from_millis(500);
const DAY_MS: u64 = 86_400_000;
/// The time before the first purge of old undo records, and the days for which those are kept. Both are as in Seata's server.
const FIRST_PURGE: Duration = Duration::from_secs(180);
const KEEP_DAYS: u64 = 7;
/// The metric label of each counter in `Seata::requests`.
const OUTCOMES: [&str; 4] = ["ok", "lock_conflict", "refused", "unavailable"];

/// Why a request failed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CallError {
    /// The request was refused, for this reason.
    Refused(Box<Refusal>),
    /// No leader has answered, so the request's outcome is unknown.
    Unavailable(String),
}

/// The leader's answer, with the transaction's status if it has one.
pub(crate) type CallResult = Result<Option<TxStatus>, CallError>;

/// A request to another node. Encoded with postcard, so the order of the variants must not change.
#[derive(Serialize, Deserialize)]
enum Relayed {
    /// A client's request for the leader, with the client's tenant. A tenant is a group of clients that sees only its own
    /// transactions.
    Call(String, SeataCall),
    /// Runs phase two on one of the receiver's clients. The reply is `None` if it has no suitable client.
    Finish(SeataTask, Reach),
    /// Asks for the receiver's clients.
    List,
    /// Has the receiver's clients delete the undo records that are older than this many days.
    Purge(i16),
}

/// This node's part in serving Seata's clients. A node without a listener for those clients has it too, because it may lead.
pub struct Seata {
    cluster: Arc<Cluster>,
    /// The clients that are connected to this node.
    pub(super) clients: Clients,
    pub(super) refused_connections: Counter,
    requests: [Counter; OUTCOMES.len()],
}

impl Seata {
    /// A time for a new xid.
    pub(super) fn now(&self) -> u64 {
        self.cluster.time()
    }

    /// Creates this node's part, and registers it as the way in which the leader sends phase two to Seata's clients.
    pub fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        let seata = Arc::new(Self {
            cluster: Arc::clone(cluster),
            clients: Clients::default(),
            refused_connections: Counter::default(),
            requests: Default::default(),
        });
        let weak = Arc::downgrade(&seata);
        cluster.set_seata_transport(Box::new(move |task| {
            let seata = weak.upgrade();
            Box::pin(async move {
                match seata {
                    Some(seata) => seata.finish(task).await,
                    None => SeataOutcome::Retry("the coordinator is shutting down".to_owned()),
                }
            })
        }));
        seata
    }

    /// This node's id, once it is in a cluster.
    pub(super) fn node(&self) -> Option<u64> {
        self.cluster.identity().map(|me| me.node)
    }

    /// The ids and addresses of the other nodes.
    fn peers(&self) -> Vec<(u64, String)> {
        let members = self.cluster.node().into_iter().flat_map(|node| node.members());
        members
            .filter(|member| Some(member.node) != self.node())
            .map(|member| (member.node, member.address))
            .collect()
    }

    /// Sends a request to another node, and waits for its reply for at most `limit`.
    async fn ask<T: DeserializeOwned>(
        &self,
        (id, address): &(u64, String),
        request: Relayed,
        limit: Duration,
    ) -> Result<T, String> {
        let node = self.cluster.node().ok_or("this node is starting")?;
        let reply = node.ask_seata((*id, address), encode(&request), limit).await;
        decode(&reply.map_err(|error| format!("node {id}: {error}"))?).map_err(|error| error.to_string())
    }

    /// Answers another node.
    pub async fn answer_peer(&self, request: &[u8]) -> Result<Vec<u8>, String> {
        Ok(match decode(request).map_err(|error| error.to_string())? {
            Relayed::Call(tenant, call) => encode(&self.call_here(&tenant, call).await),
            Relayed::Finish(task, reach) => encode(&self.clients.finish(&task, reach).await),
            Relayed::List => encode(&self.clients.list()),
            Relayed::Purge(days) => {
                self.clients.purge(days);
                encode(&())
            }
        })
    }

    /// Sends a request to the leader, and again after an election.
    pub(super) async fn call(&self, tenant: &str, call: SeataCall) -> CallResult {
        let begun = Instant::now();
        let result = loop {
            match timeout_at(begun + CALL_TIMEOUT, Box::pin(self.call_once(tenant, call.clone()))).await {
                Ok(Err(CallError::Unavailable(_))) if begun.elapsed() < RETRY_FOR => sleep(RETRY_PAUSE).await,
                Ok(result) => break result,
                Err(_) => break Err(CallError::Unavailable("the leader did not answer".to_owned())),
            }
        };
        let [ok, conflict, refused, unavailable] = &self.requests;
        match &result {
            Ok(_) => ok.inc(),
            Err(CallError::Refused(refusal)) if matches!(**refusal, Refusal::Conflict { .. }) => {
                conflict.inc()
            }
            Err(CallError::Refused(_)) => refused.inc(),
            Err(CallError::Unavailable(_)) => unavailable.inc(),
        };
        result
    }

    /// Checks that a client's request would reach a leader that has a majority. Returns the id of this node's cluster.
    #[dyn_future]
    pub async fn check_leader(&self) -> Result<ClusterId, String> {
        let me = self.cluster.identity().ok_or("it belongs to no cluster yet")?;

        // Ask for the status of a random xid. The leader confirms its majority before it calls an xid unknown.
        let call = SeataCall::Status(Xid::new(self.now(), rand::random()));
        let answered = async {
            while let Err(CallError::Unavailable(_)) = Box::pin(self.call_once("", call.clone())).await {
                sleep(RETRY_PAUSE).await;
            }
            me.cluster
        };
        timeout(LEADER_TIMEOUT, answered).await.map_err(|_| "it reaches no leader with a majority".to_owned())
    }

    /// Sends a request to the node that is believed to lead. If no other node is, this node tries to answer.
    async fn call_once(&self, tenant: &str, call: SeataCall) -> CallResult {
        match self.cluster.node().and_then(|node| node.leader()).filter(|(id, _)| Some(*id) != self.node()) {
            Some(leader) => self
                .ask(&leader, Relayed::Call(tenant.to_owned(), call), CALL_TIMEOUT)
                .await
                .map_err(CallError::Unavailable)?,
            None => self.call_here(tenant, call).await,
        }
    }

    /// Answers a request on this node. It fails as unavailable unless this node leads, since `cluster.leader()` is `None` on any
    /// other.
    async fn call_here(&self, tenant: &str, call: SeataCall) -> CallResult {
        let no_leader = || CallError::Unavailable("the cluster has no leader; try again".to_owned());
        let leader = self.cluster.leader().ok_or_else(no_leader)?;
        let answer = tokio::select! {
            biased;
            answer = leader.answer_seata(tenant, call) => answer,
            () = leader.leadership_lost() => return Err(no_leader()),
        };
        match answer {
            Answer::Done | Answer::Registered(_) => Ok(None),
            Answer::Status(status, _) => Ok(Some(status)),
            Answer::Refused(refusal) => Err(CallError::Refused(Box::new(refusal))),
            Answer::Unavailable(why) => Err(CallError::Unavailable(why)),
            Answer::NotLeader(_) => Err(no_leader()),
            other => Err(CallError::Unavailable(format!("unexpected answer {other:?}"))),
        }
    }

    /// Attempts phase two on the client that is closest to the one that registered the branch.
    ///
    /// A `Reach` says which clients qualify. The search widens in steps: the same connection, the same application on the same
    /// host, the same application anywhere, and any client that serves the resource. Only an AT branch may go to another
    /// application. Each step tries this node's clients first, and then those of the other nodes.
    async fn finish(&self, task: SeataTask) -> SeataOutcome {
        let registrant = &task.branch.client;
        let mut unreachable = Vec::new();
        let any = (task.branch.mode == SeataMode::At).then_some(Reach::Any);
        for reach in [Reach::Connection, Reach::Host, Reach::Application].into_iter().chain(any) {
            if let Some(outcome) = self.clients.finish(&task, reach).await {
                return outcome;
            }
            for peer in self.peers() {
                // A node that has failed once is not awaited again. The original connection can only be on the node that accepted
                // it.
                let (node, _) = peer;
                if unreachable.contains(&node) || (reach == Reach::Connection && node != registrant.node) {
                    continue;
                }
                match self.ask(&peer, Relayed::Finish(task.clone(), reach), TASK_TIMEOUT + PEER_TIMEOUT).await
                {
                    Ok(Some(outcome)) => return outcome,
                    Ok(None) => {}
                    Err(_) => unreachable.push(node),
                }
            }
        }
        SeataOutcome::Retry(format!(
            "no connected Seata client serves {}; start {}",
            task.resource, registrant.application
        ))
    }

    /// Has clients delete old undo records once a day, while this node leads. Clients queue the deletion of undo records in
    /// memory, so a crash leaves some. The age limit grows with the oldest unfinished transaction, whose records must stay.
    #[dyn_future]
    pub async fn purge_daily(self: Arc<Self>) {
        sleep(FIRST_PURGE).await;
        loop {
            if let Some(leader) = self.cluster.leader() {
                let oldest = leader
                    .node()
                    .read(|state| state.active().chain(state.unfinished()).map(|(_, tx)| tx.begun_at).min());
                let age = oldest.map_or(0, |at| leader.now().saturating_sub(at));
                let days = i16::try_from(KEEP_DAYS + age / DAY_MS).unwrap_or(i16::MAX);
                self.clients.purge(days);
                join_all(
                    self.peers().iter().map(|peer| self.ask::<()>(peer, Relayed::Purge(days), PEER_TIMEOUT)),
                )
                .await;
            }
            sleep(Duration::from_millis(DAY_MS)).await;
        }
    }

    /// Helps the leader to find tables that are written both through a proxy and by Seata's client. Runs forever.
    ///
    /// When a proxy writes a table that a Seata client has written, the leader suspects two writers. That client's application
    /// may have moved behind the proxy since. So this task gives the leader the list of the clients that are still connected.
    #[dyn_future]
    pub async fn watch_table_writers(self: Arc<Self>) {
        loop {
            sleep(WRITERS_INTERVAL).await;
            if let Some(leader) = self.cluster.leader().filter(|leader| leader.suspects_two_writers()) {
                let asked_at = Instant::now();
                leader.resolve_suspected_writers(&self.list().await, asked_at);
            }
        }
    }

    /// The clients of all nodes.
    #[dyn_future]
    pub async fn list(&self) -> api::SeataClients {
        let mut clients = self.clients.list();
        let mut missing = Vec::new();
        for reply in
            join_all(self.peers().iter().map(|peer| self.ask(peer, Relayed::List, PEER_TIMEOUT))).await
        {
            match reply {
                Ok(mut more) => clients.append(&mut more),
                Err(why) => missing.push(why),
            }
        }
        clients.sort();
        api::SeataClients { clients, missing }
    }

    /// Adds this node's metrics to a scrape.
    pub fn collect(&self, scrape: &mut Scrape) {
        scrape.gauge(
            "atone_seata_connections",
            "Registered connections of Seata clients",
            self.clients.lock().len() as u64,
        );
        scrape.counter(
            "atone_seata_connections_refused_total",
            "Connections of Seata clients that were refused, or closed for a bad frame",
            self.refused_connections.get(),
        );
        scrape.counters(
            "atone_seata_requests_total",
            "Requests of Seata clients to the leader, by outcome",
            OUTCOMES
                .iter()
                .zip(&self.requests)
                .map(|(outcome, count)| (labels(&[("outcome", outcome)]), count.get())),
        );
    }
}
