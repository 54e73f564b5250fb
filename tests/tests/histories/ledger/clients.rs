//! The three kinds of client. Each goes on after any error, on a new connection.

use atone_tests::form::tagged;
use atone_tests::servers::Kind;
use atone_tests::session::{Rows, ServerError, Session};
use atone_tests::wait::{Deadline, POLL_INTERVAL};
use rand::prelude::*;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const ACCOUNTS: i64 = 8;
pub(super) const BALANCE: i64 = 1000;
/// The errors for a transaction that is over, or whose begin a crash has lost.
const NOT_ACTIVE: [&str; 2] = ["1792", "25006"];
/// Lock errors, the errors of an outage, and a broken connection. No other error may occur.
const EXPECTED: [&str; 10] =
    ["1205", "1213", "55P03", "40P01", "40001", "1105", "08006", "08007", "57P01", ""];

#[derive(Default)]
pub(super) struct Findings {
    pub wrong: Vec<String>,
    /// The entries of the list whose transactions have committed.
    pub entries: BTreeSet<String>,
    pub audits: usize,
    pub commits: usize,
    pub rollbacks: usize,
}

impl Findings {
    /// Whether the run has completed an audit, an edit, a commit and a rollback.
    pub(super) fn has_each_outcome(&self) -> bool {
        [self.audits, self.entries.len(), self.commits, self.rollbacks].iter().all(|count| *count > 0)
    }
}

#[derive(Default)]
pub(super) struct Shared {
    pub is_over: AtomicBool,
    findings: Mutex<Findings>,
    /// The editors' lock outside the database.
    editing: tokio::sync::Mutex<()>,
}

impl Shared {
    pub(super) fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().expect("no client panics")
    }
}

pub(super) struct Client {
    kind: Kind,
    port: u16,
    session: Option<Session>,
    random: StdRng,
    shared: Arc<Shared>,
}

impl Client {
    pub(super) fn new(kind: Kind, port: u16, seed: u64, shared: Arc<Shared>) -> Self {
        Self { kind, port, session: None, random: StdRng::seed_from_u64(seed), shared }
    }

    fn goes_on(&self) -> bool {
        !self.shared.is_over.load(Ordering::Relaxed)
    }

    /// After an error, the connection is closed, which rolls its local transaction back.
    async fn query(&mut self, sql: &str) -> Result<Rows, ServerError> {
        let session = match self.session.take() {
            Some(session) => Ok(session),
            None => connect(self.kind, self.port).await,
        };
        let error = match session {
            Ok(mut session) => match session.query(sql).await {
                Ok(rows) => {
                    self.session = Some(session);
                    return Ok(rows);
                }
                Err(error) => error,
            },
            Err(error) => (String::new(), error.to_string()),
        };
        assert!(
            EXPECTED.contains(&error.0.as_str()) || NOT_ACTIVE.contains(&error.0.as_str()),
            "{sql}: {error:?}"
        );
        sleep(POLL_INTERVAL).await;
        Err(error)
    }

    async fn pause(&mut self) {
        sleep(Duration::from_millis(self.random.random_range(0..60))).await;
    }

    async fn begin(&mut self) -> Option<String> {
        Some(self.query("SELECT atone_create('ledger', 30000)").await.ok()?.concat().concat())
    }

    /// Commits most transactions that are complete, and rolls the others back. Returns whether this one has committed.
    async fn decide(&mut self, xid: &str, is_complete: bool) -> bool {
        self.pause().await;
        let mut call = if is_complete && self.random.random_bool(0.7) { "commit" } else { "rollback" };
        let deadline = Deadline::new();
        loop {
            let answer = self.query(&format!("SELECT atone_{call}('{xid}')")).await;
            match answer.as_ref().map(|rows| rows[0][0].as_str()).map_err(|(code, _)| code.as_str()) {
                Ok("committed") => {
                    self.shared.findings().commits += 1;
                    return true;
                }
                Ok("rolled_back") => break,
                Err(code) if NOT_ACTIVE.contains(&code) && call == "rollback" => break,
                Err("1213" | "40001" | "1792" | "25006") => call = "rollback",
                Ok(_) | Err(_) => {}
            }
            assert!(!deadline.is_over(), "{xid} does not end: {answer:?}");
        }
        self.shared.findings().rollbacks += 1;
        false
    }

    /// Moves money between the two halves of the accounts, with one branch for each.
    pub(super) async fn transfer(mut self) {
        while self.goes_on() {
            let Some(xid) = self.begin().await else { continue };
            let amount = self.random.random_range(1..100);
            let mut is_complete = true;
            for (first_id, change) in [(0, -amount), (ACCOUNTS / 2, amount)] {
                let id = first_id + self.random.random_range(0..ACCOUNTS / 2);
                let update = format!("UPDATE account SET balance = balance + {change} WHERE id = {id}");
                is_complete = is_complete && self.query(&tagged(&update, &xid)).await.is_ok();
                self.pause().await;
            }
            self.decide(&xid, is_complete).await;
        }
    }

    pub(super) async fn audit(mut self) {
        let sleeps = if self.kind.is_postgres() { "pg_sleep(0.005) IS NOT NULL" } else { "SLEEP(0.005) = 0" };
        let sum = |condition: &str| format!("SELECT SUM(balance) FROM account WHERE {condition}");
        let begin = |level: &str| match self.kind.is_postgres() {
            true => vec![format!("BEGIN ISOLATION LEVEL {level}")],
            false => vec![format!("SET TRANSACTION ISOLATION LEVEL {level}"), "BEGIN".to_owned()],
        };
        let halves = [sum(&format!("id < {}", ACCOUNTS / 2)), sum(&format!("id >= {}", ACCOUNTS / 2))];
        let commit = vec!["COMMIT".to_owned()];
        let audits = [
            vec![sum("id >= 0")],
            vec![sum(sleeps)],
            [begin("READ COMMITTED"), vec![sum("id >= 0")], commit.clone()].concat(),
            [begin("REPEATABLE READ"), halves.to_vec(), commit].concat(),
        ];
        while self.goes_on() {
            let script = audits.choose(&mut self.random).expect("there are audits");
            let Ok(total) = self.total_of(script).await else { continue };
            let mut findings = self.shared.findings();
            findings.audits += 1;
            if total != ACCOUNTS * BALANCE {
                findings.wrong.push(format!("{script:?} has counted {total}"));
            }
        }
    }

    /// The sum of all numbers that a script returns.
    async fn total_of(&mut self, script: &[String]) -> Result<i64, ServerError> {
        let mut total = 0;
        for sql in script {
            for value in self.query(sql).await?.concat() {
                total += value.parse::<i64>().expect("a number");
                self.pause().await;
            }
        }
        Ok(total)
    }

    pub(super) async fn edit(mut self) {
        while self.goes_on() {
            let Some(xid) = self.begin().await else { continue };
            let is_complete = self.append(&xid).await.is_ok();
            if self.decide(&xid, is_complete).await {
                self.shared.findings().entries.insert(xid);
            }
            self.pause().await;
        }
    }

    /// Adds its xid to the list, as an ORM would.
    async fn append(&mut self, xid: &str) -> Result<(), ServerError> {
        let shared = self.shared.clone();
        let _lock = shared.editing.lock().await;
        let entries =
            self.query(&tagged("SELECT entries FROM list WHERE id = 1", xid)).await?.concat().concat();
        self.query(&tagged(&format!("UPDATE list SET entries = '{entries}{xid},' WHERE id = 1"), xid))
            .await
            .map(drop)
    }
}

/// A session with a short lock wait, so that no client sits out a whole round of faults.
async fn connect(kind: Kind, port: u16) -> atone_tests::Result<Session> {
    let mut session = Session::open_like_driver(kind, port, "shop").await?;
    let setting = if kind.is_postgres() { "atone.lock_wait" } else { "@atone_lock_wait_ms" };
    // If the connection has broken, the next statement reports that.
    let _ = session.query(&format!("SET {setting} = 2000")).await;
    Ok(session)
}
