//! A bank across PostgreSQL 15 and 18. Each transfer debits one and credits the other, and both keep a journal.

use atone_tests::form::Form;
use atone_tests::postgres::message::{self, Message};
use atone_tests::postgres::{PgFixture, Raw, sql};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Durability, Kind};
use atone_tests::{Failure, Result, wait};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio_postgres::Client;

/// The number of accounts per database, and their initial balance.
pub(crate) const ACCOUNTS: usize = 4;
const BALANCE: usize = 1000;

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

/// The proxy's ports for PostgreSQL 15 and 18.
pub(crate) type Ports = [u16; 2];

/// The servers, and the transfers attempted on them.
pub(crate) struct Bank {
    pub fixture: PgFixture,
    pub attempts: Vec<Attempt>,
}

impl Bank {
    pub(crate) async fn open() -> Result<Self> {
        let fixture = PgFixture::start_only(Kind::POSTGRES, Profile::Debug, Durability::Full)?;
        let bank = Self { fixture, attempts: Vec::new() };
        for kind in Kind::POSTGRES {
            let service = bank.service(kind).await?;
            service
                .batch_execute(&format!(
                    "CREATE SCHEMA bank AUTHORIZATION app; SET ROLE app; SET search_path = bank;
                     CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL);
                     INSERT INTO account SELECT g, {BALANCE} FROM generate_series(0, {ACCOUNTS} - 1) g;
                     CREATE TABLE journal (id bigserial PRIMARY KEY, xid text UNIQUE, note text)"
                ))
                .await?;
        }
        Ok(bank)
    }

    pub(crate) fn ports(&self) -> Ports {
        Kind::POSTGRES.map(|kind| self.fixture.proxy.port(kind))
    }

    async fn service(&self, kind: Kind) -> Result<Client> {
        sql::connect(self.fixture.database(kind).port(), SERVICE, None).await
    }

    /// Checks that the very next transfer commits.
    pub(crate) async fn check_recovered(&mut self, place: &str) {
        let form = next_form();
        let mut ledger = connect(self.ports()[0]).await.expect(place);
        let xid = ledger.one(&form.begin("transfer", LONG_TIMEOUT_MS)).await.expect(place);
        let reported = go_on(&mut ledger, self.ports(), form, &xid, 0, End::Commit).await.expect(place);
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
        for kind in Kind::POSTGRES {
            let client = self.service(kind).await.unwrap();
            wait::until(&format!("{place}: no undo row is left in {kind:?}"), async || {
                match sql::one(&client, "SELECT count(*) FROM atone.undo_log").await {
                    Ok(Some(count)) if count == "0" => Ok(()),
                    other => Err(format!("{other:?}")),
                }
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
        for kind in Kind::POSTGRES {
            let client = self.service(kind).await.unwrap();
            let sum = sql::one(&client, "SELECT sum(balance) FROM bank.account").await.unwrap().unwrap();
            total += sum.parse::<usize>().unwrap();
            let rows = client.query("SELECT xid FROM bank.journal", &[]).await.unwrap();
            journals.push(rows.iter().map(|row| row.get(0)).collect::<BTreeSet<String>>());
        }
        for attempt in &self.attempts {
            let committed = self.outcome(attempt).unwrap();
            let present = [journals[0].contains(&attempt.xid), journals[1].contains(&attempt.xid)];
            assert_eq!(
                present, [committed; 2],
                "{place}: {attempt:?} in 15, 18 differs from the coordinator's decision"
            );
            if let Some(reported) = &attempt.reported {
                let truth = if committed { "committed" } else { "rolled_back" };
                assert_eq!(reported, truth, "{place}: {attempt:?} differs from the reply to the client");
            }
        }
        assert_eq!(journals[0], journals[1], "{place}: both journals name the same transfers");
        assert_eq!(total, 2 * ACCOUNTS * BALANCE, "{place}: the money");
    }
}

fn next_form() -> Form {
    static TRANSFERS: AtomicU64 = AtomicU64::new(0);
    Form::nth(TRANSFERS.fetch_add(1, Relaxed))
}

/// One transfer by a client that stops at the first error. Returns `None` if it did not begin.
pub(crate) async fn transfer(ports: Ports, account: usize, end: End) -> Option<Attempt> {
    let form = next_form();
    let mut ledger = connect(ports[0]).await.ok()?;
    let xid = ledger.one(&form.begin("transfer", SHORT_TIMEOUT_MS)).await.ok()?;
    let reported = go_on(&mut ledger, ports, form, &xid, account, end).await.ok().flatten();
    let reported = reported.filter(|reported| reported == "committed" || reported == "rolled_back");
    Some(Attempt { xid, reported })
}

async fn connect(port: u16) -> Result<Raw> {
    Raw::connect(port, APP, SHOP, &[("options", "-c search_path=bank")]).await
}

/// Succeeds if the response has no error.
fn without_error(answer: Result<Vec<Message>>) -> Result<()> {
    let answer = answer?;
    match answer.iter().find(|message| message.kind == b'E') {
        Some(error) => Err(Failure::new(error.to_string())),
        None => Ok(()),
    }
}

async fn go_on(
    ledger: &mut Raw,
    ports: Ports,
    form: Form,
    xid: &str,
    account: usize,
    end: End,
) -> Result<Option<String>> {
    let mut archive = connect(ports[1]).await?;
    if form == Form::Binding {
        archive.one(&format!("SELECT atone_join('{xid}')")).await?;
    }
    for statement in [
        "BEGIN",
        &format!("UPDATE account SET balance = balance - 7 WHERE id = {account}"),
        &format!("INSERT INTO journal (xid, note) VALUES ('{xid}', 'out') RETURNING id"),
        "COMMIT",
    ] {
        without_error(ledger.query(&form.statement(statement, xid)).await)?;
    }
    // The other branch is one pipeline of prepared statements, which its Sync commits.
    let mut pipeline = Vec::new();
    for (text, parameters) in [
        ("INSERT INTO journal (xid, note) VALUES ($1, 'in')", vec![(0, Some(xid.as_bytes().to_vec()))]),
        (
            "UPDATE account SET balance = balance + $1 WHERE id = $2",
            vec![(0, Some(b"7".to_vec())), (0, Some(account.to_string().into_bytes()))],
        ),
    ] {
        pipeline.extend(message::parse("", &form.statement(text, xid), &[]));
        pipeline.extend(message::bind("", "", &parameters, &[]));
        pipeline.extend(message::execute("", 0));
    }
    pipeline.extend(message::message(b'S', b""));
    archive.send(&pipeline).await?;
    without_error(archive.until(b'Z').await)?;
    match end {
        End::Commit => ledger.one(&form.decide(true, xid)).await.map(Some),
        End::Rollback => archive.one(&form.decide(false, xid)).await.map(Some),
        End::Disconnect => Ok(None),
    }
}
