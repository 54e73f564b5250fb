//! PostgreSQL fails over behind one address, possibly losing commits, while the proxy keeps running.
//!
//! The new primary is a second server on a copy of the first one's data. A TCP switch represents the address.

use atone_tests::form::tagged;
use atone_tests::postgres::{Raw, message, sql};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::wait;
use tokio_postgres::Client;

/// One PostgreSQL behind a switch, a second one, a coordinator and a proxy.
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
            let client = sql::connect(database.port(), SERVICE, None).await.unwrap();
            client
                .batch_execute(
                    "CREATE TABLE item (id int PRIMARY KEY, n bigint); INSERT INTO item VALUES (1, 10), (2, 20);
                     GRANT ALL ON item TO app",
                )
                .await
                .unwrap();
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
    async fn app(&self) -> Client {
        let port = self.proxy.port(self.kind);
        wait::until("the database is back", async || {
            sql::connect(port, APP, None).await.map_err(|e| e.to_string())
        })
        .await
    }

    /// An application's connection to the other database.
    async fn app_other(&self) -> Client {
        sql::connect(self.proxy.port_of("other"), APP, None).await.unwrap()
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
    let client = sql::connect(database.port(), SERVICE, None).await.unwrap();
    let rows = client.query("SELECT n FROM item ORDER BY id", &[]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// Changes row `id` in both databases. The transaction begins in the second, which can therefore commit it after a failover.
async fn both(one: &Client, two: &Client, id: i32) -> String {
    let xid = sql::create(two).await.unwrap();
    for client in [one, two] {
        client.execute(&tagged("UPDATE item SET n = n + 1 WHERE id = $1", &xid), &[&id]).await.unwrap();
    }
    xid
}

/// Runs one committed and one rolled-back transaction on row 2.
async fn works(fixture: &Fixture, now: &Database) {
    let (before, before_other) = (numbers(now).await, numbers(&fixture.other).await);
    let (one, two) = (fixture.app().await, fixture.app_other().await);
    let xid = both(&one, &two, 2).await;
    assert_eq!(sql::roll_back_xid(&one, &xid).await.unwrap(), "rolled_back");
    assert_eq!((numbers(now).await, numbers(&fixture.other).await), (before.clone(), before_other.clone()));
    let (one, two) = (fixture.app().await, fixture.app_other().await);
    let xid = both(&one, &two, 2).await;
    assert_eq!(sql::commit_xid(&two, &xid).await.unwrap(), "committed");
    assert_eq!(numbers(now).await, [before[0], before[1] + 1]);
    assert_eq!(numbers(&fixture.other).await, [before_other[0], before_other[1] + 1]);
}

#[tokio::test]
async fn a_commit_that_the_failover_lost_is_not_reported() {
    for kind in Kind::postgres_versions() {
        let mut fixture = Fixture::open(kind).await;
        let new = fixture.old.fork().unwrap();
        let (app, other) = (fixture.app().await, fixture.app_other().await);
        let xid = both(&app, &other, 1).await;
        let before = fixture.primary();
        fixture.forwarder.fail_over(new.port());
        fixture.seen(&before).await;
        let refused = sql::error_of(&other, &format!("SELECT atone_commit('{xid}')")).await;
        let (_, body) = fixture.coordinator.api().transaction(&xid).unwrap();
        assert_eq!(refused.0, "25006", "{kind:?}: {refused:?} {body}, {:?}", numbers(&new).await);
        assert!(refused.1.contains("never committed locally"), "{refused:?}");
        assert_eq!(fixture.coordinator.api().status(&xid).unwrap(), "rolled_back", "{kind:?}");
        assert_eq!((numbers(&new).await, numbers(&fixture.other).await), (vec![10, 20], vec![10, 20]));
        works(&fixture, &new).await;
    }
}

#[tokio::test]
async fn a_failover_without_loss_goes_on() {
    for kind in Kind::postgres_versions() {
        let mut fixture = Fixture::open(kind).await;
        let (app, other) = (fixture.app().await, fixture.app_other().await);
        let kept = both(&app, &other, 1).await;
        let mut new = fixture.old.fork().unwrap();
        fixture.forwarder.fail_over(new.port());
        assert_eq!(sql::commit_xid(&other, &kept).await.unwrap(), "committed", "{kind:?}, {kept}");
        assert_eq!((numbers(&new).await, numbers(&fixture.other).await), (vec![11, 20], vec![11, 20]));
        works(&fixture, &new).await;
        // It was written on the old primary and is undone on the new one.
        let (app, other) = (fixture.app().await, fixture.app_other().await);
        let undone = both(&app, &other, 1).await;
        let newer = new.fork().unwrap();
        fixture.forwarder.fail_over(newer.port());
        assert_eq!(sql::roll_back_xid(&other, &undone).await.unwrap(), "rolled_back", "{kind:?}, {undone}");
        assert_eq!((numbers(&newer).await, numbers(&fixture.other).await), (vec![11, 21], vec![11, 21]));
        works(&fixture, &newer).await;
    }
}

#[tokio::test]
async fn an_unrelated_server_behind_the_address_is_refused() {
    for kind in Kind::postgres_versions() {
        let fixture = Fixture::open(kind).await;
        let outsider = Database::lease(kind).unwrap();
        let (app, other) = (fixture.app().await, fixture.app_other().await);
        let xid = both(&app, &other, 1).await;
        let before = fixture.primary();
        fixture.forwarder.fail_over(outsider.port());
        fixture.seen(&before).await;
        let (code, health) = fixture.proxy.http().get("/v1/health").unwrap();
        let why = health["refused"][kind.resource()].as_str().unwrap();
        assert_eq!((code, health["status"].as_str()), (503, Some("a database is refused")), "{health}");
        assert!(why.contains("atone.resource"), "{why}");
        // Statements outside global transactions are relayed to whichever server is connected.
        let lost = fixture.app().await;
        assert_eq!(sql::one(&lost, "SELECT 1").await.unwrap().as_deref(), Some("1"));
        let refused = sql::error_of(&lost, "SELECT atone_begin()").await;
        assert!(!refused.0.is_empty() && refused.1.contains(why), "{kind:?}: {refused:?}");
        let client = sql::connect(outsider.port(), SERVICE, None).await.unwrap();
        let made =
            sql::one(&client, "SELECT count(*) FROM pg_namespace WHERE nspname = 'atone'").await.unwrap();
        assert_eq!(made.as_deref(), Some("0"), "nothing is created on a stranger");
        fixture.forwarder.fail_over(fixture.old.port());
        assert_eq!(sql::commit_xid(&other, &xid).await.unwrap(), "committed", "{kind:?}");
        assert_eq!(
            (numbers(&fixture.old).await, numbers(&fixture.other).await),
            (vec![11, 20], vec![11, 20])
        );
        works(&fixture, &fixture.old).await;
    }
}

#[tokio::test]
async fn a_connection_to_the_old_primary_cannot_commit() {
    for kind in Kind::postgres_versions() {
        let mut fixture = Fixture::open(kind).await;
        let new = fixture.old.fork().unwrap();
        let (app, late, other) = (fixture.app().await, fixture.app().await, fixture.app_other().await);
        sql::begin(&late).await.unwrap();
        sql::rollback(&late).await.unwrap();
        let before = fixture.primary();
        let xid = sql::begin(&app).await.unwrap();
        sql::join(&other, &xid).await.unwrap();
        other.batch_execute("UPDATE item SET n = n + 1 WHERE id = 1").await.unwrap();
        app.batch_execute("BEGIN").await.unwrap();
        app.batch_execute("UPDATE item SET n = n + 1 WHERE id = 1").await.unwrap();
        fixture.forwarder.redirect(new.port());
        fixture.seen(&before).await;
        let refused = sql::error_of(&app, "COMMIT").await;
        assert!(
            !refused.0.is_empty() && refused.1.contains("no longer the primary"),
            "{kind:?}: {refused:?}"
        );
        let refused = sql::error_of(&late, "SELECT atone_begin()").await;
        assert!(
            !refused.0.is_empty() && refused.1.contains("no longer the primary"),
            "{kind:?}: {refused:?}"
        );
        assert_eq!(sql::rollback(&other).await.unwrap(), "rolled_back");
        assert_eq!(numbers(&fixture.old).await, [10, 20], "{kind:?}");
        assert_eq!((numbers(&new).await, numbers(&fixture.other).await), (vec![10, 20], vec![10, 20]));
        works(&fixture, &new).await;
    }
}

/// Makes every COMMIT wait for a standby that does not exist, and waits until the setting is in effect.
async fn await_nobody(fixture: &Fixture, service: &Client) {
    service.batch_execute("ALTER SYSTEM SET synchronous_standby_names = 'nobody'").await.unwrap();
    service.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let other = sql::connect(fixture.old.port(), SERVICE, None).await.unwrap();
    let writer = tokio::spawn(async move {
        // Repeat until a COMMIT waits and is cancelled.
        while other.batch_execute("UPDATE item SET n = n WHERE id = 2").await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    });
    cancel_a_wait(service, SERVICE.0).await;
    writer.abort();
}

/// Cancels this account's sessions that wait for a standby.
async fn cancel_a_wait(service: &Client, account: &str) {
    let sql = format!(
        "SELECT count(pg_cancel_backend(pid))::text FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND usename = '{account}'"
    );
    wait::until("a COMMIT waits for a standby", async || {
        match sql::one(service, &sql).await.unwrap().as_deref() {
            Some("1") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// A COMMIT whose wait for a standby is cancelled is durable only on this server. The client gets the
/// server's reply, but the proxy reports the branch only after it is replicated.
#[tokio::test]
async fn an_unreplicated_commit_is_not_reported() {
    for kind in Kind::postgres_versions() {
        let fixture = Fixture::open(kind).await;
        let service = sql::connect(fixture.old.port(), SERVICE, None).await.unwrap();
        let mut raw = Raw::connect(fixture.proxy.port(kind), APP, SHOP, &[]).await.unwrap();
        // The first branch on a table records it in atone.enlisted, which would wait for the standby too.
        for statement in [
            "SELECT atone_begin()",
            "UPDATE item SET n = n WHERE id = 1 RETURNING n",
            "SELECT atone_rollback()",
        ] {
            raw.one(statement).await.unwrap();
        }
        let xid = raw.one("SELECT atone_begin()").await.unwrap();
        await_nobody(&fixture, &service).await;
        let update = message::texts(&["UPDATE item SET n = n + 1 WHERE id = 1"]);
        raw.send(&message::message(b'Q', &update)).await.unwrap();
        cancel_a_wait(&service, APP.0).await;
        let answer = raw.until(b'Z').await.unwrap();
        let reported = message::line(&answer);
        let notice = answer.iter().find(|message| message.kind == b'N').expect("a warning");
        assert!(notice.field('M').contains("synchronous replication"), "{kind:?}: {reported}");
        assert!(reported.contains("C UPDATE 1"), "{kind:?}: {reported}");
        assert_eq!(numbers(&fixture.old).await, [11, 20], "{kind:?}: it stands");

        let api = fixture.coordinator.api();
        let asked = {
            let xid = xid.clone();
            tokio::task::spawn_blocking(move || api.commit(&xid).unwrap()).await
        };
        let (code, body) = asked.unwrap();
        assert_ne!(code, 200, "{kind:?}: {body}");
        let api = fixture.coordinator.api();
        assert_eq!(api.status(&xid).unwrap(), "active", "{kind:?}: {body}");

        service.batch_execute("ALTER SYSTEM RESET synchronous_standby_names").await.unwrap();
        service.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        wait::until("the commit is known", async || {
            let (api, xid) = (fixture.coordinator.api(), xid.clone());
            let asked = tokio::task::spawn_blocking(move || api.commit(&xid).unwrap()).await;
            match asked.unwrap() {
                (200, body) if body["status"] == "committed" => Ok(()),
                (_, body) => Err(body.to_string()),
            }
        })
        .await;
        assert_eq!(numbers(&fixture.old).await, [11, 20], "{kind:?}");
    }
}
