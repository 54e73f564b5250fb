//! A database for each tenant: one section serves them all, and the unused ones cost almost nothing.

use crate::deployment::{
    admin, app, create_shop, doctor, health, port, rollback_works, run, section, start, until_health,
    write_undecided,
};
use crate::modes::until_value;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, binaries::Profile};
use atone_tests::{install, wait};
use std::time::{Duration, Instant};

/// Runs SQL in one database of the server, through this port.
fn psql(server: &Database, port: u16, database: &str, sql: &str) -> atone_tests::Result<String> {
    let url = Database::url_at(server.kind(), port);
    let url = format!("{}/{database}", url.rsplit_once('/').unwrap().0);
    Ok(install::run(server.client().args(["-XAtq", "-d", &url, "-c", sql]))?.trim().to_owned())
}

#[tokio::test]
async fn a_pattern_serves_databases_as_they_come_and_go() {
    let server = Database::start(Kind::Pg15).unwrap();
    let mut direct = admin(&server).await;
    run(&mut direct, "CREATE DATABASE tenant_1; CREATE DATABASE tenant_broken; CREATE DATABASE other").await;
    psql(&server, server.port(), "tenant_broken", "CREATE SCHEMA atone; CREATE TABLE atone.resource (x int)")
        .unwrap();
    let config = section(&server.url()) + "also_serve = 'tenant_*'\n";
    let mut proxy = start(&config).unwrap();
    let port = port(&proxy);
    let sql = |database: &str, text: &str| psql(&server, port, database, text);

    // A tenant is protected from its first connection on.
    run(&mut direct, "CREATE DATABASE tenant_2").await;
    let xid = sql("tenant_2", "SELECT atone_create('', 600000)").unwrap();
    for tenant in ["tenant_1", "tenant_2"] {
        sql(tenant, "CREATE TABLE t (day date PRIMARY KEY)").unwrap();
        sql(tenant, &format!("INSERT INTO t VALUES ('2030-01-02') /*atone_xid='{xid}'*/")).unwrap();
    }
    assert_eq!(proxy.coordinator_api().locks("").unwrap()[0]["key"], "'2030-01-02'");
    proxy.reload_with("also_serve", "max_connections = 50\nalso_serve").unwrap();
    wait::until("it has reloaded", async || proxy.log().find("reloaded the databases").ok_or(())).await;
    assert_eq!(sql("tenant_1", &format!("SELECT atone_rollback('{xid}')")).unwrap(), "rolled_back");
    for tenant in ["tenant_1", "tenant_2"] {
        assert_eq!(sql(tenant, "SELECT count(*) FROM t").unwrap(), "0");
    }
    assert!(health(&proxy)["waiting"]["shop-tenant_broken"].is_string());
    doctor(&config).has("ok", "'shop-tenant_2'").has("FAIL", "'shop-tenant_broken'");

    run(&mut direct, "DROP DATABASE tenant_1 WITH (FORCE)").await;
    assert!(sql("tenant_3", "SELECT 1").is_err());
    until_health(&proxy, "/databases", vec!["shop", "shop-tenant_2"]).await;

    // A new database under an old name is another one.
    run(&mut direct, "DROP DATABASE tenant_2 WITH (FORCE); CREATE DATABASE tenant_2").await;
    wait::until("the new one is served", async || {
        psql(&server, server.port(), "tenant_2", "SELECT FROM atone.lineage")
    })
    .await;
}

/// `activity` gives the number of the service account's other connections, and a value that changes with each of their statements.
async fn check_dormancy(kind: Kind, coordinator: Option<&str>, activity: &str) {
    let database = Database::start(kind).unwrap();
    let mut direct = create_shop(&database).await;
    let config = section(&database.url()) + "service_idle_timeout_s = 1\noutbox = true\n";
    let proxy = Proxy::start_at(Profile::Debug, coordinator, &[], &config).unwrap();
    let mut pooled = app(kind, port(&proxy)).await;
    rollback_works(&mut pooled).await;

    // Wait for a whole pause between two heartbeats.
    let mut last = Vec::new();
    let mut changed_at = Instant::now();
    wait::until("the database is dormant", async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let now = direct.query(activity).await.unwrap().remove(0);
        if now != last {
            changed_at = Instant::now();
            last = now;
        }
        if last[0] == "1" && changed_at.elapsed() > Duration::from_secs(9) {
            Ok(())
        } else {
            Err(last.clone())
        }
    })
    .await;

    // The pooled connection wakes it, and the paused tasks run again.
    let xid = write_undecided(&mut pooled, "UPDATE t SET v = 11 WHERE id = 1").await;
    assert_eq!(run(&mut pooled, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
    until_value(&mut direct, "SELECT count(*) FROM atone.undo_log", "0").await;
}

#[tokio::test]
async fn an_unused_postgres_database_has_one_connection_and_a_heartbeat() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let activity = "SELECT count(*), max(query_start) FROM pg_stat_activity \
        WHERE usename = 'service' AND backend_type = 'client backend' AND pid <> pg_backend_pid()";
    check_dormancy(Kind::Pg15, Some(&coordinator.grpc()), activity).await;
}

#[tokio::test]
async fn the_embedded_coordinators_lock_shares_that_connection() {
    let activity = "SELECT count(*), max(query_id) FROM information_schema.processlist WHERE user = 'service' AND id <> connection_id()";
    check_dormancy(Kind::Maria, None, activity).await;
}
