//! A global commit waits for the local transactions that have written under its xid.

use crate::deployment::{app, create_shop, port, run, section};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::target::Target;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::{Rows, ServerError, Session};
use atone_tests::wait;
use tokio::task::JoinHandle;

const SELL: &str = "UPDATE t SET v = v + 1 WHERE id = 2";
const PUBLISH: &str = "SELECT atone_publish('events', 'k', 'sold')";

/// Row 1 of `shop.t` is the stock, and row 2 counts the sales.
struct Shop {
    direct: Session,
    /// Serves the open branches.
    writer: Proxy,
    /// Serves everything else.
    other: Proxy,
    target: Target,
    coordinator: Coordinator,
    database: Database,
}

type Commit = JoinHandle<Result<Rows, ServerError>>;

impl Shop {
    async fn open(database: Database, mode: &str) -> Self {
        let (target, mut direct) = (Target::start().unwrap(), create_shop(&database).await);
        run(&mut direct, "INSERT INTO shop.t VALUES (2, 0)").await;
        if database.kind().is_postgres() {
            run(
                &mut direct,
                &format!(
                    "CREATE FUNCTION shop.sell() RETURNS void LANGUAGE sql SET search_path = shop AS '{SELL}'"
                ),
            )
            .await;
        }
        let coordinator = Coordinator::start_with(Profile::Debug, &target.section("events", "")).unwrap();
        let [writer, other] = [mode, mode].map(|mode| {
            let section = format!("{}mode = \"{mode}\"\noutbox = true\n", section(&database.url()));
            Proxy::start_at(Profile::Debug, Some(&coordinator.grpc()), &[], &section).unwrap()
        });
        Self { direct, writer, other, target, coordinator, database }
    }

    /// Runs `statement` in a local transaction that stays open, and takes stock in another branch.
    async fn order(&mut self, statement: &str) -> (String, Session) {
        self.order_begun_by("SELECT atone_create()", statement).await
    }

    async fn order_begun_by(&mut self, create: &str, statement: &str) -> (String, Session) {
        run(&mut self.direct, "UPDATE shop.t SET v = 0").await;
        let kind = self.database.kind();
        let (mut stock, mut sale) = (app(kind, port(&self.other)).await, app(kind, port(&self.writer)).await);
        let xid = run(&mut stock, create).await;
        run(&mut sale, "BEGIN").await;
        let tagged = format!("{statement} /*atone_xid='{xid}'*/");
        match tagged.strip_prefix("prepared ") {
            Some(sql) => sale.execute(sql).await.unwrap(),
            None => drop(run(&mut sale, &tagged).await),
        }
        run(&mut stock, &format!("UPDATE t SET v = v - 1 WHERE id = 1 /*atone_xid='{xid}'*/")).await;
        (xid, sale)
    }

    async fn commit(&self, xid: &str) -> Commit {
        let (mut session, sql) =
            (app(self.database.kind(), port(&self.other)).await, format!("SELECT atone_commit('{xid}')"));
        tokio::spawn(async move { session.query(&sql).await })
    }

    async fn waiting_commit(&self, xid: &str) -> Commit {
        let commit = self.commit(xid).await;
        wait::until("the commit waits", async || {
            assert!(!commit.is_finished(), "the commit did not wait");
            let page = self.coordinator.api().transaction(xid).unwrap().1;
            if page["open_branches"][0]["awaited"] == true { Ok(()) } else { Err(page) }
        })
        .await;
        commit
    }

    async fn books(&mut self) -> String {
        self.direct.query("SELECT v FROM shop.t ORDER BY id").await.unwrap().concat().join(" ")
    }

    async fn succeeds(&mut self, commit: Commit, books: &str) {
        assert_eq!(commit.await.unwrap().unwrap(), [["committed"]]);
        assert_eq!(self.books().await, books);
    }

    async fn fails(&mut self, commit: Commit, reason: &str) {
        let (code, message) = commit.await.unwrap().unwrap_err();
        assert!(message.contains(reason), "{code}: {message}");
        wait::until("the stock is back", async || {
            Some(self.books().await).filter(|books| books != "0 0").map_or(Ok(()), Err)
        })
        .await;
    }
}

async fn a_commit_waits(database: Database, mode: &str) {
    let (postgres, mut shop) = (database.kind().is_postgres(), Shop::open(database, mode).await);
    let prepared = format!("prepared {SELL}");
    let writes = [(SELL, "-1 1"), (&prepared, "-1 1"), (PUBLISH, "-1 0")];
    for (write, books) in
        writes.into_iter().chain((postgres && mode == "xa").then_some(("SELECT sell()", "-1 1")))
    {
        let (xid, mut sale) = shop.order(write).await;
        let commit = shop.waiting_commit(&xid).await;
        run(&mut sale, "COMMIT").await;
        shop.succeeds(commit, books).await;

        let (xid, mut sale) = shop.order(write).await;
        let commit = shop.waiting_commit(&xid).await;
        run(&mut sale, "ROLLBACK").await;
        shop.fails(commit, "rolled back after the commit was requested").await;

        // The session cannot wait for itself. Its rollback before a commit only closes the branch.
        let (xid, mut sale) = shop.order_begun_by(atone_tests::form::CREATE_NOT_STRICT, write).await;
        sale.query(&format!("SELECT atone_commit('{xid}')")).await.unwrap_err();
        run(&mut sale, "ROLLBACK").await;
        assert_eq!(shop.coordinator.api().commit(&xid).unwrap().0, 200);
        assert_eq!(shop.books().await, "-1 0");
    }
    assert_eq!(shop.target.until("/events", 1).await.len(), 1);

    let (xid, mut reader) = shop.order("SELECT v FROM t WHERE id = 2").await;
    shop.succeeds(shop.commit(&xid).await, "-1 0").await;
    run(&mut reader, "ROLLBACK").await;

    let (xid, mut sale) = shop.order(SELL).await;
    let id =
        run(&mut sale, if postgres { "SELECT pg_backend_pid()" } else { "SELECT CONNECTION_ID()" }).await;
    drop(sale);
    shop.fails(shop.commit(&xid).await, &format!("session {id} on shop")).await;

    for end in ["COMMIT", "ROLLBACK"] {
        let (xid, mut sale) = shop.order(SELL).await;
        let commit = shop.waiting_commit(&xid).await;
        shop.coordinator.kill9();
        if end == "ROLLBACK" {
            run(&mut sale, end).await;
            shop.coordinator.restart().unwrap();
            shop.fails(commit, "during a failover").await;
        } else {
            shop.coordinator.restart().unwrap();
            let again = shop.waiting_commit(&xid).await;
            run(&mut sale, end).await;
            shop.succeeds(commit, "-1 1").await;
            shop.succeeds(again, "-1 1").await;
        }
    }
}

#[tokio::test]
async fn on_mysql() {
    a_commit_waits(Database::lease(Kind::MySql).unwrap(), "at").await;
}

#[tokio::test]
async fn on_mariadb_with_xa() {
    a_commit_waits(Database::lease(Kind::Maria).unwrap(), "xa").await;
}

#[tokio::test]
async fn on_postgres() {
    a_commit_waits(Database::lease(Kind::Pg15).unwrap(), "at").await;
}

#[tokio::test]
async fn on_postgres_with_xa() {
    a_commit_waits(Database::lease(Kind::Pg18).unwrap(), "xa").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_branch_that_never_ends_fails_the_commit() {
    let mut shop = Shop::open(Database::lease(Kind::Maria).unwrap(), "at").await;
    let (xid, mut sale) = shop.order(SELL).await;
    shop.fails(shop.commit(&xid).await, "was still open").await;
    sale.query("COMMIT").await.unwrap_err();

    let (xid, _sale) = shop.order(SELL).await;
    shop.writer.kill9();
    shop.fails(shop.commit(&xid).await, "lost its connection").await;

    shop.writer.restart().unwrap();
    let (xid, _sale) = shop.order(SELL).await;
    shop.coordinator.kill9();
    shop.writer.kill9();
    shop.coordinator.restart().unwrap();
    shop.fails(shop.commit(&xid).await, "has not reached the new leader").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_write_is_not_acknowledged_without_a_coordinator() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let mut shop = Shop::open(Database::lease(kind).unwrap(), "at").await;
        // A strict transaction would get its error only after ten minutes, or when a coordinator has logged it.
        let create = "SELECT atone_create('order', 60000, 'strict=false')";
        let (xid, mut sale) = shop.order_begun_by(create, SELL).await;
        run(&mut sale, "COMMIT; BEGIN").await;
        shop.coordinator.kill9();
        let (_, message) = sale.query(&format!("{SELL} /*atone_xid='{xid}'*/")).await.unwrap_err();
        assert!(message.contains("cannot write in global transaction"), "{message}");
        sale.query("COMMIT").await.unwrap_err();
        assert_eq!(shop.books().await, "-1 1");
    }
}
