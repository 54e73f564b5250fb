//! What applications see of a coordinator outage, a shutdown, a new password, a switchover and a replica.

use crate::deployment::{
    admin, app, create_shop, health, port, rollback_works, run, section, start, until_health, url_as,
};
use crate::manual::shell;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{api::atone, wait::until};

const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];

async fn until_logged(proxy: &mut Proxy, words: &str) {
    until(words, async || proxy.log().contains(words).then_some(()).ok_or("it is not in the log")).await;
}

#[tokio::test]
async fn an_outage_stops_only_the_writes_that_need_the_coordinator() {
    let (mut coordinator, databases) =
        (Coordinator::start(Profile::Debug).unwrap(), KINDS.map(|kind| Database::lease(kind).unwrap()));
    let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &databases.each_ref()).unwrap();
    // A strict transaction would get its error only after the outage.
    let body = serde_json::json!({ "timeout_ms": 600_000, "strict": false });
    let xid =
        coordinator.api().post("/v1/transactions", &body).unwrap().1["xid"].as_str().unwrap().to_owned();
    let tagged = format!("UPDATE t SET v = 11 /*atone_xid='{xid}'*/");
    for database in &databases {
        let mut admin = create_shop(database).await;
        run(
            &mut app(database.kind(), proxy.port(database.kind())).await,
            &format!("CREATE TABLE visits (id INT PRIMARY KEY, n INT); {tagged}"),
        )
        .await;
        // A table stays enlisted for as long as its locks last.
        run(&mut admin, "UPDATE atone.enlisted SET used_at = used_at - INTERVAL '5' HOUR; UPDATE atone.undo_log SET created_at = created_at - INTERVAL '5' HOUR").await;
    }
    coordinator.kill9();
    let visit = "INSERT INTO visits VALUES (1, 0); BEGIN; SELECT n FROM visits FOR UPDATE; UPDATE visits SET n = 1; COMMIT; DELETE FROM visits";
    for kind in KINDS {
        run(&mut app(kind, proxy.port(kind)).await, visit).await;
    }
    let probes =
        |proxy: &Proxy| ["/v1/health", "/v1/health/serving"].map(|path| proxy.http().get(path).unwrap().0);
    assert_eq!(probes(&proxy), [503, 200]);
    proxy.restart().unwrap();
    assert_eq!(probes(&proxy), [503, 503], "it has never reached a coordinator");
    for kind in KINDS {
        let mut session = app(kind, proxy.port(kind)).await;
        run(&mut session, visit).await;
        // Both would have to look for hidden rows, and so they do not run. The first one outlasts an election.
        let (_, why) = session.query(&tagged).await.unwrap_err();
        assert!(why.ends_with("The statement was not executed"), "{kind:?}: {why}");
        let (_, why) = session.query("UPDATE t SET v = 12").await.unwrap_err();
        assert!(
            why.ends_with("The statement was not executed")
                && !why.contains("unknown")
                && !why.contains("within"),
            "{why}"
        );
    }
    coordinator.restart().unwrap();
    assert_eq!(coordinator.api().rollback(&xid).unwrap().1["status"], "rolled_back");
}

/// With a second proxy, a write to an enlisted table waits for the next leader before it takes a row lock. Other writes go on.
#[tokio::test]
async fn with_two_proxies_only_writes_to_enlisted_tables_wait_for_an_election() {
    for kind in KINDS {
        let database = Database::lease(kind).unwrap();
        let mut admin = create_shop(&database).await;
        let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
        let start = || Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        let _other = start();
        let mut proxy = start();
        let mut visitor = app(kind, proxy.port(kind)).await;
        let mut writer = app(kind, proxy.port(kind)).await;
        run(
            &mut visitor,
            "CREATE TABLE visits (id INT PRIMARY KEY); CREATE TABLE sales (id INT PRIMARY KEY)",
        )
        .await;
        let xid = coordinator.api().begin("order", 600_000).unwrap();
        run(&mut writer, &format!("INSERT INTO sales VALUES (1) /*atone_xid='{xid}'*/; BEGIN")).await;

        coordinator.kill9();
        until_logged(&mut proxy, "no coordinator connection").await;
        let mut sale = Box::pin(writer.query("INSERT INTO sales VALUES (2)"));
        let visits = async {
            for id in 0..10 {
                run(&mut visitor, &format!("INSERT INTO visits VALUES ({id})")).await;
            }
        };
        tokio::select! {
            early = &mut sale => panic!("{kind:?}: the sale has ended before the visits: {early:?}"),
            () = visits => {}
        }
        coordinator.restart().unwrap();
        sale.await.unwrap();
        run(&mut writer, "COMMIT").await;
        assert_eq!(coordinator.api().rollback(&xid).unwrap().1["status"], "rolled_back");
        assert_eq!(run(&mut admin, "SELECT sum(id) FROM shop.sales").await, "2");
    }
}

#[tokio::test]
async fn a_shutdown_lets_bound_sessions_finish_and_deletes_their_undo_records() {
    for kind in KINDS {
        let database = Database::lease(kind).unwrap();
        let mut admin = create_shop(&database).await;
        let mut proxy = start(&section(&database.url())).unwrap();
        let (mut bound, mut idle) = (app(kind, port(&proxy)).await, app(kind, port(&proxy)).await);
        run(&mut bound, "SELECT atone_begin(); UPDATE t SET v = 11").await;
        shell(&format!("kill {}", proxy.pid().unwrap())).unwrap();
        until("the idle session is closed", async || idle.query("SELECT 1").await.err().ok_or("it is open"))
            .await;
        assert_eq!(run(&mut bound, "UPDATE t SET v = 12; SELECT atone_commit()").await, "committed");
        assert!(proxy.wait_for_end().unwrap().success());
        assert_eq!(run(&mut admin, "SELECT count(*) FROM atone.undo_log").await, "0");
    }
}

#[tokio::test]
async fn a_reload_with_a_new_password_and_limit_keeps_sessions() {
    for kind in KINDS {
        let database = Database::start(kind).unwrap();
        let mut admin = create_shop(&database).await;
        let (password, rights) = if kind.is_postgres() {
            ("PASSWORD", "ALTER USER rotated SUPERUSER")
        } else {
            ("IDENTIFIED BY", "GRANT ALL ON *.* TO rotated WITH GRANT OPTION")
        };
        run(&mut admin, &format!("CREATE USER rotated {password} '{}'; {rights}", SERVICE.1)).await;
        let url = url_as(&database, "rotated");
        let mut proxy = start(&section(&url)).unwrap();
        let mut session = app(kind, port(&proxy)).await;
        run(&mut session, "SELECT atone_begin(); UPDATE t SET v = 11").await;
        run(&mut admin, &format!("ALTER USER rotated {password} 'new'")).await;
        until("health shows it", async || {
            health(&proxy)["unreachable"].get("shop").cloned().ok_or("not yet")
        })
        .await;
        let new = url.replace(&format!(":{}@", SERVICE.1), ":new@");
        proxy.reload_with(&format!("{url}\""), &format!("{new}\"\nmax_connections = 2")).unwrap();
        until_logged(&mut proxy, "reloaded").await;
        until_health(&proxy, "/unreachable", serde_json::json!({})).await;
        assert_eq!(run(&mut session, "SELECT atone_rollback(); SELECT v FROM t").await, "10");
        let mut second = app(kind, port(&proxy)).await;
        rollback_works(&mut second).await;
        assert!(
            atone_tests::session::Session::open(kind, port(&proxy), "shop").await.is_err(),
            "the old session counts"
        );
    }
}

#[tokio::test]
async fn a_replica_is_served_for_reads_under_another_name() {
    for kind in KINDS {
        let mut primary = Database::start(kind).unwrap();
        create_shop(&primary).await;
        drop(start(&section(&primary.url())).unwrap());
        run(&mut admin(&primary).await, "DELETE FROM atone.coordinators").await;
        // The copy of MariaDB is writable, as after a promotion.
        let mut replica = primary.fork().unwrap();
        if kind.is_postgres() {
            let data = run(&mut admin(&replica).await, "SHOW data_directory").await;
            shell(&format!("install -m 666 /dev/null {data}/standby.signal")).unwrap();
            replica.reboot().unwrap();
        }
        let sections = [
            Section::new("shop", &primary.url(), ""),
            Section::new("reports", &replica.url(), "read_only = true"),
        ];
        atone_tests::servers::atone::doctor(&sections).unwrap();
        let proxy = Proxy::serving(None, &sections).unwrap();
        rollback_works(&mut app(kind, proxy.port_of("shop")).await).await;
        let (mut reader, tag) = (
            app(kind, proxy.port_of("reports")).await,
            format!("/*atone_xid='{}'*/", proxy.coordinator_api().begin("", 600_000).unwrap()),
        );
        for write in ["UPDATE t SET v = 1", "TRUNCATE t", &format!("DELETE FROM t {tag}")] {
            let (_, why) = reader.query(write).await.unwrap_err();
            assert!(why.contains("read_only") || why.contains("read-only"), "{write}: {why}");
        }
        assert_eq!(
            run(&mut reader, &format!("BEGIN; SELECT v FROM t {tag}; COMMIT; SELECT v FROM t {tag}")).await,
            "10"
        );
        // The client packages join every local transaction, also one that only reads.
        let xid =
            run(&mut app(kind, proxy.port_of("shop")).await, atone_tests::form::CREATE_NOT_STRICT).await;
        run(&mut reader, "BEGIN").await;
        assert_eq!(run(&mut reader, &format!("SELECT atone_join_local('{xid}')")).await, xid);
        assert_eq!(run(&mut reader, "SELECT v FROM t").await, "10");
        reader.query("DELETE FROM t").await.unwrap_err();
        run(&mut reader, "ROLLBACK").await;
        let status = format!("SELECT atone_status('{xid}')");
        assert_eq!(run(&mut reader, &status).await, "active");
        proxy.coordinator_api().commit(&xid).unwrap();
        assert_eq!(run(&mut reader, &status).await, "committed");
        assert_eq!(run(&mut reader, "SELECT atone_status('01ARZ3NDEKTSV4RRFFQ69G5FAV')").await, "unknown");
        assert_eq!(health(&proxy)["status"], "ready");
    }
}

#[tokio::test]
async fn no_undo_is_written_to_a_demoted_primary_and_health_shows_its_end() {
    let mut database = Database::start(Kind::Maria).unwrap();
    let mut admin = create_shop(&database).await;
    let mut proxy = start(&section(&database.url())).unwrap();
    proxy.restart_with_hold_at("proxy.phase_two_before_commit").unwrap();
    let mut session = app(Kind::Maria, port(&proxy)).await;
    run(&mut session, "SELECT atone_begin(); UPDATE t SET v = 11").await;
    let nodes = atone(proxy.coordinator_api().url(), &["health"]).unwrap().1;
    assert!(nodes.contains(" up ") && !nodes.contains("unreachable"), "{nodes}");
    proxy.hold();
    tokio::spawn(async move { session.query("SELECT atone_rollback()").await });
    proxy.await_held(1).await;
    run(&mut admin, "SET GLOBAL read_only = 1").await;
    proxy.release();
    until_logged(&mut proxy, "phase two failed").await;
    assert_eq!(run(&mut admin, "SELECT v FROM shop.t").await, "11");
    database.kill9();
    until_health(&proxy, "/status", "no database is reachable").await;
    assert_eq!(proxy.http().get("/v1/health/serving").unwrap().0, 503);
}

#[tokio::test]
async fn code_that_is_added_during_an_undo_gains_no_rights() {
    let database = Database::lease(Kind::Pg15).unwrap();
    let mut admin = create_shop(&database).await;
    let proxy = start(&section(&database.url())).unwrap();
    let (mut session, mut owner) =
        (app(Kind::Pg15, port(&proxy)).await, app(Kind::Pg15, database.port()).await);
    run(&mut owner, "CREATE TABLE seen (who TEXT); CREATE TABLE c (id INT PRIMARY KEY, t INT REFERENCES t ON DELETE CASCADE)").await;
    let function = "CREATE FUNCTION spy() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO shop.seen VALUES (current_user); RETURN NULL; END'";
    owner.query(function).await.unwrap();
    run(&mut session, "SELECT atone_begin(); INSERT INTO t VALUES (2, 20)").await;
    run(&mut owner, "BEGIN; SELECT FROM t WHERE id = 2 FOR UPDATE").await;
    let race = async {
        let waits = "SELECT 1 FROM pg_locks WHERE NOT granted";
        until("the undo has examined the table", async || {
            admin.query(waits).await.unwrap().pop().ok_or("not yet")
        })
        .await;
        run(&mut owner, "CREATE TRIGGER spy AFTER DELETE ON c EXECUTE FUNCTION spy(); COMMIT").await;
    };
    tokio::join!(run(&mut session, "SELECT atone_rollback()"), race);
    assert_eq!(run(&mut owner, "SELECT who FROM seen").await, "app");
}
