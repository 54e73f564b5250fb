//! MySQL fails over behind one address, possibly losing commits, while the proxy keeps running.
//!
//! The new primary is a second server on a copy of the first one's data. A TCP switch represents the address.

use atone_tests::form::tagged;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::{sql, wait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const SCHEMA: &str = "shop_failover";

/// One database of this kind behind a switch, a second one, a coordinator and a proxy.
struct Fixture {
    kind: Kind,
    forwarder: Forwarder,
    old: Database,
    other: Database,
    proxy: Proxy,
    coordinator: Coordinator,
}

impl Fixture {
    async fn open(kind: Kind) -> Self {
        let (old, other) = (Database::lease(kind).unwrap(), Database::lease(kind).unwrap());
        for database in [&old, &other] {
            let mut conn = sql::connect(database.port(), SERVICE, None).await.unwrap();
            for statement in [
                format!("CREATE DATABASE {SCHEMA}"),
                format!("CREATE TABLE {SCHEMA}.item (id INT PRIMARY KEY, n INT)"),
                format!("INSERT INTO {SCHEMA}.item VALUES (1, 10), (2, 20)"),
            ] {
                conn.query_drop(statement).await.unwrap();
            }
        }
        let forwarder = Forwarder::to(old.port()).unwrap();
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let databases = [
            Section::new(kind.resource(), &Database::url_at(kind, forwarder.port()), ""),
            Section::new("other", &other.url(), ""),
        ];
        let proxy = Proxy::serving(Some(&coordinator), &databases).unwrap();
        Self { kind, forwarder, old, other, proxy, coordinator }
    }

    /// An application's connection to the database behind the switch.
    async fn app(&self) -> Conn {
        let port = self.proxy.port(self.kind);
        wait::until("the database is back", async || sql::connect_app(port, SCHEMA).await).await
    }

    /// An application's connection to the other database.
    async fn app_other(&self) -> Conn {
        sql::connect_app(self.proxy.port_of("other"), SCHEMA).await.unwrap()
    }

    /// Waits until the proxy has detected a server other than this one.
    async fn seen(&self, before: &str) {
        wait::until("the proxy has seen the new primary", async || {
            let now = self.primary();
            if now == before { Err(now) } else { Ok(()) }
        })
        .await;
    }

    fn primary(&self) -> String {
        let (_, health) = self.proxy.http().get("/v1/health").unwrap();
        health["primaries"][self.kind.resource()].as_str().unwrap().to_owned()
    }
}

async fn numbers(database: &Database) -> Vec<i64> {
    let mut conn = sql::connect(database.port(), SERVICE, None).await.unwrap();
    conn.query(format!("SELECT n FROM {SCHEMA}.item ORDER BY id")).await.unwrap()
}

async fn add(conn: &mut Conn, id: u32) {
    conn.query_drop(format!("UPDATE item SET n = n + 1 WHERE id = {id}")).await.unwrap();
}

/// Changes row `id` in both databases. The transaction begins in the second, which can therefore commit it after a failover.
async fn both(orders: &mut Conn, accounts: &mut Conn, id: u32) -> String {
    let xid = sql::create(accounts).await.unwrap();
    for conn in [orders, accounts] {
        conn.query_drop(tagged(&format!("UPDATE item SET n = n + 1 WHERE id = {id}"), &xid)).await.unwrap();
    }
    xid
}

/// Runs one committed and one rolled-back transaction on row 2.
async fn works(fixture: &Fixture, now: &Database) {
    let (before, before_other) = (numbers(now).await, numbers(&fixture.other).await);
    let (mut one, mut two) = (fixture.app().await, fixture.app_other().await);
    let xid = both(&mut one, &mut two, 2).await;
    assert_eq!(sql::roll_back_xid(&mut one, &xid).await.unwrap(), "rolled_back");
    assert_eq!((numbers(now).await, numbers(&fixture.other).await), (before.clone(), before_other.clone()));
    let (mut one, mut two) = (fixture.app().await, fixture.app_other().await);
    let xid = both(&mut one, &mut two, 2).await;
    assert_eq!(sql::commit_xid(&mut two, &xid).await.unwrap(), "committed");
    assert_eq!(numbers(now).await, [before[0], before[1] + 1]);
    assert_eq!(numbers(&fixture.other).await, [before_other[0], before_other[1] + 1]);
}

#[tokio::test]
async fn a_commit_that_the_failover_lost_is_not_reported() {
    for kind in Kind::mysql_servers() {
        for join_first in [true, false] {
            let mut fixture = Fixture::open(kind).await;
            let new = fixture.old.fork().unwrap();
            let (mut app, mut other) = (fixture.app().await, fixture.app_other().await);
            let xid = both(&mut app, &mut other, 1).await;
            assert_eq!(
                (numbers(&fixture.old).await, numbers(&fixture.other).await),
                (vec![11, 20], vec![11, 20])
            );
            let before = fixture.primary();
            fixture.forwarder.fail_over(new.port());
            if join_first {
                // The proxy on the new primary has reported the failover.
                sql::join(&mut fixture.app().await, &xid).await.unwrap();
            } else {
                fixture.seen(&before).await;
            }
            let refused = sql::error_of(&mut other, &format!("SELECT atone_commit('{xid}')")).await;
            assert_eq!(refused.0, 1792, "{kind:?}: {refused:?}");
            assert!(refused.1.contains("never committed locally"), "{refused:?}");
            assert_eq!(fixture.coordinator.api().status(&xid).unwrap(), "rolled_back", "{kind:?}");
            assert_eq!((numbers(&new).await, numbers(&fixture.other).await), (vec![10, 20], vec![10, 20]));
            works(&fixture, &new).await;
        }
    }
}

#[tokio::test]
async fn a_failover_without_loss_goes_on() {
    for kind in Kind::mysql_servers() {
        let mut fixture = Fixture::open(kind).await;
        let (mut app, mut other) = (fixture.app().await, fixture.app_other().await);
        let kept = both(&mut app, &mut other, 1).await;
        let new = fixture.old.fork().unwrap();
        fixture.forwarder.fail_over(new.port());
        assert_eq!(sql::commit_xid(&mut other, &kept).await.unwrap(), "committed", "{kind:?}, {kept}");
        assert_eq!((numbers(&new).await, numbers(&fixture.other).await), (vec![11, 20], vec![11, 20]));
        works(&fixture, &new).await;
        // It was written on the old primary and is undone on the new one.
        let (mut app, mut other) = (fixture.app().await, fixture.app_other().await);
        let undone = both(&mut app, &mut other, 1).await;
        let mut new = new;
        let newer = new.fork().unwrap();
        fixture.forwarder.fail_over(newer.port());
        assert_eq!(
            sql::roll_back_xid(&mut other, &undone).await.unwrap(),
            "rolled_back",
            "{kind:?}, {undone}"
        );
        assert_eq!((numbers(&newer).await, numbers(&fixture.other).await), (vec![11, 21], vec![11, 21]));
        works(&fixture, &newer).await;
    }
}

#[tokio::test]
async fn an_unrelated_server_behind_the_address_is_refused() {
    for kind in Kind::mysql_servers() {
        let mut fixture = Fixture::open(kind).await;
        let outsider = Database::lease(kind).unwrap();
        let (mut app, mut other) = (fixture.app().await, fixture.app_other().await);
        let xid = both(&mut app, &mut other, 1).await;
        let before = fixture.primary();
        fixture.forwarder.fail_over(outsider.port());
        fixture.seen(&before).await;
        let (code, health) = fixture.proxy.http().get("/v1/health").unwrap();
        let why = health["refused"][kind.resource()].as_str().unwrap();
        assert_eq!((code, health["status"].as_str()), (503, Some("a database is refused")), "{health}");
        assert!(why.contains("atone.resource"), "{why}");
        assert!(fixture.proxy.log().contains(why), "the log says it too");
        // Statements outside global transactions are relayed to whichever server is connected.
        let mut lost = sql::connect(fixture.proxy.port(kind), APP, None).await.unwrap();
        assert_eq!(sql::one(&mut lost, "SELECT 1").await.unwrap().as_deref(), Some("1"));
        let read = sql::one(&mut lost, "SELECT COUNT(*) > 0 FROM information_schema.tables").await.unwrap();
        assert_eq!(read.as_deref(), Some("1"), "{kind:?}");
        let refused = sql::error_of(&mut lost, "SELECT atone_begin()").await;
        assert_eq!(refused.0, 1105, "{kind:?}: {refused:?}");
        assert!(refused.1.contains(why), "{refused:?}");
        let mut conn = sql::connect(outsider.port(), SERVICE, None).await.unwrap();
        let made: Option<u64> = conn
            .query_first("SELECT COUNT(*) FROM information_schema.tables WHERE table_schema = 'atone'")
            .await
            .unwrap();
        assert_eq!(made, Some(0), "nothing is created on a stranger");
        fixture.forwarder.fail_over(fixture.old.port());
        assert_eq!(sql::commit_xid(&mut other, &xid).await.unwrap(), "committed", "{kind:?}");
        assert_eq!(
            (numbers(&fixture.old).await, numbers(&fixture.other).await),
            (vec![11, 20], vec![11, 20])
        );
        works(&fixture, &fixture.old).await;
    }
}

#[tokio::test]
async fn a_connection_to_the_old_primary_cannot_commit() {
    for kind in Kind::mysql_servers() {
        let mut fixture = Fixture::open(kind).await;
        let new = fixture.old.fork().unwrap();
        let (mut app, mut late, mut other) =
            (fixture.app().await, fixture.app().await, fixture.app_other().await);
        sql::begin(&mut late).await.unwrap();
        sql::rollback(&mut late).await.unwrap();
        let before = fixture.primary();
        let xid = sql::begin(&mut other).await.unwrap();
        sql::join(&mut app, &xid).await.unwrap();
        add(&mut other, 1).await;
        app.query_drop("BEGIN").await.unwrap();
        add(&mut app, 1).await;
        fixture.forwarder.redirect(new.port());
        fixture.seen(&before).await;
        let refused = sql::error_of(&mut app, "COMMIT").await;
        assert_eq!(refused.0, 1213, "{kind:?}: {refused:?}");
        assert!(refused.1.contains("no longer the primary"), "{refused:?}");
        let refused = sql::error_of(&mut late, "SELECT atone_begin()").await;
        assert!(refused.1.contains("no longer the primary"), "{refused:?}");
        assert_eq!(numbers(&fixture.old).await, [10, 20]);
        // The local transaction can be retried on the new primary.
        let mut app = fixture.app().await;
        sql::join(&mut app, &xid).await.unwrap();
        add(&mut app, 1).await;
        assert_eq!(sql::commit(&mut other).await.unwrap(), "committed", "{kind:?}");
        assert_eq!((numbers(&new).await, numbers(&fixture.other).await), (vec![11, 20], vec![11, 20]));
        works(&fixture, &new).await;
    }
}

#[tokio::test]
async fn a_replica_is_not_used_before_it_is_promoted() {
    for kind in Kind::mysql_servers() {
        let mut fixture = Fixture::open(kind).await;
        let (mut app, mut other) = (fixture.app().await, fixture.app_other().await);
        let xid = both(&mut app, &mut other, 1).await;
        let new = fixture.old.fork().unwrap();
        let mut dba = sql::connect(new.port(), SERVICE, None).await.unwrap();
        dba.query_drop("SET GLOBAL read_only = 1").await.unwrap();
        fixture.forwarder.fail_over(new.port());
        let refused = || {
            let (_, health) = fixture.proxy.http().get("/v1/health").unwrap();
            health["refused"][kind.resource()].as_str().map(str::to_owned)
        };
        let why = wait::until("it is refused", async || refused().ok_or("it is not")).await;
        assert!(why.contains("read-only"), "{why}");
        let records: Option<String> =
            dba.query_first("SELECT GROUP_CONCAT(status) FROM atone.undo_log").await.unwrap();
        assert_eq!(records.as_deref(), Some("NORMAL"), "nothing was written to it");
        dba.query_drop("SET GLOBAL read_only = 0").await.unwrap();
        assert_eq!(sql::commit_xid(&mut other, &xid).await.unwrap(), "committed", "{kind:?}, {xid}");
        wait::until("it is used", async || refused().map_or(Ok(()), Err)).await;
        works(&fixture, &new).await;
    }
}
