//! Clients that transfer money between databases during faults, and record the outcomes that they see.
//!
//! Some transfers also have a TCC branch or a message. Between transfers, clients run sagas and publish messages in
//! local transactions.

use crate::cluster::{Cluster, KINDS, MODES, Ports};
use crate::ledger::{ACCOUNTS, SCHEMA};
use crate::service::{DECLINE, Service, TARGET};
use crate::stock;
use atone_tests::api::Api;
use atone_tests::form::Form;
use atone_tests::servers::Coordinator;
use atone_tests::session::{ServerError, Session};
use atone_tests::{Context, wait};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use serde_json::json;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const CLIENTS: u64 = 6;
/// The idle sessions in each pool.
const IDLE_SESSIONS: usize = 1;
/// The timeout of each global transaction.
const TIMEOUT_MS: u32 = 6_000;
/// A client that gets no reply for this long reconnects.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client waits for the reply to a saga.
const SAGA_WAIT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);

/// Errors that say the transaction was rolled back or does not exist.
const FINISHED: [&str; 2] = ["1792", "25006"];

/// The outcome that a client saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    Committed,
    RolledBack,
    Nothing,
}

/// What an attempt does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    /// A global transaction that moves money.
    Transfer {
        xa: bool,
        tcc: bool,
    },
    /// A local transaction with a ledger entry and a message.
    Post,
    Saga {
        steps: usize,
        declines: bool,
    },
}

/// A transaction that was begun.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    /// The xid of a transfer, or a name that the client chose.
    pub id: String,
    pub seen: Seen,
    pub work: Work,
    /// The key of its message, if it has one.
    pub message_key: Option<String>,
}

/// Whether the clients avoid waits that only a timeout ends. There are few accounts, so soon all clients wait behind one such wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conduct {
    /// Transfers write the databases in any order, and so can deadlock through prepared XA branches. A transfer that loses its
    /// connection keeps its locks.
    Careless,
    /// Transfers write the databases in one order, and roll back after a lost connection. A pause in the commits is then Atone's.
    Careful,
}

/// The idle sessions of one database, each with its proxy.
type Pool = VecDeque<(usize, Session)>;

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct Workload {
    ports: Ports,
    coordinators: Vec<Api>,
    service: Arc<Service>,
    pools: Arc<Mutex<[Pool; 3]>>,
    closed: Arc<AtomicBool>,
    commits: Arc<AtomicU64>,
    first_item: u64,
    conduct: Conduct,
    /// The time of the last commit, and the longest gap between commits.
    gap: Arc<Mutex<(Instant, Duration)>>,
}

impl Workload {
    fn open(cluster: &Cluster, conduct: Conduct) -> Self {
        let (ports, service) = (cluster.ports.clone(), cluster.service.clone());
        let coordinators = cluster.coordinators.iter().map(Coordinator::api).collect();
        let gap = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        Self {
            ports,
            coordinators,
            service,
            pools: Arc::default(),
            closed: Arc::default(),
            commits: Arc::default(),
            first_item: rand::random_range(0..stock::ITEMS),
            conduct,
            gap,
        }
    }

    fn close(&self) {
        self.closed.store(true, Relaxed);
    }

    /// The transfers that have committed.
    pub(crate) fn commits(&self) -> u64 {
        self.commits.load(Relaxed)
    }

    /// Waits for the next commit.
    pub(crate) async fn next_commit(&self) {
        let before = self.commits.load(Relaxed);
        let look = async || if self.commits.load(Relaxed) > before { Ok(()) } else { Err("none") };
        wait::until("something commits again", look).await;
    }

    /// The longest gap between commits since the last call.
    pub(crate) fn longest_gap(&self) -> Duration {
        std::mem::take(&mut self.gap.lock().unwrap().1)
    }

    fn committed(&self) {
        self.commits.fetch_add(1, Relaxed);
        let mut gap = self.gap.lock().unwrap();
        *gap = (Instant::now(), gap.1.max(gap.0.elapsed()));
    }

    /// Runs transactions until the workload stops.
    pub(crate) async fn work(self, seed: u64) -> Vec<Attempt> {
        let mut client = Client {
            workload: self,
            seed,
            random: StdRng::seed_from_u64(seed),
            proxies: [0; 3],
            sessions: [None, None, None],
        };
        let mut attempts = Vec::new();
        while !client.workload.closed.load(Relaxed) {
            let mut begun = None;
            let moved = tokio::time::timeout(TIMEOUT, client.attempt(&mut begun)).await;
            let seen = match moved {
                Ok(Ok(seen)) => seen,
                // Closing the sessions ends their open local transactions.
                Ok(Err(_)) | Err(_) => {
                    client.sessions = [None, None, None];
                    tokio::time::sleep(PAUSE).await;
                    Seen::Nothing
                }
            };
            // A new session may use the other proxy, and so another mode.
            if client.random.random_bool(0.05) {
                let side = client.any_side();
                client.sessions[side] = None;
            }
            let Some(attempt) = begun else { continue };
            if let (Seen::Committed, Work::Transfer { .. }) = (seen, attempt.work) {
                client.workload.committed();
            }
            if let (Seen::Nothing, Work::Transfer { .. }) = (seen, attempt.work)
                && client.workload.conduct == Conduct::Careful
            {
                client.request_rollback(attempt.id.clone()).await;
            }
            attempts.push(Attempt { seen, ..attempt });
        }
        attempts
    }
}

/// The running clients.
pub(crate) struct Clients {
    pub workload: Workload,
    working: Vec<JoinHandle<Vec<Attempt>>>,
}

impl Clients {
    /// Starts the clients.
    pub(crate) fn enter(cluster: &Cluster, random: &mut StdRng, conduct: Conduct) -> Self {
        let workload = Workload::open(cluster, conduct);
        let working = (0..CLIENTS).map(|_| tokio::spawn(workload.clone().work(random.random()))).collect();
        Self { workload, working }
    }

    /// Stops the clients and returns their attempts.
    pub(crate) async fn leave(self) -> atone_tests::Result<Vec<Attempt>> {
        self.workload.close();
        let mut attempts = Vec::new();
        for client in self.working {
            attempts.extend(client.await.or_fail("a client")?);
        }
        *self.workload.pools.lock().unwrap() = Default::default();
        Ok(attempts)
    }
}

struct Client {
    workload: Workload,
    seed: u64,
    random: StdRng,
    /// The proxy of each session.
    proxies: [usize; 3],
    /// By database.
    sessions: [Option<Session>; 3],
}

impl Client {
    async fn session(&mut self, side: usize) -> Result<&mut Session, ServerError> {
        if self.sessions[side].is_none() {
            let proxy = self.random.random_range(0..self.workload.ports.len());
            self.proxies[side] = proxy;
            let port = self.workload.ports[proxy][side];
            let session = Session::open_like_driver(KINDS[side], port, SCHEMA).await;
            self.sessions[side] = Some(session.map_err(|error| (String::new(), error.to_string()))?);
        }
        Ok(self.sessions[side].as_mut().expect("it was just opened"))
    }

    /// Returns the session to the pool, and takes the one that has been idle longest.
    fn exchange(&mut self, side: usize) {
        let idle = &mut self.workload.pools.lock().unwrap()[side];
        idle.extend(self.sessions[side].take().map(|session| (self.proxies[side], session)));
        if idle.len() > IDLE_SESSIONS
            && let Some((proxy, session)) = idle.pop_front()
        {
            (self.proxies[side], self.sessions[side]) = (proxy, Some(session));
        }
    }

    async fn query(&mut self, side: usize, sql: &str) -> Result<String, ServerError> {
        let rows = self.session(side).await?.query(sql).await?;
        Ok(rows.into_iter().flatten().next().unwrap_or_default())
    }

    /// Runs one transaction. `begun` is set before anything can take effect.
    async fn attempt(&mut self, begun: &mut Option<Attempt>) -> Result<Seen, ServerError> {
        if self.random.random_bool(0.15) {
            self.saga(begun).await
        } else if self.random.random_bool(0.15) {
            self.post(begun).await
        } else {
            self.transfer(begun).await
        }
    }

    /// Has the leader roll a transfer back, unless it has committed. If there is no leader, the timeout does the same.
    async fn request_rollback(&mut self, xid: String) {
        let nodes = self.workload.coordinators.clone();
        // A follower only redirects the request.
        tokio::task::spawn_blocking(move || nodes.iter().any(|node| node.rollback(&xid).is_ok()))
            .await
            .unwrap();
    }

    fn any_side(&mut self) -> usize {
        self.random.random_range(0..KINDS.len())
    }

    fn new_name(&mut self) -> String {
        format!("{:032x}", self.random.random::<u128>())
    }

    /// This client's key in a database's outbox.
    fn message_key(&self, side: usize) -> String {
        format!("{}-{side}", self.seed)
    }

    fn publish(&mut self, side: usize, id: &str) -> String {
        format!("SELECT atone_publish('{TARGET}', '{}', '{} {id}')", self.message_key(side), self.any_side())
    }

    async fn post(&mut self, begun: &mut Option<Attempt>) -> Result<Seen, ServerError> {
        let (id, side) = (self.new_name(), self.any_side());
        let message_key = Some(self.message_key(side));
        *begun = Some(Attempt { id: id.clone(), seen: Seen::Nothing, work: Work::Post, message_key });
        let (end, seen) = match self.random.random_bool(0.85) {
            true => ("COMMIT", Seen::Committed),
            false => ("ROLLBACK", Seen::RolledBack),
        };
        for statement in
            ["BEGIN", &format!("INSERT INTO ledger VALUES ('{id}', 1)"), &self.publish(side, &id), end]
        {
            self.query(side, statement).await?;
        }
        Ok(seen)
    }

    /// Posts a saga to any coordinator, and again with the same id while its outcome is unknown.
    async fn saga(&mut self, begun: &mut Option<Attempt>) -> Result<Seen, ServerError> {
        let (id, count) = (self.new_name(), self.random.random_range(2..=3));
        let declined = self.random.random_bool(0.3).then(|| self.random.random_range(1..=count));
        let work = Work::Saga { steps: count, declines: declined.is_some() };
        *begun = Some(Attempt { id: id.clone(), seen: Seen::Nothing, work, message_key: None });
        let step = |step| {
            let action = if declined == Some(step) { DECLINE } else { "action" };
            let payload = format!("{} {id} {step}", self.any_side());
            json!({ "target": TARGET, "action": action, "compensate": "compensate", "payload": payload })
        };
        let steps: Vec<_> = (1..=count).map(step).collect();
        let request = json!({ "id": id, "steps": steps, "timeout_ms": TIMEOUT_MS, "wait": true });
        for _ in 0..3 {
            let node = self.random.random_range(0..self.workload.coordinators.len());
            let api = self.workload.coordinators[node].clone().with_timeout(SAGA_WAIT);
            let request = request.clone();
            let answer = tokio::task::spawn_blocking(move || api.post("/v1/sagas", &request)).await.unwrap();
            match answer.as_ref().ok().and_then(|(_, page)| page["status"].as_str()) {
                Some("committed") => return Ok(Seen::Committed),
                Some("rolled_back" | "rolling_back") => return Ok(Seen::RolledBack),
                Some(_) | None => tokio::time::sleep(PAUSE).await,
            }
        }
        Ok(Seen::Nothing)
    }

    /// Registers a TCC branch. Returns its token and payload.
    async fn register_tcc(
        &mut self,
        side: usize,
        form: Form,
        xid: &str,
    ) -> Result<(String, String), ServerError> {
        let payload = format!("{} {xid}", self.any_side());
        let register = format!("SELECT atone_tcc('{TARGET}', 'confirm', 'cancel', '{payload}')");
        Ok((self.query(side, &form.statement(&register, xid)).await?, payload))
    }

    /// Returns whether the try has run.
    async fn call_try(&self, (token, payload): (String, String)) -> bool {
        self.workload.service.run(&token, "try", &payload).await == Ok(true)
    }

    /// Moves money between two or three databases.
    async fn transfer(&mut self, begun: &mut Option<Attempt>) -> Result<Seen, ServerError> {
        let mut sides = vec![0, 1, 2];
        sides.shuffle(&mut self.random);
        sides.truncate(self.random.random_range(2..=3));
        if self.workload.conduct == Conduct::Careful {
            sides.sort_unstable();
        }
        let form = Form::nth(self.random.random());
        let xid = self.query(sides[0], &form.begin("chaos", TIMEOUT_MS)).await?;
        for side in &sides {
            if form == Form::Tags {
                self.exchange(*side);
                self.session(*side).await?;
            } else if *side != sides[0] {
                self.query(*side, &format!("SELECT atone_join('{xid}')")).await?;
            }
        }
        let xa = sides.iter().any(|side| MODES[self.proxies[*side]][*side] == "xa");
        let (tcc, publisher) =
            (self.random.random_bool(0.3), self.random.random_bool(0.3).then_some(sides[0]));
        let (work, message_key) = (Work::Transfer { xa, tcc }, publisher.map(|side| self.message_key(side)));
        *begun = Some(Attempt { id: xid.clone(), seen: Seen::Nothing, work, message_key });
        let amount = self.random.random_range(1..50);
        let mut untried = if tcc { Some(self.register_tcc(sides[0], form, &xid).await?) } else { None };
        // Some tries come only after the rollback.
        let mut fine = match untried.take_if(|_| self.random.random_bool(0.9)) {
            Some(branch) => self.call_try(branch).await,
            None => !tcc,
        };
        for (n, side) in sides.iter().enumerate() {
            let share = if n == 0 { -amount * (sides.len() as i64 - 1) } else { amount };
            fine = fine
                && self.run_branch(*side, form, &xid, share, sides.len(), publisher == Some(*side)).await?;
        }
        let commits = fine && self.random.random_bool(0.85);
        if form == Form::Tags {
            sides.iter().for_each(|side| self.exchange(*side));
        }
        let last = sides[self.random.random_range(0..sides.len())];
        let seen = match self.query(last, &form.decide(commits, &xid)).await.as_deref() {
            Ok("committed") => Seen::Committed,
            Ok("rolled_back" | "rolling_back") => Seen::RolledBack,
            Err((code, _)) if FINISHED.contains(&code.as_str()) => Seen::RolledBack,
            Ok(_) | Err(_) => Seen::Nothing,
        };
        if let Some(branch) = untried {
            self.call_try(branch).await;
        }
        if form == Form::Binding {
            for side in sides {
                self.query(side, "SELECT atone_leave()").await?;
            }
        }
        Ok(seen)
    }

    /// One branch: updates the account and adds a ledger entry. Returns false if it was refused and must be rolled
    /// back.
    async fn run_branch(
        &mut self,
        side: usize,
        form: Form,
        xid: &str,
        share: i64,
        sides: usize,
        publishes: bool,
    ) -> Result<bool, ServerError> {
        let id = self.random.random_range(0..ACCOUNTS);
        let mut statements = vec![
            "BEGIN".to_owned(),
            format!("UPDATE account SET balance = balance + {share} WHERE id = {id}"),
            format!("INSERT INTO ledger VALUES ('{xid}', {sides})"),
        ];
        statements.extend(publishes.then(|| self.publish(side, xid)));
        let item = (self.workload.first_item + self.workload.commits.load(Relaxed) / stock::COMMITS_PER_ITEM)
            % stock::ITEMS;
        let branch = async {
            for statement in statements {
                self.query(side, &form.statement(&statement, xid)).await?;
            }
            if self.random.random_bool(0.3) {
                stock::buy(self.session(side).await?, KINDS[side], item, xid).await?;
            }
            self.query(side, &form.statement("COMMIT", xid)).await
        };
        match branch.await {
            Ok(_) => Ok(true),
            // The connection is lost, or the outcome is unknown.
            Err((code, message)) if code.is_empty() => Err((code, message)),
            Err(_) => self.query(side, "ROLLBACK").await.map(|_| false),
        }
    }
}
