//! What a DBA sees of real sessions, and the files for monitoring.

use crate::deployment::{app, create_shop, doctor, port, run, section, start};
use atone_tests::api::{Api, atone};
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::target::Target;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports};
use atone_tests::wait;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// Waits until the session with this connection id is in this state.
async fn listed(api: &Api, connection: &str, state: &str) -> Value {
    wait::until(&format!("session {connection} is {state}"), async || {
        let sessions = api.get("/v1/sessions").unwrap().1["sessions"].take();
        let id: u64 = connection.parse().unwrap();
        let own =
            sessions.as_array().unwrap().iter().find(|one| one["connection"] == id && one["state"] == state);
        own.cloned().ok_or(sessions.clone())
    })
    .await
}

async fn sessions_and_branches(kind: Kind) {
    let database = Database::lease(kind).unwrap();
    let mut direct = create_shop(&database).await;
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    let api = coordinator.api();
    let own_id = if kind.is_postgres() { "SELECT pg_backend_pid()" } else { "SELECT CONNECTION_ID()" };
    let (mut holder, mut waiter) = (app(kind, proxy.port(kind)).await, app(kind, proxy.port(kind)).await);
    let (holder_id, waiter_id) = (run(&mut holder, own_id).await, run(&mut waiter, own_id).await);
    assert_eq!(listed(&api, &holder_id, "idle").await["account"], "app");

    let xid = run(&mut holder, "SELECT atone_create('order', 600000)").await;
    run(&mut holder, &format!("BEGIN; /*atone_xid='{xid}'*/ DELETE FROM t WHERE id = 5; ROLLBACK; BEGIN"))
        .await;
    let tag = format!("/*traceparent='{PARENT}',tracestate='atone%3D{xid}'*/");
    holder.execute(&format!("UPDATE t SET v = 4711 WHERE id = 1 {tag}")).await.unwrap();
    run(&mut holder, "INSERT INTO t VALUES (2, 4711); INSERT INTO t VALUES (3, 4711)").await;
    let statements = json!(["UPDATE t SET v = ? WHERE id = ?", "INSERT INTO t VALUES (?, ?)"]);
    let session = listed(&api, &holder_id, "idle in transaction").await;
    assert_eq!((&session["xid"], &session["statements"]), (&json!(xid), &statements));
    run(&mut holder, "COMMIT").await;
    assert_eq!(listed(&api, &holder_id, "idle").await["xid"], Value::Null);
    let transaction = api.transaction(&xid).unwrap().1;
    let branch = &transaction["branches"][0];
    for field in ["account", "client", "proxy", "connection", "statements"] {
        assert_eq!(branch[field], session[field], "{field}");
    }
    assert!(branch["client"].as_str().unwrap().starts_with("127.0.0.1:"), "{branch}");
    assert_eq!((&branch["statement_count"], &branch["traceparent"]), (&json!(3), &json!(PARENT)));
    assert_eq!(transaction["begun_by"]["account"], "app");

    // A local write waits for the global lock, and is killed while it does.
    let waiting = tokio::spawn(async move {
        while waiter.query("UPDATE t SET v = 0 WHERE id = 1").await.is_err_and(|(code, _)| !code.is_empty()) {
        }
    });
    let wait = listed(&api, &waiter_id, "waiting").await["wait"].take();
    assert_eq!((&wait["table"], &wait["blocked_by"][0]["xid"]), (&json!("shop.t"), &json!(xid)));
    let kill = |id: &str| {
        assert_eq!(atone(&coordinator.url(), &["sessions", "kill", kind.resource(), id]).unwrap().0, 0)
    };
    kill(&waiter_id);
    waiting.await.unwrap();

    // A running statement is interrupted, so its row locks are released.
    let mut sleeper = app(kind, proxy.port(kind)).await;
    let sleeper_id = run(&mut sleeper, own_id).await;
    run(&mut sleeper, "BEGIN; INSERT INTO t VALUES (9, 0)").await;
    let (sleep, sleeps) = match kind.is_postgres() {
        true => {
            ("SELECT pg_sleep(600)", "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
        }
        false => (
            "SELECT SLEEP(600)",
            "SELECT count(*) FROM information_schema.processlist WHERE state = 'User sleep'",
        ),
    };
    let sleeping = tokio::spawn(async move { sleeper.query(sleep).await });
    listed(&api, &sleeper_id, "active").await;
    for expected in ["1", "0"] {
        wait::until(&format!("{expected} sessions sleep"), async || {
            Some(run(&mut direct, sleeps).await).filter(|count| count == expected).ok_or(())
        })
        .await;
        if expected == "1" {
            kill(&sleeper_id);
        }
    }
    assert!(sleeping.await.unwrap().is_err());
    run(&mut direct, "INSERT INTO shop.t VALUES (9, 1)").await;

    // A dirty write blocks the rollback.
    run(&mut direct, "UPDATE shop.t SET v = 12 WHERE id = 1").await;
    wait::until("it is blocked", async || {
        Some(()).filter(|()| api.rollback(&xid).unwrap().1["status"] == "blocked").ok_or(())
    })
    .await;
    let (_, message) = holder.query("UPDATE t SET v = 0 WHERE id = 2").await.unwrap_err();
    assert!(
        message.contains("atone tx show says why")
            && !message.contains("row 1")
            && message.contains("operator"),
        "{message}"
    );
    assert!(!message.contains("retry it"), "{message}");
    let (code, report, _) = atone("", &["doctor", "--config", proxy.config().to_str().unwrap()]).unwrap();
    assert!(code == 1 && report.contains("FAIL  blocked rollbacks"), "{report}");
}

#[tokio::test]
async fn sessions_and_branches_on_mysql() {
    sessions_and_branches(Kind::MySql).await;
}

#[tokio::test]
async fn sessions_and_branches_on_postgres() {
    sessions_and_branches(Kind::Pg15).await;
}

fn deployment_file(name: &str) -> String {
    std::fs::read_to_string(workspace().join("tc-server/deploy").join(name)).unwrap()
}

#[tokio::test]
async fn every_metric_of_the_dashboard_and_the_alerts_exists() {
    let dashboard = deployment_file("grafana-dashboard.json");
    serde_json::from_str::<Value>(&dashboard).unwrap();
    let text = dashboard + &deployment_file("alerts.yml");
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut named: BTreeSet<_> = words.filter(|word| word.starts_with("atone_")).collect();
    assert!(named.len() > 20, "{named:?}");
    // Only a coordinator with TLS has this one.
    let source = std::fs::read_to_string(workspace().join("tc-server/src/admin/metrics.rs")).unwrap();
    assert!(
        named.remove("atone_certificate_expires_seconds")
            && source.contains("\"atone_certificate_expires_seconds\"")
    );

    let database = Database::lease(Kind::Maria).unwrap();
    create_shop(&database).await;
    let gateway = format!(
        "[[gateway]]\nlisten = 0\nupstream = \"http://127.0.0.1:{}\"\nroutes = [\"* /\"]",
        ports::free()
    );
    let target = Target::start().unwrap();
    let proxy =
        start(&(section(&database.url()) + "outbox = true\n" + &target.section("events", "") + &gateway))
            .unwrap();
    let mut session = app(Kind::Maria, port(&proxy)).await;
    run(&mut session, "SELECT atone_publish('events', 'k', '', 600000)").await;
    run(&mut session, "SELECT atone_begin(); UPDATE t SET v = 1; SELECT atone_commit()").await;
    wait::until("every metric is exported", async || {
        let scrapes =
            [proxy.http(), proxy.coordinator_api()].map(|api| api.get_text("/metrics").unwrap().1).concat();
        let exported: BTreeSet<_> =
            scrapes.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
        let missing: Vec<_> = named.difference(&exported).map(ToString::to_string).collect();
        if missing.is_empty() { Ok(()) } else { Err(missing) }
    })
    .await;
}

#[test]
fn the_compose_file_mounts_valid_configurations() {
    let compose = deployment_file("compose.yaml");
    let mounted: Vec<_> =
        compose.split([' ', '[']).filter_map(|word| word.strip_prefix("./")?.split(':').next()).collect();
    assert_eq!(mounted.len(), 9, "{mounted:?}");
    for name in mounted {
        // The checks must stay on this machine, and away from standard ports.
        let closed = format!("127.0.0.1:{}", ports::free());
        let local = |line: &str| match line.split(' ').next() {
            Some(key @ ("listen" | "http")) => format!("{key} = \"127.0.0.1:0\"\n"),
            Some("coordinators") => format!("coordinators = [\"{closed}\"]\n"),
            Some("data_dir") => String::new(),
            _ => {
                line.replace("${POSTGRES_PASSWORD}@postgres", &format!("secret@{closed}"))
                    .replace("${MYSQL_ROOT_PASSWORD}@mysql", &format!("secret@{closed}"))
                    + "\n"
            }
        };
        let text: String = deployment_file(name).lines().map(local).collect();
        if name.ends_with("proxy.toml") {
            doctor(&text.replace("http = \"127.0.0.1:0\"\n", "")).has("ok", "the configuration is valid");
        } else if name.ends_with(".toml") {
            let dir = atone_tests::servers::temp_dir::TempDir::new("compose").unwrap();
            std::fs::write(dir.join("tc.toml"), text).unwrap();
            let (code, report, _) =
                atone("", &["doctor", "--config", dir.join("tc.toml").to_str().unwrap()]).unwrap();
            assert_eq!(code, 0, "{name}: {report}");
        }
    }
}
