//! Clients that transfer money between databases during faults, and record the outcomes that they see.

use crate::cluster::{Cluster, KINDS};
use crate::ledger::{ACCOUNTS, SCHEMA};
use atone_tests::session::{ServerError, Session};
use atone_tests::{Context, wait};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const CLIENTS: u64 = 6;
/// The timeout of each global transaction.
const TIMEOUT_MS: u32 = 6_000;
/// A client that gets no reply for this long reconnects.
const TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(50);

/// Errors that say the transaction was rolled back or does not exist.
const FINISHED: [&str; 2] = ["1792", "25006"];

/// The outcome that a client saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    Committed,
    RolledBack,
    Nothing,
}

/// A transaction that was begun.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub xid: String,
    pub seen: Seen,
}

/// State shared by all clients.
#[derive(Clone)]
pub struct Workload {
    /// By proxy, then by database.
    ports: Arc<Vec<[u16; 3]>>,
    closed: Arc<AtomicBool>,
    commits: Arc<AtomicU64>,
    /// The time of the last commit, and the longest gap between commits.
    gap: Arc<Mutex<(Instant, Duration)>>,
}

impl Workload {
    pub fn open(cluster: &Cluster) -> Self {
        let ports = cluster.proxies.iter().map(|proxy| KINDS.map(|kind| proxy.port(kind))).collect();
        let gap = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        Self { ports: Arc::new(ports), closed: Arc::default(), commits: Arc::default(), gap }
    }

    fn close(&self) {
        self.closed.store(true, Relaxed);
    }

    /// Waits for the next commit.
    pub async fn next_commit(&self) {
        let before = self.commits.load(Relaxed);
        let look = async || if self.commits.load(Relaxed) > before { Ok(()) } else { Err("none") };
        wait::until("something commits again", look).await;
    }

    /// The longest gap between commits since the last call.
    pub fn longest_gap(&self) -> Duration {
        std::mem::take(&mut self.gap.lock().unwrap().1)
    }

    fn committed(&self) {
        self.commits.fetch_add(1, Relaxed);
        let mut gap = self.gap.lock().unwrap();
        *gap = (Instant::now(), gap.1.max(gap.0.elapsed()));
    }

    /// Runs transfers until the workload stops.
    pub async fn work(self, seed: u64) -> Vec<Attempt> {
        let mut client =
            Client { workload: self, random: StdRng::seed_from_u64(seed), sessions: [None, None, None] };
        let mut attempts = Vec::new();
        while !client.workload.closed.load(Relaxed) {
            let mut begun = None;
            let moved = tokio::time::timeout(TIMEOUT, client.transfer(&mut begun)).await;
            let seen = match moved {
                Ok(Ok(seen)) => seen,
                // Closing the sessions ends their open local transactions.
                Ok(Err(_)) | Err(_) => {
                    client.sessions = [None, None, None];
                    tokio::time::sleep(PAUSE).await;
                    Seen::Nothing
                }
            };
            if seen == Seen::Committed {
                client.workload.committed();
            }
            attempts.extend(begun.map(|xid| Attempt { xid, seen }));
        }
        attempts
    }
}

/// The running clients.
pub struct Clients {
    pub workload: Workload,
    working: Vec<JoinHandle<Vec<Attempt>>>,
}

impl Clients {
    /// Starts the clients.
    pub fn enter(cluster: &Cluster, random: &mut StdRng) -> Self {
        let workload = Workload::open(cluster);
        let working = (0..CLIENTS).map(|_| tokio::spawn(workload.clone().work(random.random()))).collect();
        Self { workload, working }
    }

    /// Stops the clients and returns their attempts.
    pub async fn leave(self) -> atone_tests::Result<Vec<Attempt>> {
        self.workload.close();
        let mut attempts = Vec::new();
        for client in self.working {
            attempts.extend(client.await.or_fail("a client")?);
        }
        Ok(attempts)
    }
}

struct Client {
    workload: Workload,
    random: StdRng,
    /// By database.
    sessions: [Option<Session>; 3],
}

impl Client {
    async fn query(&mut self, side: usize, sql: &str) -> Result<String, ServerError> {
        if self.sessions[side].is_none() {
            let proxy = self.random.random_range(0..self.workload.ports.len());
            let port = self.workload.ports[proxy][side];
            let session = Session::open(KINDS[side], port, SCHEMA).await;
            self.sessions[side] = Some(session.map_err(|error| (String::new(), error.to_string()))?);
        }
        let session = self.sessions[side].as_mut().expect("it was just opened");
        let rows = session.query(sql).await?;
        Ok(rows.into_iter().flatten().next().unwrap_or_default())
    }

    /// Moves money between two or three databases.
    async fn transfer(&mut self, begun: &mut Option<String>) -> Result<Seen, ServerError> {
        let mut sides = vec![0, 1, 2];
        sides.shuffle(&mut self.random);
        sides.truncate(self.random.random_range(2..=3));
        let xid = self.query(sides[0], &format!("SELECT atone_begin('chaos', {TIMEOUT_MS})")).await?;
        *begun = Some(xid.clone());
        for side in &sides[1..] {
            self.query(*side, &format!("SELECT atone_join('{xid}')")).await?;
        }
        let amount = self.random.random_range(1..50);
        let mut fine = true;
        for (n, side) in sides.iter().enumerate() {
            let share = if n == 0 { -amount * (sides.len() as i64 - 1) } else { amount };
            fine = fine && self.run_branch(*side, &xid, share, sides.len()).await?;
        }
        let commits = fine && self.random.random_bool(0.85);
        let end = if commits { "SELECT atone_commit()" } else { "SELECT atone_rollback()" };
        let last = sides[self.random.random_range(0..sides.len())];
        let seen = match self.query(last, end).await.as_deref() {
            Ok("committed") => Seen::Committed,
            Ok("rolled_back" | "rolling_back") => Seen::RolledBack,
            Err((code, _)) if FINISHED.contains(&code.as_str()) => Seen::RolledBack,
            Ok(_) | Err(_) => Seen::Nothing,
        };
        for side in sides {
            self.query(side, "SELECT atone_leave()").await?;
        }
        Ok(seen)
    }

    /// One branch: updates the account and adds a ledger entry. Returns false if it was refused and must be rolled
    /// back.
    async fn run_branch(
        &mut self,
        side: usize,
        xid: &str,
        share: i64,
        sides: usize,
    ) -> Result<bool, ServerError> {
        let id = self.random.random_range(0..ACCOUNTS);
        let statements = [
            "BEGIN".to_owned(),
            format!("UPDATE account SET balance = balance + {share} WHERE id = {id}"),
            format!("INSERT INTO ledger VALUES ('{xid}', {sides})"),
            "COMMIT".to_owned(),
        ];
        for statement in statements {
            match self.query(side, &statement).await {
                Ok(_) => {}
                // The connection is lost, or the outcome is unknown.
                Err((code, message)) if code.is_empty() => return Err((code, message)),
                Err(_) => {
                    self.query(side, "ROLLBACK").await?;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
