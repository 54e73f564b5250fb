//! A database goes back in time, and an operator follows the procedure of `docs/recovery.md`.

use atone_tests::api::atone;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{sql, wait};
use serde_json::{Value, json};

/// A database behind an address that can move, with the rows 1 to 4 in `shop.t`.
pub(crate) struct Stack {
    pub address: Forwarder,
    pub database: Database,
    pub proxy: Proxy,
    pub coordinator: Coordinator,
}

pub(crate) async fn run(session: &mut Session, statement: &str) -> String {
    session.query(statement).await.unwrap_or_else(|error| panic!("{statement}: {error:?}")).concat().join(" ")
}

pub(crate) async fn direct(database: &Database) -> Session {
    match database.kind().is_postgres() {
        true => Session::open_as(SERVICE, database.kind(), database.port(), "public").await.unwrap(),
        false => Session::MySql(Box::new(sql::connect(database.port(), SERVICE, None).await.unwrap())),
    }
}

impl Stack {
    pub(crate) async fn start(database: Database, keys: &str) -> Self {
        let (kind, mut admin) = (database.kind(), direct(&database).await);
        run(
            &mut admin,
            if kind.is_postgres() { "CREATE SCHEMA shop AUTHORIZATION app" } else { "CREATE DATABASE shop" },
        )
        .await;
        run(&mut admin, "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)").await;
        run(&mut admin, "INSERT INTO shop.t VALUES (1, 0), (2, 0), (3, 0), (4, 0)").await;
        if kind.is_postgres() {
            run(&mut admin, "ALTER TABLE shop.t OWNER TO app").await;
        }
        let (address, coordinator) =
            (Forwarder::to(database.port()).unwrap(), Coordinator::start(Profile::Debug).unwrap());
        let section = Section::new(kind.resource(), &Database::url_at(kind, address.port()), keys);
        Self {
            proxy: Proxy::serving(Some(&coordinator), &[section]).unwrap(),
            address,
            database,
            coordinator,
        }
    }

    pub(crate) async fn session(&self) -> Session {
        let kind = self.database.kind();
        wait::until("the database is back", async || Session::open(kind, self.proxy.port(kind), "shop").await)
            .await
    }

    /// Adds 1 to a row in a new transaction, or returns the error's message.
    async fn try_write(&self, row: u32) -> Result<String, String> {
        let (api, mut session) = (self.coordinator.api(), self.session().await);
        let xid = api.begin(&format!("row {row}"), 600_000).unwrap();
        match session.execute(&format!("UPDATE t SET v = v + 1 WHERE id = {row} /*atone_xid='{xid}'*/")).await
        {
            Ok(()) => Ok(xid),
            Err((_, message)) => Err(api.rollback(&xid).map(|_| message).unwrap()),
        }
    }

    pub(crate) async fn write(&self, row: u32) -> String {
        wait::until("a write succeeds", async || self.try_write(row).await).await
    }

    /// Decides a transaction, and waits for its phase two.
    async fn finish(&self, xid: &str, commits: bool) {
        let api = self.coordinator.api();
        assert_eq!(if commits { api.commit(xid) } else { api.rollback(xid) }.unwrap().0, 200);
        wait::until("phase two is over", async || {
            let page = api.transaction(xid).unwrap().1;
            if page["branches"][0]["status"] == "done" { Ok(()) } else { Err(page) }
        })
        .await;
    }

    pub(crate) fn cli(&self, arguments: &[&str]) -> String {
        let (code, text, error) = atone(&self.coordinator.url(), arguments).unwrap();
        assert_eq!(code, 0, "{arguments:?}: {error}");
        text
    }

    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.cli(&[arguments, &["--json"]].concat())).unwrap()
    }
}

async fn the_lost_transactions_are_named(kind: Kind) {
    let mut stack = Stack::start(Database::lease(kind).unwrap(), "after_lost_commits = \"refuse\"").await;
    let kept = stack.write(1).await;
    stack.finish(&kept, true).await;
    let (decided_later, undone) = (stack.write(2).await, stack.write(3).await);
    let mut standby = stack.database.fork().unwrap();
    let lost = stack.write(4).await;
    for (xid, commits) in [(&decided_later, true), (&undone, false), (&lost, true)] {
        stack.finish(xid, commits).await;
    }
    assert_eq!(stack.json(&["lost", "list"])["losses"], json!([]), "the copy's restart lost nothing");

    stack.database.kill9();
    stack.address.fail_over(standby.port());
    wait::until("the change that came back is undone again", async || {
        let rows = run(&mut direct(&standby).await, "SELECT v FROM shop.t ORDER BY id").await;
        let records = run(&mut direct(&standby).await, "SELECT count(*) FROM atone.undo_log").await;
        if (&*rows, &*records) == ("1 1 0 0", "0") { Ok(()) } else { Err((rows, records)) }
    })
    .await;
    // It outlasts the coordinator.
    stack.coordinator.kill9();
    stack.coordinator.restart().unwrap();
    wait::until("global transactions are refused", async || {
        match stack.coordinator.api().get("/v1/losses") {
            Ok((200, _)) => {
                stack.try_write(1).await.err().filter(|why| why.contains("atone lost ack")).ok_or("not yet")
            }
            _ => Err("no leader"),
        }
    })
    .await;
    for view in [stack.cli(&["health"]), stack.cli(&["top", "--once"]), stack.coordinator.log()] {
        assert!(view.contains("went back in time: 1 committed"), "{view}");
    }
    assert!(
        stack.coordinator.api().get_text("/metrics").unwrap().1.contains("atone_losses_unacknowledged 1")
    );
    let loss = stack.json(&["lost", "show", "1"]);
    let [named] = &loss["lost"].as_array().unwrap()[..] else { panic!("{loss}") };
    assert_eq!(
        json!([named["xid"], named["name"], named["branches"][0]["lost"]]),
        json!([lost, "row 4", true])
    );
    assert_eq!(
        json!([loss["returned"], loss["incomplete"]]),
        json!([[{ "xid": undone, "status": "rolled_back" }], false])
    );
    assert!(stack.cli(&["lost", "show", "1"]).contains(&lost) && stack.coordinator.log().contains(&lost));

    stack.cli(&["lost", "ack", "1", "--reason", "reconciled"]);
    assert!(stack.cli(&["audit"]).contains("acknowledge loss 1") && !stack.cli(&["health"]).contains("LOST"));
    standby.kill9();
    standby.restart().unwrap();
    let later = stack.write(1).await;
    stack.finish(&later, true).await;
    assert_eq!(stack.json(&["lost", "list"])["losses"].as_array().unwrap().len(), 1, "a restart is no loss");

    if !kind.is_postgres() {
        stack.database.restart().unwrap();
        stack.address.fail_over(stack.database.port());
        wait::until("the former primary is refused", async || {
            let health = stack.cli(&["health"]);
            if health.contains("is a copy or replica") { Ok(()) } else { Err(health) }
        })
        .await;
        assert!(stack.try_write(1).await.is_err());
        stack.cli(&["primary", "set", kind.resource(), &format!("127.0.0.1:{}", stack.address.port())]);
        assert_eq!(stack.json(&["lost", "show", "2"])["lost"][0]["xid"], later);
    }
}

#[tokio::test]
async fn on_mariadb() {
    the_lost_transactions_are_named(Kind::Maria).await;
}

#[tokio::test]
async fn on_postgres() {
    the_lost_transactions_are_named(Kind::Pg15).await;
}

/// The deletion of an undo record is the first to reach the new primary.
#[tokio::test]
async fn phase_two_does_not_cover_up_a_loss() {
    let mut stack = Stack::start(Database::lease(Kind::Pg15).unwrap(), "").await;
    stack.proxy.restart_with_hold_at("proxy.before_progress").unwrap();
    stack.finish(&stack.write(1).await, true).await;
    let standby = stack.database.fork().unwrap();
    let lost = stack.write(2).await;
    stack.proxy.hold();
    assert_eq!(stack.coordinator.api().commit(&lost).unwrap().0, 200);
    stack.proxy.await_held(1).await;
    stack.address.fail_over(standby.port());
    stack.proxy.release();
    stack.finish(&stack.write(3).await, true).await;
    assert_eq!(stack.json(&["lost", "show", "1"])["lost"][0]["xid"], lost);
}
