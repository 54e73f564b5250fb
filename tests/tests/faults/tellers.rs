//! Tellers who move money from a healthy database to one behind an address that can move. A fifth is rolled back.

use crate::lost_commits::run;
use atone_tests::api::atone;
use atone_tests::form::tagged;
use atone_tests::servers::atone::{Section, doctor};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::session::{ServerError, Session};
use atone_tests::{sql, wait};
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use tokio::task::JoinSet;

const ACCOUNTS: usize = 20;

#[derive(Default)]
struct Progress {
    begun: AtomicUsize,
    committed: AtomicUsize,
    stops: AtomicBool,
}

/// A server's kind, and a port that leads to it.
type Side = (Kind, u16);

pub(crate) struct Bank {
    tellers: JoinSet<()>,
    progress: Arc<Progress>,
    /// The database that is debited and the one that is credited, without the proxy.
    sides: [Side; 2],
    proxy: Proxy,
    coordinator: Coordinator,
    pub address: Forwarder,
    _healthy: Database,
}

async fn admin((kind, port): Side) -> Session {
    match kind.is_postgres() {
        true => Session::open_as(SERVICE, kind, port, "public").await.unwrap(),
        false => Session::MySql(Box::new(sql::connect(port, SERVICE, None).await.unwrap())),
    }
}

/// One side of the transfer of this number, which is also its name.
fn booking(number: usize, amount: i32) -> [String; 2] {
    let account = number % ACCOUNTS;
    [
        format!("UPDATE account SET balance = balance + {amount} WHERE id = {account}"),
        format!("INSERT INTO entry VALUES ({number}, {account}, {amount})"),
    ]
}

/// Returns whether the transfer was committed.
async fn transfer(sessions: &mut [Session; 2], number: usize) -> Result<bool, ServerError> {
    let xid = sessions[0].query(&format!("SELECT atone_create('{number}', 10000)")).await?.concat().concat();
    let written = async {
        for (session, amount) in sessions.iter_mut().zip([-1, 1]) {
            session.query("BEGIN").await?;
            for statement in booking(number, amount) {
                session.query(&tagged(&statement, &xid)).await?;
            }
            session.query("COMMIT").await?;
        }
        Ok(())
    }
    .await;
    let commits = written.is_ok() && !number.is_multiple_of(5);
    let decision = if commits { "commit" } else { "rollback" };
    sessions[0].query("ROLLBACK").await?;
    sessions[0].query(&format!("SELECT atone_{decision}('{xid}')")).await?;
    written.map(|()| commits)
}

/// Transfers until it is told to stop. After an error it reconnects, as a pool would.
async fn teller(sides: [Side; 2], progress: Arc<Progress>) {
    while !progress.stops.load(Relaxed) {
        let [debited, credited] = sides.map(|(kind, port)| Session::open(kind, port, "shop"));
        if let (Some(debited), Some(credited)) = (debited.await.ok(), credited.await.ok()) {
            let mut sessions = [debited, credited];
            while !progress.stops.load(Relaxed)
                && let Ok(committed) = transfer(&mut sessions, progress.begun.fetch_add(1, Relaxed)).await
            {
                progress.committed.fetch_add(committed.into(), Relaxed);
            }
        }
        tokio::time::sleep(wait::POLL_INTERVAL).await;
    }
}

impl Bank {
    /// Creates the tables, on the server at this port too, and starts three tellers.
    pub(crate) async fn open(kind: Kind, port: u16) -> Self {
        let (healthy, address) = (Database::lease(Kind::Maria).unwrap(), Forwarder::to(port).unwrap());
        let sides = [(Kind::Maria, healthy.port()), (kind, address.port())];
        for side in sides {
            let mut admin = admin(side).await;
            let schema = match side.0.is_postgres() {
                true => "CREATE SCHEMA shop AUTHORIZATION app; SET ROLE app",
                false => "CREATE DATABASE shop",
            };
            let accounts = Vec::from_iter((0..ACCOUNTS).map(|id| format!("({id}, 0)"))).join(", ");
            let tables = "CREATE TABLE shop.account (id INT PRIMARY KEY, balance INT); \
                          CREATE TABLE shop.entry (id INT PRIMARY KEY, account INT, amount INT)";
            run(&mut admin, &format!("{schema}; {tables}; INSERT INTO shop.account VALUES {accounts}")).await;
        }
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxy = Proxy::serving(Some(&coordinator), &sides.map(section)).unwrap();
        let (progress, proxied) =
            (Arc::<Progress>::default(), sides.map(|(kind, _)| (kind, proxy.port(kind))));
        let tellers = (0..3).map(|_| teller(proxied, progress.clone())).collect();
        Self { tellers, progress, sides, proxy, coordinator, address, _healthy: healthy }
    }

    pub(crate) async fn await_commits(&self, count: usize) {
        let goal = self.progress.committed.load(Relaxed) + count;
        wait::until("transfers commit", async || {
            if self.progress.committed.load(Relaxed) >= goal { Ok(()) } else { Err(self.cli(&["health"])) }
        })
        .await;
    }

    /// Waits until transfers commit again, stops the tellers, and waits for phase two.
    pub(crate) async fn close(&mut self) {
        self.await_commits(50).await;
        self.progress.stops.store(true, Relaxed);
        std::mem::take(&mut self.tellers).join_all().await;
        for side in self.sides {
            wait::until("no undo record is left", async || {
                let left =
                    run(&mut admin(side).await, "SELECT xid FROM atone.undo_log WHERE status = 'NORMAL'")
                        .await;
                if left.is_empty() { Ok(()) } else { Err(left) }
            })
            .await;
        }
    }

    /// The names of the transfers that only one database has.
    pub(crate) async fn half_done(&self) -> BTreeSet<String> {
        let mut entries = Vec::new();
        for side in self.sides {
            let rows = admin(side).await.query("SELECT id FROM shop.entry").await.unwrap();
            entries.push(BTreeSet::from_iter(rows.concat()));
        }
        &entries[0] ^ &entries[1]
    }

    pub(crate) async fn repeat_credit(&self, name: &str) {
        let kind = self.sides[1].0;
        let mut session = Session::open(kind, self.proxy.port(kind), "shop").await.unwrap();
        run(&mut session, &format!("BEGIN; {}; COMMIT", booking(name.parse().unwrap(), 1).join("; "))).await;
    }

    /// Each balance is the sum of its entries, and no transfer that was rolled back has an entry.
    pub(crate) async fn check_books(&self) {
        let wrong = "SELECT id FROM shop.account a \
                     WHERE balance <> (SELECT COALESCE(SUM(amount), 0) FROM shop.entry WHERE account = a.id) \
                     UNION SELECT id FROM shop.entry WHERE id % 5 = 0";
        for side in self.sides {
            assert_eq!(run(&mut admin(side).await, wrong).await, "", "{side:?}");
        }
    }

    pub(crate) fn cli(&self, arguments: &[&str]) -> String {
        let (_, text, error) = atone(&self.coordinator.url(), arguments).unwrap();
        text + &error
    }

    pub(crate) fn losses(&self) -> Vec<Value> {
        let list: Value = serde_json::from_str(&self.cli(&["lost", "list", "--json"])).unwrap();
        list["losses"].as_array().unwrap().clone()
    }

    /// What `doctor` says of the database that is credited.
    pub(crate) fn doctor(&self) -> String {
        doctor(&[section(self.sides[1])]).unwrap_or_else(|report| report)
    }
}

fn section((kind, port): Side) -> Section {
    Section::new(kind.resource(), &Database::url_at(kind, port), "")
}
