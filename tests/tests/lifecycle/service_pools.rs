//! The service account's connections are bounded, and close when they are idle.

use crate::deployment::{
    admin, app, create_shop, health, port, roll_back, rollback_works, run, section, start, url_as,
};
use atone_tests::servers::{Database, Forwarder, Kind};
use atone_tests::session::Session;
use atone_tests::wait;
use futures_util::future::join_all;

const SESSIONS: usize = 16;
const LIMIT: usize = 14;

/// The SQL that differs between the two families.
struct Family {
    kind: Kind,
    account: &'static str,
    open: &'static str,
    waiting: &'static str,
    /// The connections since the server started.
    opened: &'static str,
}

const MARIADB: Family = Family {
    kind: Kind::Maria,
    account: "CREATE USER pooled IDENTIFIED BY 'secret'; GRANT ALL ON *.* TO pooled WITH GRANT OPTION",
    open: "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'pooled'",
    waiting: "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'pooled' AND INFO LIKE '%FOR UPDATE%'",
    opened: "SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME = 'CONNECTIONS'",
};

const POSTGRES: Family = Family {
    kind: Kind::Pg15,
    account: "CREATE ROLE pooled LOGIN SUPERUSER PASSWORD 'secret'",
    open: "SELECT count(*) FROM pg_stat_activity WHERE usename = 'pooled'",
    waiting: "SELECT count(*) FROM pg_stat_activity WHERE usename = 'pooled' AND wait_event_type = 'Lock'",
    opened: "SELECT sessions FROM pg_stat_database WHERE datname = 'shop'",
};

async fn number(admin: &mut Session, query: &str) -> usize {
    run(admin, query).await.parse().unwrap()
}

/// Waits until the proxy records the coordinator's position, which it does every 3 s.
async fn position_recorded(admin: &mut Session) {
    let seen = "SELECT seen FROM atone.coordinators";
    let before = run(admin, seen).await;
    wait::until(
        "the position is recorded",
        async || if run(admin, seen).await == before { Err(()) } else { Ok(()) },
    )
    .await;
}

async fn pools_are_bounded_and_shrink(family: Family) {
    let (kind, database) = (family.kind, Database::lease(family.kind).unwrap());
    let mut admin = create_shop(&database).await;
    run(&mut admin, family.account).await;
    let keys = format!("max_service_connections = {LIMIT}\nservice_idle_timeout_s = 2\n");
    let proxy = start(&(section(&url_as(&database, "pooled")) + &keys)).unwrap();

    // A probe each second would open 6 connections meanwhile.
    position_recorded(&mut admin).await;
    let before = number(&mut admin, family.opened).await;
    position_recorded(&mut admin).await;
    position_recorded(&mut admin).await;
    let opened = number(&mut admin, family.opened).await - before;
    assert!(opened <= 4, "{kind:?}: {opened}");

    let mut sessions = Vec::new();
    for id in 2..2 + SESSIONS {
        let mut session = app(kind, port(&proxy)).await;
        run(&mut session, &format!("SELECT atone_begin(); INSERT INTO t VALUES ({id}, 0)")).await;
        sessions.push(session);
    }
    // Each undo keeps its connection while it waits for these rows.
    let mut blocker = app(kind, database.port()).await;
    run(&mut blocker, "BEGIN; SELECT * FROM t FOR UPDATE").await;
    let observe = async {
        wait::until("a third of the pooled connections wait", async || {
            let waiting = number(&mut admin, family.waiting).await;
            if waiting >= 4 { Ok(()) } else { Err(waiting) }
        })
        .await;
        let open = number(&mut admin, family.open).await;
        run(&mut blocker, "ROLLBACK").await;
        open
    };
    let (_, peak) = tokio::join!(join_all(sessions.iter_mut().map(roll_back)), observe);
    assert!(peak <= LIMIT, "{kind:?}: {peak}");
    assert_eq!(run(&mut admin, "SELECT COUNT(*) FROM shop.t").await, "1");
    // What remains is the embedded coordinator's lock, and the periodic queries.
    wait::until("the idle connections are closed", async || {
        let open = number(&mut admin, family.open).await;
        if open <= 4 { Ok(()) } else { Err(open) }
    })
    .await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn pools_are_bounded_and_shrink_on_mariadb() {
    pools_are_bounded_and_shrink(MARIADB).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn pools_are_bounded_and_shrink_on_postgres() {
    pools_are_bounded_and_shrink(POSTGRES).await;
}

/// An idle proxy skips its probes, so it must probe before it lets a session in.
#[tokio::test]
#[ignore = "full tier"]
async fn a_failover_while_idle_is_noticed_by_the_next_transaction() {
    let (kind, mut old) = (Kind::Pg15, Database::lease(Kind::Pg15).unwrap());
    create_shop(&old).await;
    let address = Forwarder::to(old.port()).unwrap();
    let mut proxy = start(&section(&Database::url_at(kind, address.port()))).unwrap();
    proxy.stop().unwrap();
    let new = old.fork().unwrap();
    proxy.restart().unwrap();
    let (before, mut stale) = (health(&proxy)["primaries"].clone(), app(kind, port(&proxy)).await);
    // A probe is skipped meanwhile.
    let mut admin = admin(&old).await;
    position_recorded(&mut admin).await;
    position_recorded(&mut admin).await;
    address.redirect(new.port());
    let (code, message) = stale.query("SELECT atone_begin()").await.unwrap_err();
    assert_eq!(code, "57P01", "{message}");
    assert_ne!(health(&proxy)["primaries"], before);
    rollback_works(&mut app(kind, port(&proxy)).await).await;
}
