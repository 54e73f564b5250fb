//! The quick tier's sample of crashes: a tagged transfer from MariaDB to PostgreSQL is whole or absent after each.

use atone_tests::form::{Form, tagged};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];

/// Where a process aborts, whether the client then asks for a commit, and the outcome.
const CRASHES: [(&str, bool, &str); 5] = [
    ("proxy.after_register=abort@2", true, "rolled_back"),
    ("proxy.after_local_commit=abort@2", true, "rolled_back"),
    ("proxy.phase_two_before_commit=abort@1", false, "rolled_back"),
    ("tc.after_decide=abort@1", true, "committed"),
    ("tc.after_decide=abort@1", false, "rolled_back"),
];

async fn create_account(database: &Database) -> Session {
    let (kind, port) = (database.kind(), database.port());
    let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
    let mut admin = Session::open_as(SERVICE, kind, port, home).await.unwrap();
    admin.query(&format!("CREATE SCHEMA shop {owner}")).await.unwrap();
    let mut direct = Session::open(kind, port, "shop").await.unwrap();
    direct.query("CREATE TABLE account (id INT PRIMARY KEY, balance INT)").await.unwrap();
    direct.query("INSERT INTO account VALUES (1, 0)").await.unwrap();
    direct
}

/// Stops at the first error.
async fn transfer(mut sessions: [Session; 2], xid: String, commits: bool) -> Option<()> {
    for (session, amount) in sessions.iter_mut().zip([-1, 1]) {
        let update = format!("UPDATE account SET balance = balance + {amount} WHERE id = 1");
        session.query(&tagged(&update, &xid)).await.ok()?;
    }
    sessions[0].query(&Form::Tags.decide(commits, &xid)).await.ok().map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_is_whole_or_absent() {
    let databases = Database::each(KINDS, Database::lease).unwrap();
    let mut direct = [create_account(&databases[0]).await, create_account(&databases[1]).await];
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &databases.each_ref()).unwrap();
    let mut moved = 0;
    for (failpoint, commits, outcome) in CRASHES {
        let in_proxy = failpoint.starts_with("proxy");
        if in_proxy { proxy.restart_with(failpoint) } else { coordinator.restart_with(failpoint) }.unwrap();
        let open = async |kind| Session::open(kind, proxy.port(kind), "shop").await.unwrap();
        let mut sessions = [open(KINDS[0]).await, open(KINDS[1]).await];
        let begin = async || sessions[0].query(&Form::Tags.begin("transfer", 600_000)).await;
        let xid = wait::until("a transaction begins", begin).await.concat().concat();
        let client = tokio::spawn(transfer(sessions, xid.clone(), commits));
        if in_proxy { proxy.wait_for_end() } else { coordinator.wait_for_end() }.expect(failpoint);
        if in_proxy { proxy.restart_with("") } else { coordinator.restart_with("") }.unwrap();
        client.await.unwrap();

        // As the timeout would. A decision that was logged before the crash stands.
        let api = coordinator.api();
        wait::until(&format!("{failpoint}: {xid} is {outcome}"), async || {
            api.rollback(&xid).map_err(|error| error.to_string())?;
            let found = (api.status(&xid).unwrap(), api.locks("limit=10").unwrap().len());
            if found == (outcome.to_owned(), 0) { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        moved += i32::from(outcome == "committed");
        for (session, balance) in direct.iter_mut().zip([-moved, moved]) {
            let found = session.query("SELECT balance FROM account").await.unwrap();
            assert_eq!(found.concat(), [balance.to_string()], "{failpoint}");
        }
    }
}

/// A begin is answered before it is logged, so it is lost if the proxy and the coordinator both crash in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_whose_begin_was_lost_can_neither_write_nor_commit() {
    let databases = Database::each(KINDS, Database::lease).unwrap();
    let mut direct = [create_account(&databases[0]).await, create_account(&databases[1]).await];
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    coordinator.restart_with_hold_at("tc.before_log_write").unwrap();
    let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &databases.each_ref()).unwrap();
    let open = async |proxy: &Proxy, kind| Session::open(kind, proxy.port(kind), "shop").await.unwrap();
    let begin = Form::Tags.begin("transfer", 600_000);

    // Begin one transaction on each database while the log is held.
    let mut sessions = [open(&proxy, KINDS[0]).await, open(&proxy, KINDS[1]).await];
    wait::until("the proxy is connected", async || sessions[0].query(&begin).await).await;
    coordinator.hold();
    let mut xids = Vec::new();
    for session in &mut sessions {
        xids.push(session.query(&begin).await.unwrap().concat().concat());
    }
    proxy.kill9();
    coordinator.restart().unwrap();
    proxy.restart().unwrap();

    // The application goes on with its xid, as it would on another connection of its pool.
    for ((kind, xid), direct) in KINDS.into_iter().zip(&xids).zip(&mut direct) {
        let mut session = open(&proxy, kind).await;
        wait::until("the proxy is connected", async || session.query(&begin).await).await;
        assert_eq!(coordinator.api().transaction(xid).unwrap().0, 404, "{kind:?}");
        let update = tagged("UPDATE account SET balance = 7 WHERE id = 1", xid);
        for statement in [update, Form::Tags.decide(true, xid)] {
            let (code, message) = session.query(&statement).await.expect_err(&statement);
            assert_eq!(code, if kind.is_postgres() { "25006" } else { "1792" }, "{statement}: {message}");
        }
        assert_eq!(direct.query("SELECT balance FROM account").await.unwrap().concat(), ["0"], "{kind:?}");
    }
    assert!(coordinator.api().locks("limit=10").unwrap().is_empty());
}
