//! Faults from which Atone recovers without a person, or whose cause it names.

use crate::lost_commits::{Stack, direct, run};
use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];

#[tokio::test]
#[ignore = "full tier"]
async fn a_stalled_undo_names_the_session_in_its_way() {
    let check = async |kind: Kind| {
        let stack = Stack::start(Database::lease(kind).unwrap(), "").await;
        let (xid, mut dba) = (stack.write(1).await, direct(&stack.database).await);
        let id = run(
            &mut dba,
            if kind.is_postgres() { "SELECT pg_backend_pid()" } else { "SELECT CONNECTION_ID()" },
        )
        .await;
        run(&mut dba, "BEGIN").await;
        run(&mut dba, "SELECT * FROM shop.t FOR UPDATE").await;
        let (api, rolled_back) = (stack.coordinator.api(), xid.clone());
        tokio::task::spawn_blocking(move || api.rollback(&rolled_back)).await.unwrap().unwrap();
        for view in [&["health"][..], &["top", "--once"]] {
            wait::until("the view names it", async || {
                let text = stack.cli(view);
                if text.contains(&xid) && text.contains(&format!("connection {id} holds")) {
                    Ok(())
                } else {
                    Err(text)
                }
            })
            .await;
        }
    };
    futures_util::future::join_all(KINDS.map(check)).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_new_leader_and_an_undo_need_no_new_connection() {
    let database =
        Database::start_with_options(Kind::Pg15, &["max_connections=25", "superuser_reserved_connections=0"]);
    let mut stack = Stack::start(database.unwrap(), "service_idle_timeout_s = 2").await;
    let (xid, mut pooled, mut leaked) = (stack.write(1).await, stack.session().await, Vec::new());
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    // The leak also takes what the proxy gives back.
    for _ in 0..100 {
        leaked.extend(Session::open(Kind::Pg15, stack.database.port(), "shop").await.ok());
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    stack.coordinator.kill9();
    stack.coordinator.restart().unwrap();
    wait::until("the rollback ends", async || {
        let status = pooled.query(&format!("SELECT atone_rollback('{xid}')")).await;
        if status == Ok(vec![vec!["rolled_back".to_owned()]]) { Ok(()) } else { Err(status) }
    })
    .await;
    assert!(leaked.len() < 25, "the server was full");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_session_on_the_old_primary_is_closed() {
    for kind in KINDS {
        let mut stack = Stack::start(Database::lease(kind).unwrap(), "").await;
        let successor = stack.database.fork().unwrap();
        stack.write(1).await;
        let mut pooled = stack.session().await;
        stack.address.redirect(successor.port());
        wait::until("the session is closed", async || {
            let xid = stack.coordinator.api().begin("", 1000).unwrap();
            let _ = pooled.execute(&format!("UPDATE t SET v = 1 WHERE id = 0 /*atone_xid='{xid}'*/")).await;
            pooled.query("SELECT 1").await.err().ok_or("it is open")
        })
        .await;
        stack.write(2).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_proxy_learns_the_members_of_its_cluster() {
    let (mut nodes, _ways): (Vec<_>, Vec<_>) =
        (0..3).map(|_| Coordinator::joining(Profile::Debug, None).unwrap()).unzip();
    let (code, _, error) =
        atone(&nodes[0].url(), &["cluster", "init", &nodes[1].grpc(), &nodes[2].grpc()]).unwrap();
    assert_eq!(code, 0, "{error}");
    let database = Database::lease(Kind::Pg15).unwrap();
    let proxy = Proxy::start(Profile::Debug, Some(&nodes[0].grpc()), &[&database]).unwrap();
    let mut session = Session::open(Kind::Pg15, proxy.port(Kind::Pg15), "public").await.unwrap();
    let xid =
        wait::until("a transaction begins", async || session.query("SELECT atone_create()").await).await;
    run(&mut session, &format!("SELECT atone_rollback('{}')", xid[0][0])).await;
    nodes[0].kill9();
    wait::until("one begins without the only configured node", async || {
        session.query("SELECT atone_create()").await
    })
    .await;
}
