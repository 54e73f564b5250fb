//! A panic ends one session, or restarts one background task, and never goes unnoticed.

use crate::deployment::{app, create_shop, health, roll_back, rollback_works, run, until_health};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::wait;

const BACKGROUND_TASKS: [&str; 13] = [
    "catalog monitor",
    "coordinator connection",
    "deadlock monitor",
    "deadlock requests",
    "embedded coordinator claim",
    "http",
    "listener",
    "log position record",
    "phase two",
    "primary monitor",
    "undo record deletion",
    "undo row count",
    "undo table sweep",
];

fn metrics(proxy: &Proxy) -> String {
    proxy.http().get_text("/metrics").unwrap().1
}

#[tokio::test]
async fn background_tasks_are_restarted_logged_and_counted() {
    let database = Database::lease(Kind::Maria).unwrap();
    let mut admin = create_shop(&database).await;
    let mut proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
    proxy.restart_with(&BACKGROUND_TASKS.map(|task| format!("{task}=panic")).join(";")).unwrap();
    for task in BACKGROUND_TASKS {
        until_health(&proxy, &format!("/panics/{task}"), 1).await;
        assert!(
            metrics(&proxy).contains(&format!("atone_proxy_panics_total{{task=\"{task}\"}} 1")),
            "{task}"
        );
        let log = proxy.log();
        assert!(log.lines().any(|line| line.contains("ERROR") && line.contains(task)), "{task}: {log}");
    }
    let (code, page) = proxy.http().get("/v1/health").unwrap();
    assert_eq!((code, page["status"].as_str()), (503, Some("a task has panicked")));
    rollback_works(&mut app(Kind::Maria, proxy.port(Kind::Maria)).await).await;
    wait::until("the sweeper has run", async || {
        let rows = run(&mut admin, "SELECT COUNT(*) FROM atone.undo_log").await;
        if rows == "0" { Ok(()) } else { Err(rows) }
    })
    .await;
    until_health(&proxy, "/status", "ready").await;
}

#[tokio::test]
async fn a_panic_ends_one_session_or_one_attempt_to_undo() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let database = Database::lease(kind).unwrap();
        let mut admin = create_shop(&database).await;
        let mut proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
        proxy.restart_with("proxy.after_register=panic;proxy.phase_two_before_commit=panic").unwrap();
        let (mut victim, mut other) = (app(kind, proxy.port(kind)).await, app(kind, proxy.port(kind)).await);
        let xid = run(&mut victim, "SELECT atone_begin()").await;
        run(&mut other, &format!("SELECT atone_join('{xid}')")).await;
        // It holds the row lock and the global lock when it panics.
        let (code, _) = victim.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap_err();
        assert_eq!(code, "", "{kind:?}: the connection is closed");
        assert_eq!(run(&mut admin, "SELECT v FROM shop.t WHERE id = 1 FOR UPDATE").await, "10");
        roll_back(&mut other).await;
        rollback_works(&mut other).await;

        let page = health(&proxy);
        assert_eq!(page["panics"], serde_json::json!({"session": 1, "phase-two task": 1}), "{kind:?}");
        assert_eq!(page["status"], "ready");
        assert!(metrics(&proxy).contains("atone_proxy_sessions_open 1\n"));
    }
}
