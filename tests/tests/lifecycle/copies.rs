//! A copy or replica of a database has its name and lineage, but never acts for the primary.

use crate::deployment::{admin, app, create_shop, health, port, run, section, until_health};
use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::wait;

fn proxy(coordinator: &Coordinator, database: &Database) -> Proxy {
    Proxy::start_at(Profile::Debug, Some(&coordinator.grpc()), &[], &section(&database.url())).unwrap()
}

/// Begins a global transaction, and commits one branch locally.
async fn branch(kind: Kind, proxy: &Proxy) -> String {
    let mut session = app(kind, port(proxy)).await;
    let xid = run(&mut session, "SELECT atone_create()").await;
    run(&mut session, &format!("UPDATE t SET v = v + 1 WHERE id = 1 /*atone_xid='{xid}'*/")).await;
    xid
}

async fn value(database: &Database) -> String {
    run(&mut admin(database).await, "SELECT v FROM shop.t").await
}

async fn a_copy_acts_only_once_an_operator_names_it(kind: Kind) {
    let (mut database, mut coordinator) =
        (Database::lease(kind).unwrap(), Coordinator::start(Profile::Debug).unwrap());
    create_shop(&database).await;
    let api = coordinator.api();
    let mut production = proxy(&coordinator, &database);
    assert_eq!(api.commit(&branch(kind, &production).await).unwrap().0, 200);
    // The server restarts while no proxy watches.
    production.stop().unwrap();
    let copy = database.fork().unwrap();
    let staging = proxy(&coordinator, &copy);
    until_health(&staging, "/status", "a database is refused").await;
    production.restart().unwrap();

    let xid = branch(kind, &production).await;
    let write = format!("UPDATE t SET v = 0 /*atone_xid='{xid}'*/");
    let refused = app(kind, port(&staging)).await.query(&write).await.unwrap_err().1;
    let shown = atone(&coordinator.url(), &["health"]).unwrap().1;
    for text in [refused, shown, health(&staging)["refused"]["shop"].to_string()] {
        assert!(
            [&database, &copy].iter().all(|server| text.contains(&format!("127.0.0.1:{}", server.port()))),
            "{text}"
        );
    }
    let (url, page) = (coordinator.url(), api.get("/v1/health").unwrap().1);
    let promote = || {
        atone(&url, &["primary", "set", "shop", page["refused_servers"][0]["address"].as_str().unwrap()])
            .unwrap()
    };
    assert!(promote().2.contains("still writable"));

    // A new leader hears only from the copy.
    production.kill9();
    coordinator.kill9();
    coordinator.restart().unwrap();
    let (caller, undone) = (coordinator.api(), xid.clone());
    let rollback = tokio::task::spawn_blocking(move || caller.rollback(&undone).unwrap());
    wait::until("the undo waits for the primary", async || {
        let page = api.transaction(&xid).unwrap().1;
        assert_ne!(page["status"], "rolled_back");
        if page.to_string().contains("no proxy reaches the primary") { Ok(()) } else { Err(page) }
    })
    .await;
    production.restart().unwrap();
    rollback.await.unwrap();
    wait::until("it is undone", async || {
        Some(api.status(&xid).unwrap()).filter(|status| status != "rolled_back").map_or(Ok(()), Err)
    })
    .await;
    assert_eq!(value(&database).await, "11");

    production.stop().unwrap();
    assert_eq!(promote().0, 0);
    until_health(&staging, "/status", "ready").await;
    assert_eq!(api.commit(&branch(kind, &staging).await).unwrap().0, 200);
    assert_eq!(value(&copy).await, "12");
    production.restart().unwrap();
    until_health(&production, "/status", "a database is refused").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_mariadb() {
    a_copy_acts_only_once_an_operator_names_it(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_mysql() {
    a_copy_acts_only_once_an_operator_names_it(Kind::MySql).await;
}

#[tokio::test]
async fn on_postgres() {
    a_copy_acts_only_once_an_operator_names_it(Kind::Pg15).await;
}

#[tokio::test]
async fn a_read_only_server_is_never_the_primary() {
    let (mut database, coordinator) =
        (Database::lease(Kind::Maria).unwrap(), Coordinator::start(Profile::Debug).unwrap());
    create_shop(&database).await;
    let production = proxy(&coordinator, &database);
    until_health(&production, "/status", "ready").await;
    let replica = database.fork().unwrap();
    run(&mut admin(&replica).await, "SET GLOBAL read_only = 1").await;
    let xid = branch(Kind::Maria, &production).await;
    let reader = proxy(&coordinator, &replica);
    until_health(&reader, "/coordinator_connected", true).await;
    assert_eq!(coordinator.api().commit(&xid).unwrap().0, 200);
    assert_eq!(run(&mut app(Kind::Maria, port(&reader)).await, "SELECT v FROM t").await, "10");
    drop(production);
    let address = format!("127.0.0.1:{}", replica.port());
    assert_ne!(atone(&coordinator.url(), &["primary", "set", "shop", &address]).unwrap().0, 0);
}
