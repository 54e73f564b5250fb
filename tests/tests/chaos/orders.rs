//! The healthy traffic: timed orders on a proxy that never falls sick.
//!
//! An order adds 1 to the same row in each database. Each client has its own rows, so an order never has a reason to wait for a
//! sick member. The sick proxy serves such orders too, and reads, but those are not timed.

use crate::cluster::{Cluster, HEALTHY_PROXY, KINDS, SICK_PROXY};
use crate::ledger::{self, SCHEMA};
use crate::report::{Rule, Violation};
use atone_tests::form::{Form, tagged};
use atone_tests::session::Session;
use atone_tests::{Context, Failure, Result, wait};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, timeout};

/// The proxy of each client.
const CLIENTS: [usize; 3] = [HEALTHY_PROXY, HEALTHY_PROXY, SICK_PROXY];
const ROWS_PER_CLIENT: usize = 500;
/// The row of `product` that the sick proxy reads. No order writes it.
const READ_ROW: usize = CLIENTS.len() * ROWS_PER_CLIENT;
/// The last row of `product`, which is left to the killed application.
pub(crate) const SPARE_ROW: usize = READ_ROW + 1;
/// The time between a client's requests. At full load, the healthy clients would gain the CPU time that a stalled one leaves.
const PACE: Duration = Duration::from_millis(200);
/// One order in this many is rolled back.
const ROLLBACK_EVERY: usize = 4;
const TIMEOUT_MS: u32 = 6_000;
/// A client that gets no reply for this long reconnects.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) enum Outcome {
    Committed,
    RolledBack,
    Failed(String),
}

/// One order on the healthy proxy.
pub(crate) struct Order {
    pub begun: Instant,
    pub latency: Duration,
    pub outcome: Outcome,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    /// The commits on the healthy proxy.
    commits: AtomicU64,
    timed: Mutex<Vec<Order>>,
}

/// The running clients.
pub(crate) struct Orders {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl Orders {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let shared = Arc::new(Shared::default());
        let client = |proxy: usize| Client {
            shared: Arc::clone(&shared),
            ports: cluster.ports[proxy],
            sessions: Vec::new(),
        };
        let mut clients = vec![tokio::spawn(client(SICK_PROXY).keep_reading())];
        for (number, proxy) in CLIENTS.into_iter().enumerate() {
            clients.push(tokio::spawn(client(proxy).keep_ordering(number)));
        }
        Self { shared, clients }
    }

    pub(crate) fn commits(&self) -> u64 {
        self.shared.commits.load(Relaxed)
    }

    pub(crate) async fn next_commit(&self) {
        let before = self.commits();
        wait::until("an order commits", async || {
            if self.commits() > before {
                return Ok(());
            }
            match self.shared.timed.lock().unwrap().last() {
                Some(Order { outcome: Outcome::Failed(why), .. }) => Err(why.clone()),
                Some(_) | None => Err("no reply".to_owned()),
            }
        })
        .await;
    }

    /// Lets the running orders end, and returns all of the healthy proxy.
    pub(crate) async fn stop(self) -> Result<Vec<Order>> {
        self.shared.is_stopped.store(true, Relaxed);
        for client in self.clients {
            client.await.or_fail("a client")?;
        }
        Ok(std::mem::take(&mut *self.shared.timed.lock().unwrap()))
    }
}

struct Client {
    shared: Arc<Shared>,
    ports: [u16; 3],
    /// By database. They are closed after an error.
    sessions: Vec<Session>,
}

impl Client {
    async fn connect(&mut self) -> Result<()> {
        for (kind, port) in KINDS.into_iter().zip(self.ports).skip(self.sessions.len()) {
            self.sessions.push(Session::open_like_driver(kind, port, SCHEMA).await?);
        }
        Ok(())
    }

    async fn keep_ordering(mut self, number: usize) {
        // The clients take turns.
        tokio::time::sleep(PACE * number as u32 / CLIENTS.len() as u32).await;
        let mut ticks = tokio::time::interval(PACE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        for row in (number * ROWS_PER_CLIENT..(number + 1) * ROWS_PER_CLIENT).cycle() {
            ticks.tick().await;
            if self.shared.is_stopped.load(Relaxed) {
                return;
            }
            let begun = Instant::now();
            let result = timeout(REPLY_TIMEOUT, self.order(row)).await;
            let outcome = match result.unwrap_or_else(|_| Err(Failure::new("no reply"))) {
                Ok(outcome) => outcome,
                Err(error) => {
                    self.sessions.clear();
                    Outcome::Failed(error.to_string())
                }
            };
            if CLIENTS[number] == HEALTHY_PROXY {
                self.shared.commits.fetch_add(u64::from(matches!(outcome, Outcome::Committed)), Relaxed);
                self.shared.timed.lock().unwrap().push(Order { begun, latency: begun.elapsed(), outcome });
            }
        }
    }

    async fn order(&mut self, row: usize) -> Result<Outcome> {
        self.connect().await?;
        let xid = value(&mut self.sessions[0], &Form::Tags.begin("order", TIMEOUT_MS)).await?;
        for session in &mut self.sessions {
            value(session, &sell(row, &xid)).await?;
        }
        let commits = row % ROLLBACK_EVERY != 1;
        match value(&mut self.sessions[0], &Form::Tags.decide(commits, &xid)).await?.as_str() {
            "committed" if commits => Ok(Outcome::Committed),
            "rolled_back" if !commits => Ok(Outcome::RolledBack),
            status => Err(Failure::new(format!("{xid} is {status} after its decision"))),
        }
    }

    /// Reads make a proxy ask for leases, and writers on other proxies wait for the holders of those.
    async fn keep_reading(mut self) {
        while !self.shared.is_stopped.load(Relaxed) {
            // The sick proxy may fail its own clients.
            if !matches!(timeout(REPLY_TIMEOUT, self.read()).await, Ok(Ok(()))) {
                self.sessions.clear();
            }
            tokio::time::sleep(PACE).await;
        }
    }

    async fn read(&mut self) -> Result<()> {
        self.connect().await?;
        for session in &mut self.sessions {
            value(session, &format!("SELECT n FROM product WHERE id = {READ_ROW}")).await?;
        }
        Ok(())
    }
}

pub(crate) fn sell(row: usize, xid: &str) -> String {
    tagged(&format!("UPDATE product SET n = n + 1 WHERE id = {row}"), xid)
}

/// Runs a statement, and returns its first value or an empty text.
pub(crate) async fn value(session: &mut Session, sql: &str) -> Result<String> {
    let rows = session.query(sql).await.map_err(|(_, message)| message).or_fail(sql)?;
    Ok(rows.into_iter().flatten().next().unwrap_or_default())
}

/// Checks that each order is in all databases or in none.
pub(crate) async fn check(cluster: &Cluster) -> Result<Vec<Violation>> {
    const PRODUCTS: &str = "SELECT id, n FROM product ORDER BY id";
    let first = ledger::query(&cluster.databases[0], PRODUCTS).await?;
    let mut violations = Vec::new();
    for database in &cluster.databases[1..] {
        let rows = ledger::query(database, PRODUCTS).await?;
        for (expected, row) in first.iter().zip(&rows).filter(|(expected, row)| expected != row) {
            let how = format!("product {expected:?} of {:?} is {row:?} in {:?}", KINDS[0], database.kind());
            violations.push(Violation(Rule::Ledger, how));
        }
    }
    Ok(violations)
}
