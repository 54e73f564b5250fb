//! Metrics change when something is wrong. JSON logs are machine-readable and contain no secrets.

use atone_tests::api::{Api, atone};
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{postgres, sql, wait};
use mysql_async::prelude::Queryable;
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

async fn database() -> Database {
    let database = Database::lease(Kind::Maria).unwrap();
    let mut service = sql::connect(database.port(), SERVICE, None).await.unwrap();
    let make = "CREATE DATABASE shop; CREATE TABLE shop.t (id INT PRIMARY KEY, v INT); INSERT INTO shop.t VALUES (1, 10)";
    service.query_drop(make).await.unwrap();
    database
}

/// The sum of all samples of this metric whose labels contain this text.
fn number(api: &Api, name: &str, labels: &str) -> f64 {
    let text = api.get_text("/metrics").map(|(_, text)| text).unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
    let wanted =
        lines.filter(|(found, _)| found.is_empty() || found.starts_with('{') && found.contains(labels));
    wanted.map(|(_, number)| number.parse::<f64>().unwrap()).sum()
}

async fn moves(api: &Api, name: &str, labels: &str) {
    wait::until(name, async || match number(api, name, labels) {
        number if number > 0.0 => Ok(()),
        number => Err(number),
    })
    .await;
}

#[tokio::test]
async fn metrics_show_lock_waits_and_blocked_rollbacks() {
    let mut database = database().await;
    let proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
    let (numbers, coordinator) = (proxy.http(), proxy.coordinator_api());
    let port = proxy.port(Kind::Maria);
    let mut first = sql::connect_app(port, "shop").await.unwrap();
    sql::begin(&mut first).await.unwrap();
    first.query_drop("UPDATE t SET v = 11").await.unwrap();
    moves(&numbers, "atone_proxy_undo_rows", "accounts").await;
    moves(&numbers, "atone_proxy_undo_age_seconds", "accounts").await;
    let second = tokio::spawn(async move {
        let mut second = sql::connect_app(port, "shop").await.unwrap();
        let xid = sql::begin(&mut second).await.unwrap();
        second.query_drop("SET @atone_lock_wait_ms = 3000").await.unwrap();
        second.query_drop("UPDATE t SET v = 12").await.unwrap();
        xid
    });
    moves(&coordinator, "atone_lock_waiters", "").await;
    assert_eq!(sql::commit(&mut first).await.unwrap(), "committed");
    let xid = second.await.unwrap();
    assert!(number(&coordinator, "atone_lock_wait_seconds_count", "") > 0.0);

    database.kill9();
    let rollback = std::thread::spawn({
        let (api, xid) = (proxy.coordinator_api(), xid.clone());
        move || api.rollback(&xid).map(drop)
    });
    moves(&numbers, "atone_proxy_task_retries_total", "accounts").await;
    moves(&coordinator, "atone_task_retries_total", "put off").await;
    wait::until("the database is missed", async || {
        match number(&numbers, "atone_proxy_database_reached", "accounts") {
            0.0 => Ok(()),
            reached => Err(reached),
        }
    })
    .await;
    database.restart().unwrap();
    rollback.join().unwrap().unwrap();
    wait::until("it is rolled back", async || match coordinator.status(&xid) {
        Ok(status) if status == "rolled_back" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// A session without its own setting uses the configured lock wait.
#[tokio::test]
async fn the_configured_lock_wait_applies() {
    let database = database().await;
    let mut proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
    let text = std::fs::read_to_string(proxy.config()).unwrap();
    let mut reported = Vec::new();
    for (patience, waits) in [(0, false), (3_000, true)] {
        std::fs::write(proxy.config(), format!("lock_wait_timeout_ms = {patience}\n{text}")).unwrap();
        proxy.restart().unwrap();
        let port = proxy.port(Kind::Maria);
        let mut holder = sql::connect_app(port, "shop").await.unwrap();
        wait::until("a transaction is begun", async || sql::begin(&mut holder).await).await;
        holder.query_drop("UPDATE t SET v = v + 1").await.unwrap();
        let other = tokio::spawn(async move {
            let mut other = sql::connect_app(port, "shop").await.unwrap();
            sql::begin(&mut other).await.unwrap();
            sql::error_of(&mut other, "UPDATE t SET v = v + 1").await
        });
        if waits {
            moves(&proxy.coordinator_api(), "atone_lock_waiters", "").await;
            // Longer than the default lock wait.
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(sql::commit(&mut holder).await.unwrap(), "committed");
        }
        reported.push(other.await.unwrap());
        if !waits {
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back");
        }
    }
    assert_eq!((reported[0].0, reported[1].0), (1205, 0), "{reported:?}");
}

#[tokio::test]
async fn a_request_is_retried_and_counted_after_a_coordinator_crash() {
    let database = database().await;
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    coordinator.restart_with("tc.before_decide=abort").unwrap();
    let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    let port = proxy.port(Kind::Maria);
    let mut app = sql::connect_app(port, "shop").await.unwrap();
    wait::until("a transaction is begun", async || sql::begin(&mut app).await).await;
    assert_eq!(number(&proxy.http(), "atone_proxy_coordinator_retries_total", "connection lost"), 0.0);
    let commit = tokio::spawn(async move { sql::commit(&mut app).await });
    wait::until("the commit crashes the coordinator", async || {
        coordinator.has_ended().then_some(()).ok_or("running")
    })
    .await;
    coordinator.restart().unwrap();
    assert_eq!(commit.await.unwrap().unwrap(), "committed");
    moves(&proxy.http(), "atone_proxy_coordinator_retries_total", "connection lost").await;
}

#[tokio::test]
async fn json_logs_have_xids_and_no_secrets() {
    let (database, ledger) = (database().await, Database::lease(Kind::Pg15).unwrap());
    let mut proxy = Proxy::start(Profile::Debug, None, &[&database, &ledger]).unwrap();
    proxy.stop().unwrap();
    let (place, mut command) =
        (TempDir::new("loud").unwrap(), Command::new(binaries(Profile::Debug).unwrap().proxy));
    command.arg("--config").arg(proxy.config()).args(["--log", "json"]).env("RUST_LOG", "trace");
    let mut loud = Process::start("atone-proxy", &mut command, &place.join("log")).unwrap();
    let log = || std::fs::read_to_string(place.join("log")).unwrap();
    loud.until("its ready line", || log().contains("atone-proxy ready").then_some(())).unwrap();
    let mut app = sql::connect_app(proxy.port(Kind::Maria), "shop").await.unwrap();
    let xid = sql::begin(&mut app).await.unwrap();
    app.query_drop("UPDATE t SET v = 11").await.unwrap();
    let other = postgres::sql::connect(proxy.port(Kind::Pg15), APP, None).await.unwrap();
    postgres::sql::join(&other, &xid).await.unwrap();
    let mut direct = sql::connect(database.port(), SERVICE, None).await.unwrap();
    direct.query_drop("UPDATE shop.t SET v = 12").await.unwrap();
    assert_eq!(sql::rollback(&mut app).await.unwrap(), "blocked");
    let metrics = proxy.http().get_text("/metrics").unwrap().1
        + &proxy.coordinator_api().get_text("/metrics").unwrap().1;
    loud.stop().unwrap();
    let log = log();
    let lines: Vec<Value> = log
        .lines()
        .filter(|line| !line.starts_with("atone-proxy ready"))
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect();
    let blocked = lines.iter().find(|line| line["level"] == "WARN" && line["xid"] == xid.as_str());
    let blocked = blocked.unwrap_or_else(|| panic!("nothing is told of {xid}"));
    assert!(
        blocked["resource"] == "accounts" && blocked["message"].as_str().unwrap().contains("blocked"),
        "{blocked}"
    );
    for secret in [SERVICE.1, APP.1] {
        let reported = log.lines().chain(metrics.lines()).find(|line| line.contains(secret));
        assert_eq!(reported, None, "a password");
    }
}

#[test]
fn the_coordinator_logs_no_token() {
    let place = TempDir::new("tokens").unwrap();
    let tokens = place.join("tokens");
    let file = tokens.to_str().unwrap();
    let (code, token, error) =
        atone("", &["token", "create", "--name", "ada", "--role", "operate", "--file", file]).unwrap();
    assert_eq!(code, 0, "{error}");
    let mut coordinator =
        Coordinator::start_with(Profile::Debug, &format!("tokens_file = \"{file}\"\n")).unwrap();
    coordinator.stop().unwrap();
    let config = coordinator.data().with_file_name("config.toml");
    let mut command = Command::new(binaries(Profile::Debug).unwrap().coordinator);
    command.arg("--config").arg(config).env("RUST_LOG", "trace");
    let mut loud = Process::start("atone-tc", &mut command, &place.join("log")).unwrap();
    let log = || std::fs::read_to_string(place.join("log")).unwrap();
    loud.until("its ready line", || log().contains("atone-tc ready").then_some(())).unwrap();
    let query = |token: &str| {
        let mut command = Command::new(binaries(Profile::Debug).unwrap().atone);
        command.args(["--server", &coordinator.url(), "tx", "begin"]).env("ATONE_TOKEN", token);
        command.output().unwrap().status.success()
    };
    assert!(query(token.trim()) && !query("wrong-and-very-private"));
    loud.stop().unwrap();
    for secret in [token.trim(), "wrong-and-very-private"] {
        assert_eq!(log().lines().find(|line| line.contains(secret)), None, "a token");
    }
}

#[test]
fn help_prints_no_token() {
    atone("", &["--version"]).unwrap();
    for arguments in [&["--help"][..], &["tx", "list", "--help"], &["audit", "-h"]] {
        let mut command = Command::new(binaries(Profile::Debug).unwrap().atone);
        let out = command.args(arguments).env("ATONE_TOKEN", "very-private").output().unwrap();
        let text = String::from_utf8_lossy(&out.stdout).into_owned() + &String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success() && !text.contains("very-private"), "{arguments:?}: {text}");
    }
}
