//! Clients that move money between databases, whatever happens, and remember what they heard.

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
/// After this a transaction that nobody ends is rolled back.
const TIMEOUT_MS: u32 = 6_000;
/// A client that is answered nothing goes elsewhere.
const TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(50);

/// Errors by which the end of a transaction is told: it was rolled back, or never was.
const OVER: [&str; 2] = ["1792", "25006"];

/// What a client heard in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    Committed,
    RolledBack,
    Nothing,
}

/// A transaction that was begun.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub xid: String,
    pub heard: Heard,
}

/// What all clients share.
#[derive(Clone)]
pub struct Till {
    /// By proxy, then by database.
    ports: Arc<Vec<[u16; 3]>>,
    closed: Arc<AtomicBool>,
    commits: Arc<AtomicU64>,
    /// The last commit, and the longest time without one.
    silence: Arc<Mutex<(Instant, Duration)>>,
}

impl Till {
    pub fn open(cluster: &Cluster) -> Self {
        let ports = cluster.proxies.iter().map(|proxy| KINDS.map(|kind| proxy.port(kind))).collect();
        let silence = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        Self { ports: Arc::new(ports), closed: Arc::default(), commits: Arc::default(), silence }
    }

    fn close(&self) {
        self.closed.store(true, Relaxed);
    }

    /// Waits until a transaction has committed from now on.
    pub async fn next_commit(&self) {
        let before = self.commits.load(Relaxed);
        let look = async || if self.commits.load(Relaxed) > before { Ok(()) } else { Err("none") };
        wait::until("something commits again", look).await;
    }

    /// The longest time without a commit since this was last asked.
    pub fn longest_silence(&self) -> Duration {
        std::mem::take(&mut self.silence.lock().unwrap().1)
    }

    fn committed(&self) {
        self.commits.fetch_add(1, Relaxed);
        let mut silence = self.silence.lock().unwrap();
        *silence = (Instant::now(), silence.1.max(silence.0.elapsed()));
    }

    /// Works until the till is closed.
    pub async fn work(self, seed: u64) -> Vec<Attempt> {
        let mut client =
            Client { till: self, random: StdRng::seed_from_u64(seed), sessions: [None, None, None] };
        let mut attempts = Vec::new();
        while !client.till.closed.load(Relaxed) {
            let mut begun = None;
            let moved = tokio::time::timeout(TIMEOUT, client.transfer(&mut begun)).await;
            let heard = match moved {
                Ok(Ok(heard)) => heard,
                // What was under way in these sessions ends with them.
                Ok(Err(_)) | Err(_) => {
                    client.sessions = [None, None, None];
                    tokio::time::sleep(PAUSE).await;
                    Heard::Nothing
                }
            };
            if heard == Heard::Committed {
                client.till.committed();
            }
            attempts.extend(begun.map(|xid| Attempt { xid, heard }));
        }
        attempts
    }
}

/// All clients at work.
pub struct Crowd {
    pub till: Till,
    working: Vec<JoinHandle<Vec<Attempt>>>,
}

impl Crowd {
    /// They begin.
    pub fn enter(cluster: &Cluster, random: &mut StdRng) -> Self {
        let till = Till::open(cluster);
        let working = (0..CLIENTS).map(|_| tokio::spawn(till.clone().work(random.random()))).collect();
        Self { till, working }
    }

    /// They end, and say what they have heard.
    pub async fn leave(self) -> atone_tests::Result<Vec<Attempt>> {
        self.till.close();
        let mut attempts = Vec::new();
        for client in self.working {
            attempts.extend(client.await.or_fail("a client")?);
        }
        Ok(attempts)
    }
}

struct Client {
    till: Till,
    random: StdRng,
    /// By database.
    sessions: [Option<Session>; 3],
}

impl Client {
    async fn query(&mut self, side: usize, sql: &str) -> Result<String, ServerError> {
        if self.sessions[side].is_none() {
            let proxy = self.random.random_range(0..self.till.ports.len());
            let port = self.till.ports[proxy][side];
            let session = Session::open(KINDS[side], port, SCHEMA).await;
            self.sessions[side] = Some(session.map_err(|error| (String::new(), error.to_string()))?);
        }
        let session = self.sessions[side].as_mut().expect("it was just opened");
        let rows = session.query(sql).await?;
        Ok(rows.into_iter().flatten().next().unwrap_or_default())
    }

    /// Moves money between two or three databases.
    async fn transfer(&mut self, begun: &mut Option<String>) -> Result<Heard, ServerError> {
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
            fine = fine && self.book(*side, &xid, share, sides.len()).await?;
        }
        let commits = fine && self.random.random_bool(0.85);
        let end = if commits { "SELECT atone_commit()" } else { "SELECT atone_rollback()" };
        let last = sides[self.random.random_range(0..sides.len())];
        let heard = match self.query(last, end).await.as_deref() {
            Ok("committed") => Heard::Committed,
            Ok("rolled_back" | "rolling_back") => Heard::RolledBack,
            Err((code, _)) if OVER.contains(&code.as_str()) => Heard::RolledBack,
            Ok(_) | Err(_) => Heard::Nothing,
        };
        for side in sides {
            self.query(side, "SELECT atone_leave()").await?;
        }
        Ok(heard)
    }

    /// One local transaction: the account, and a line in the ledger. False: refused, and to be rolled back.
    async fn book(&mut self, side: usize, xid: &str, share: i64, sides: usize) -> Result<bool, ServerError> {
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
                // The connection has gone, or nobody knows.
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
