//! A bank across both databases. Each transfer debits one and credits the other, and both keep a journal.

use atone_tests::fixture::Fixture;
use atone_tests::form::Form;
use atone_tests::mysql::driver_flags;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Durability, Kind};
use atone_tests::{Result, sql, wait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const SCHEMA: &str = "shop_bank";

/// The number of accounts per database, and their initial balance.
pub(crate) const ACCOUNTS: u64 = 4;
const BALANCE: i64 = 1000;

/// The coordinator rolls back a transfer whose client has crashed or left after this time.
const SHORT_TIMEOUT_MS: u32 = 3_000;
/// A transfer that must commit must not race with its timeout. With cold caches on a busy machine, one takes several seconds.
const LONG_TIMEOUT_MS: u32 = 600_000;

/// How the client intends to end a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Commit,
    Rollback,
    /// The client disconnects without a decision.
    Disconnect,
}

/// The outcome of a transfer as its client saw it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Attempt {
    pub xid: String,
    /// `committed`, `rolled_back`, or unknown.
    pub reported: Option<String>,
}

/// The proxy's ports.
#[derive(Clone, Copy)]
pub(crate) struct Ports {
    orders: u16,
    accounts: u16,
}

/// The servers, and the transfers attempted on them.
pub(crate) struct Bank {
    pub fixture: Fixture,
    pub attempts: Vec<Attempt>,
}

impl Bank {
    pub(crate) async fn open(durability: Durability) -> Result<Self> {
        let fixture = Fixture::start(Profile::Debug, durability)?;
        let bank = Self { fixture, attempts: Vec::new() };
        for kind in Kind::MYSQL_FAMILY {
            let mut conn = bank.service(kind).await?;
            for statement in [
                format!("CREATE DATABASE {SCHEMA}"),
                format!("CREATE TABLE {SCHEMA}.account (id INT PRIMARY KEY, balance BIGINT NOT NULL)"),
                format!("CREATE TABLE {SCHEMA}.journal (xid CHAR(26) PRIMARY KEY, note VARCHAR(50))"),
            ] {
                conn.query_drop(statement).await?;
            }
            for id in 0..ACCOUNTS {
                conn.query_drop(format!("INSERT INTO {SCHEMA}.account VALUES ({id}, {BALANCE})")).await?;
            }
        }
        Ok(bank)
    }

    pub(crate) fn ports(&self) -> Ports {
        Ports { orders: self.fixture.proxy.port(Kind::MySql), accounts: self.fixture.proxy.port(Kind::Maria) }
    }

    async fn service(&self, kind: Kind) -> Result<Conn> {
        sql::connect(self.fixture.database(kind).port(), SERVICE, None).await
    }

    /// Checks that the very next transfer commits.
    pub(crate) async fn check_recovered(&mut self, place: &str) {
        let form = next_form();
        let mut orders = connect(self.ports().orders).await.expect(place);
        let xid = sql::one(&mut orders, &form.begin("transfer", LONG_TIMEOUT_MS))
            .await
            .expect(place)
            .expect("an xid");
        let reported = go_on(&mut orders, self.ports(), form, &xid, 0, End::Commit).await.expect(place);
        assert_eq!(reported.as_deref(), Some("committed"), "{place}: {xid}");
        self.attempts.push(Attempt { xid, reported });
        self.check_invariants(place).await;
    }

    /// Waits until no work is pending, checks the invariants, and clears the attempts.
    pub(crate) async fn check_invariants(&mut self, place: &str) {
        let api = self.fixture.api();
        wait::until(&format!("{place}: no lock is left"), async || {
            let locks = api.locks("limit=1000").map_err(|error| error.to_string())?;
            if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
        })
        .await;
        for attempt in &self.attempts {
            wait::until(&format!("{place}: {attempt:?} is finished"), async || self.outcome(attempt)).await;
        }
        for kind in Kind::MYSQL_FAMILY {
            let mut conn = self.service(kind).await.unwrap();
            wait::until(&format!("{place}: no undo row is left in {kind:?}"), async || {
                let rows: Vec<mysql_async::Row> = conn
                    .query("SELECT xid, branch_id, status FROM atone.undo_log")
                    .await
                    .map_err(|e| e.to_string())?;
                if rows.is_empty() { Ok(()) } else { Err(format!("{rows:?}")) }
            })
            .await;
        }
        self.check(place).await;
        self.attempts.clear();
    }

    /// Whether the coordinator committed a transfer, or an error while it is undecided. A transaction that never
    /// registered a branch may be unknown.
    fn outcome(&self, attempt: &Attempt) -> std::result::Result<bool, String> {
        let (code, body) = self.fixture.api().transaction(&attempt.xid).map_err(|error| error.to_string())?;
        match (code, body["status"].as_str()) {
            (404, _) | (200, Some("rolled_back")) => Ok(false),
            (200, Some("committed")) => Ok(true),
            _ => Err(format!("{code} {body}")),
        }
    }

    async fn check(&self, place: &str) {
        let mut total = 0;
        let mut journals = Vec::new();
        for kind in Kind::MYSQL_FAMILY {
            let mut conn = self.service(kind).await.unwrap();
            let sum: Option<i64> =
                conn.query_first(format!("SELECT SUM(balance) FROM {SCHEMA}.account")).await.unwrap();
            total += sum.unwrap();
            let xids: Vec<String> = conn.query(format!("SELECT xid FROM {SCHEMA}.journal")).await.unwrap();
            journals.push(xids.into_iter().collect::<BTreeSet<_>>());
        }
        for attempt in &self.attempts {
            let committed = self.outcome(attempt).unwrap();
            let present = [journals[0].contains(&attempt.xid), journals[1].contains(&attempt.xid)];
            assert_eq!(
                present, [committed; 2],
                "{place}: {attempt:?} in MySQL, MariaDB differs from the coordinator's decision"
            );
            if let Some(reported) = &attempt.reported {
                let truth = if committed { "committed" } else { "rolled_back" };
                assert_eq!(reported, truth, "{place}: {attempt:?} differs from the reply to the client");
            }
        }
        assert_eq!(journals[0], journals[1], "{place}: both journals name the same transfers");
        assert_eq!(total, 2 * i64::try_from(ACCOUNTS).unwrap() * BALANCE, "{place}: the money");
    }
}

fn next_form() -> Form {
    static TRANSFERS: AtomicU64 = AtomicU64::new(0);
    Form::nth(TRANSFERS.fetch_add(1, Relaxed))
}

/// One transfer by a client that stops at the first error. Returns `None` if it did not begin.
pub(crate) async fn transfer(ports: Ports, account: u64, end: End) -> Option<Attempt> {
    let form = next_form();
    let mut orders = connect(ports.orders).await.ok()?;
    let xid = sql::one(&mut orders, &form.begin("transfer", SHORT_TIMEOUT_MS)).await.ok()??;
    let reported = go_on(&mut orders, ports, form, &xid, account, end).await.ok().flatten();
    let reported = reported.filter(|reported| reported == "committed" || reported == "rolled_back");
    Some(Attempt { xid, reported })
}

async fn connect(port: u16) -> Result<Conn> {
    let attempt = driver_flags::connect(port, APP, SCHEMA);
    match tokio::time::timeout(wait::TIMEOUT, attempt).await {
        Ok(result) => result,
        Err(_) => panic!("a connection to port {port} neither opens nor fails"),
    }
}

async fn go_on(
    orders: &mut Conn,
    ports: Ports,
    form: Form,
    xid: &str,
    account: u64,
    end: End,
) -> Result<Option<String>> {
    let steps = async {
        let mut accounts = connect(ports.accounts).await?;
        if form == Form::Binding {
            sql::join(&mut accounts, xid).await?;
        }
        let joined = |sql: &str| form.statement(sql, xid);
        orders.query_drop("BEGIN").await?;
        orders
            .query_drop(joined(&format!("UPDATE account SET balance = balance - 7 WHERE id = {account}")))
            .await?;
        orders.query_drop(joined(&format!("INSERT INTO journal VALUES ('{xid}', 'out')"))).await?;
        orders.query_drop("COMMIT").await?;
        accounts.exec_drop("START TRANSACTION", ()).await?;
        accounts.exec_drop(joined("INSERT INTO journal VALUES (?, 'in')"), (xid,)).await?;
        accounts
            .exec_drop(joined("UPDATE account SET balance = balance + ? WHERE id = ?"), (7, account))
            .await?;
        accounts.exec_drop("COMMIT", ()).await?;
        match end {
            End::Commit => sql::one(orders, &form.decide(true, xid)).await,
            End::Rollback => sql::roll_back_xid(&mut accounts, xid).await.map(Some),
            End::Disconnect => Ok(None),
        }
    };
    match tokio::time::timeout(wait::TIMEOUT, steps).await {
        Ok(reported) => reported,
        Err(_) => panic!("{xid}: a step neither works nor fails"),
    }
}
