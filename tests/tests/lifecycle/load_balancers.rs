//! A proxy behind a load balancer: the PROXY protocol, readiness, and the waits before a shutdown.

use crate::deployment::{app, create_shop, port, rollback_works, run, section, start, until_health};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, binaries::Profile};
use atone_tests::session::Session;
use atone_tests::wait;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
};

const VERSION_1: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 3306\r\n";
/// The same client, and a padding field.
const VERSION_2: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x07\xc0\0\x02\x01\x12\x67\x0c\xea\x04\0\x01\0";

/// The port of a load balancer for one connection.
async fn balancer(target: u16, header: &'static [u8]) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut client, mut proxy) =
            (listener.accept().await?.0, TcpStream::connect(("127.0.0.1", target)).await?);
        proxy.write_all(header).await?;
        tokio::io::copy_bidirectional(&mut client, &mut proxy).await
    });
    port
}

#[tokio::test]
async fn rules_apply_to_the_client_that_a_configured_balancer_names() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let database = Database::lease(kind).unwrap();
        create_shop(&database).await;
        let mut proxy = start(&section(&database.url())).unwrap();
        for header in [VERSION_1, VERSION_2] {
            assert!(Session::open(kind, balancer(port(&proxy), header).await, "shop").await.is_err());
        }
        assert!(proxy.log().contains("not in proxy_protocol_from"));

        let keys =
            "proxy_protocol_from = \"localhost\"\nallow_from = \"192.0.2.7\"\ntreat_as_local = \"192.0.2.7\"";
        std::fs::write(proxy.config(), std::fs::read_to_string(proxy.config()).unwrap() + keys).unwrap();
        proxy.restart().unwrap();
        for header in [VERSION_1, VERSION_2] {
            let mut session = app(kind, balancer(port(&proxy), header).await).await;
            rollback_works(&mut session).await;
            assert!(proxy.coordinator_api().get_text("/v1/sessions").unwrap().1.contains("192.0.2.7:4711"));
        }
        for header in
            [&b"PROXY TCP4 192.0.2.8 192.0.2.1 1 1\r\n"[..], b"PROXY UNKNOWN\r\n", b"PROXY TCP4 nonsense\r\n"]
        {
            assert!(Session::open(kind, balancer(port(&proxy), header).await, "shop").await.is_err());
        }
    }
}

#[tokio::test]
async fn an_account_for_localhost_is_closed_to_a_balancers_clients() {
    let database = Database::start(Kind::Maria).unwrap();
    run(&mut create_shop(&database).await, "GRANT ALL ON shop.* TO near@'127.0.0.1' IDENTIFIED BY 'pw'")
        .await;
    let proxy = start(&(section(&database.url()) + "proxy_protocol_from = [\"127.0.0.1\"]")).unwrap();
    let open = async |header| {
        Session::open_as(("near", "pw"), Kind::Maria, balancer(port(&proxy), header).await, "shop").await
    };
    assert!(open(VERSION_2).await.is_err() && open(b"PROXY UNKNOWN\r\n").await.is_ok());
}

#[tokio::test]
async fn during_the_shutdown_delay_it_is_not_ready_but_serves() {
    let database = Database::lease(Kind::Pg15).unwrap();
    create_shop(&database).await;
    let mut proxy = start(&format!("shutdown_delay_s = 600\n{}", section(&database.url()))).unwrap();
    crate::manual::shell(&format!("kill {}", proxy.pid().unwrap())).unwrap();
    until_health(&proxy, "/status", "ending").await;
    assert_eq!(proxy.http().get("/v1/health/serving").unwrap().0, 503);
    rollback_works(&mut app(Kind::Pg15, port(&proxy)).await).await;
    assert!(proxy.stop().unwrap().success(), "a second signal ends it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_ready_once_it_has_reached_a_coordinator() {
    let database = Database::lease(Kind::Maria).unwrap();
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    coordinator.kill9();
    let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    let readiness = || proxy.http().get("/v1/health/serving").unwrap().0;
    assert_eq!(readiness(), 503);
    coordinator.restart().unwrap();
    until_health(&proxy, "/status", "ready").await;
    coordinator.kill9();
    until_health(&proxy, "/status", "no coordinator").await;
    assert_eq!(readiness(), 200, "an outage must not take all proxies out of service");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restart_without_any_coordinator_it_serves_but_has_not_started() {
    let database = Database::lease(Kind::Pg15).unwrap();
    create_shop(&database).await;
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    coordinator.kill9();
    proxy.restart().unwrap();
    let probe = |page: &str| proxy.http().get(&format!("/v1/health/{page}")).unwrap().0;
    wait::until("the proxy serves", async || match probe("serving") {
        200 => Ok(()),
        status => Err(status),
    })
    .await;
    assert_eq!(probe("started"), 503);
    assert_eq!(run(&mut app(Kind::Pg15, proxy.port(Kind::Pg15)).await, "SELECT v FROM t").await, "10");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_stops_as_soon_as_its_clients_have_left() {
    let database = Database::lease(Kind::Maria).unwrap();
    create_shop(&database).await;
    let mut proxy = start(&format!("client_wait_s = 600\n{}", section(&database.url()))).unwrap();
    let mut pooled = app(Kind::Maria, port(&proxy)).await;
    crate::manual::shell(&format!("kill {}", proxy.pid().unwrap())).unwrap();
    wait::until("it waits", async || proxy.log().find("for clients to leave").ok_or(())).await;
    rollback_works(&mut pooled).await;
    drop(pooled);
    assert!(proxy.wait_for_end().unwrap().success());
}
