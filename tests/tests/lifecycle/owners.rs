//! Transactions that end with their owners, in plain SQL.

use crate::deployment::{app, create_shop, run};
use crate::modes::until_value;
use atone_tests::api::atone;
use atone_tests::servers::forwarder::Forwarder;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, binaries::Profile};
use atone_tests::wait;

async fn a_transaction_ends_only_if_its_owners_client_is_gone(kind: Kind) {
    let database = Database::lease(kind).unwrap();
    let mut direct = create_shop(&database).await;
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    let mut proxies =
        [(); 2].map(|()| Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap());
    // An owner must not keep its proxy from stopping.
    let config = std::fs::read_to_string(proxies[1].config()).unwrap();
    std::fs::write(proxies[1].config(), format!("client_wait_s = 600\n{config}")).unwrap();
    proxies[1].restart().unwrap();
    let [stable, restarted] = [0, 1].map(|at| proxies[at].port(kind));
    let link = Forwarder::to(stable).unwrap();

    let mut pooled = app(kind, stable).await;
    let mut start = async |id: u8, port: u16| {
        let mut own = app(kind, port).await;
        assert_eq!(run(&mut own, &format!("SELECT atone_own('app-{id}')")).await, format!("app-{id}"));
        let xid =
            run(&mut pooled, &format!("SELECT atone_create('', 600000, 'strict,owner=app-{id}')")).await;
        run(&mut pooled, &format!("INSERT INTO t VALUES ({id}, 0) /*atone_xid='{xid}'*/")).await;
        (own, xid)
    };
    let (_idle, of_idle) = start(2, stable).await;
    let (_on_restarted, of_restarted) = start(3, restarted).await;
    let (mut killed, of_killed) = start(4, stable).await;
    let (quitting, of_quitting) = start(5, stable).await;
    let (_crashing, _) = start(6, link.port()).await;

    // The next leader has the owners from its log, and their sessions from the proxies.
    coordinator.restart().unwrap();
    until_value(&mut pooled, &format!("SELECT atone_status('{of_idle}')"), "active").await;
    assert!(proxies[1].stop().unwrap().success());
    let kill = if kind.is_postgres() {
        format!("SELECT pg_terminate_backend({})", run(&mut killed, "SELECT pg_backend_pid()").await)
    } else {
        format!("KILL {}", run(&mut killed, "SELECT CONNECTION_ID()").await)
    };
    run(&mut direct, &kill).await;
    killed.query("SELECT 1").await.unwrap_err();
    drop(quitting);
    link.fail_over(stable);

    until_value(&mut direct, "SELECT count(*) FROM shop.t WHERE id >= 5", "0").await;
    let (_, shown, _) = atone(&coordinator.url(), &["tx", "show", &of_quitting]).unwrap();
    assert!(shown.contains("owner        app-5") && shown.contains("its owner app-5 is gone"), "{shown}");
    for xid in [of_idle, of_restarted, of_killed] {
        assert_eq!(run(&mut pooled, &format!("SELECT atone_commit('{xid}')")).await, "committed");
    }
    let (code, _) = pooled.query("SELECT atone_own('no id')").await.unwrap_err();
    assert_eq!(code, if kind.is_postgres() { "55000" } else { "1568" });
}

#[tokio::test]
async fn on_mariadb() {
    a_transaction_ends_only_if_its_owners_client_is_gone(Kind::Maria).await;
}

#[tokio::test]
async fn on_postgresql() {
    a_transaction_ends_only_if_its_owners_client_is_gone(Kind::Pg15).await;
}

/// After a success, the owner would try no other proxy, and lose its transactions.
#[tokio::test]
async fn a_proxy_without_a_leader_refuses_an_announcement() {
    let kind = Kind::Pg15;
    let database = Database::lease(kind).unwrap();
    create_shop(&database).await;
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    let mut own = app(kind, proxy.port(kind)).await;
    assert_eq!(run(&mut own, "SELECT atone_own('app')").await, "app");

    coordinator.kill9();
    for id in ["app", "other"] {
        let (_, message) = own.query(&format!("SELECT atone_own('{id}')")).await.unwrap_err();
        assert!(message.contains("is not announced"), "{message}");
    }
    coordinator.restart().unwrap();
    wait::until("the proxy has a leader again", async || own.query("SELECT atone_own('app')").await).await;
}
