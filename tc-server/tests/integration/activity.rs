//! What an operator sees: origins, waits, sessions, the overview, blocked rollbacks and traces.

use crate::common::process::{atone, printed};
use crate::common::*;
use atone_protocol::activity::{Details, Origin, SessionInfo};
use atone_protocol::{BranchId, Check, Register, TaskKind, TaskOutcome, TxStatus, Xid};
use atone_proxy_coordinator_client::{CallError, Client};
use atone_tc_server::{Config, Otlp, Running};
use serde_json::{Value, json};
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const WAIT: Duration = Duration::from_secs(3);

pub(crate) fn origin(account: &str) -> Origin {
    Origin {
        account: account.into(),
        client: "10.0.0.7:4711".into(),
        connection: 42,
        statements: vec!["UPDATE item SET n = ?".into()],
        statement_count: 3,
        ..Origin::default()
    }
}

/// Registers a branch on one key, as a proxy does around its local commit.
pub(crate) async fn write(client: &Client, xid: Xid, key: u64, origin: Origin) -> BranchId {
    let id = branch();
    client.register(register(xid, id, &[key], WAIT)).await.unwrap();
    client.report_details(Details { xid, branch: Some(id), origin, elapsed: Duration::from_millis(5) });
    client.report_committed(xid, id, "orders", "p1");
    // The stream is in order, so the reports have arrived once this is answered.
    client.status(xid).await.unwrap();
    id
}

/// A proxy whose undo is always blocked.
pub(crate) fn blocking(proxy: Proxy) -> Client {
    let outcome = |task: &atone_protocol::Task| match task.kind {
        TaskKind::RollBack => {
            TaskOutcome::Blocked("shop.secret row 7 was changed; shop.item row 1 was changed".into())
        }
        _ => TaskOutcome::Done,
    };
    proxy.answering(outcome).0
}

fn proxy(running: &Running) -> Proxy {
    Proxy::new(&running.grpc.to_string(), &["orders"], "p1")
}

async fn cli(running: &Running, arguments: &str) -> Output {
    let (http, arguments) = (running.http.to_string(), arguments.to_owned());
    tokio::task::spawn_blocking(move || atone(&http, &arguments.split(' ').collect::<Vec<_>>()))
        .await
        .unwrap()
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "'{part}' is missing from:\n{text}");
    }
}

#[tokio::test]
async fn branches_show_their_sessions_and_the_list_has_filters() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = proxy(&running).answering(|_| TaskOutcome::Done).0;
    let (order, import) = (xid(), xid());
    for (xid, name, account, key) in [(order, "POST /Orders", "shop", 1), (import, "import", "etl", 2)] {
        client.begin(xid, name, LONG).await.unwrap();
        write(&client, xid, key, origin(account)).await;
    }
    let shown = printed(&cli(&running, &format!("tx show {order}")).await);
    let session = "account shop, client 10.0.0.7:4711, proxy proxy ";
    assert_has(&shown, &[session, "connection 42", "UPDATE item SET n = ?", "3 statements in all"]);

    for (filter, expected) in [
        ("--name orders", &[order][..]),
        ("--account etl", &[import]),
        ("--account et", &[]),
        ("--older-than 1h", &[]),
        ("--newer-than 1h --status active --account shop", &[order]),
    ] {
        let list = printed(&cli(&running, &format!("tx list {filter}")).await);
        let found: Vec<_> =
            [order, import].into_iter().filter(|xid| list.contains(&xid.to_string())).collect();
        assert_eq!(found, expected, "{filter}");
    }
    for search in ["ET", "impo", &import.to_string()[..20].to_lowercase()] {
        let found =
            get(&running, &format!("/v1/transactions?search={search}")).await.1["transactions"].take();
        assert_eq!(
            (found.as_array().unwrap().len(), &found[0]["accounts"]),
            (1, &json!(["etl"])),
            "{search}"
        );
    }
    // The search goes on past its first step.
    futures_util::future::join_all((0..1_500).map(|_| begin(&client))).await;
    for (query, count) in
        [("name=import", 1), ("name=import&status=active", 1), ("limit=1200", 1200), ("limit=9999", 1502)]
    {
        let found = get(&running, &format!("/v1/transactions?{query}")).await.1["transactions"].take();
        assert_eq!(found.as_array().unwrap().len(), count, "{query}");
    }
    assert_eq!(get(&running, "/v1/transactions?older_than_ms=soon").await.0, 400);
    assert_eq!(cli(&running, "tx list --older-than soon").await.status.code(), Some(2));
    assert_has(&printed(&cli(&running, "completions bash").await), &["complete -F", "--older-than"]);
    running.stop().await;
}

#[tokio::test]
async fn waiters_are_named_and_counted() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = proxy(&running).answering(|_| TaskOutcome::Done).0;
    let (first, second) = (begin(&client).await, begin(&client).await);
    write(&client, first, 1, origin("shop")).await;
    write(&client, second, 2, origin("etl")).await;
    // Both retry after each lock wait timeout, as an application would.
    let (queued, checking) = (client.clone(), client.clone());
    let queued = tokio::spawn(async move {
        let request = Register { session: 8, ..register(second, branch(), &[1], WAIT) };
        while queued.register(request.clone()).await.is_err() {}
    });
    let checking = tokio::spawn(async move {
        let (shared, tables, referred) = Default::default();
        let (resource, keys) = ("orders".to_owned(), vec![key(2)]);
        let check = Check {
            xid: None,
            resource,
            keys,
            shared,
            tables,
            referred,
            everything: false,
            wait: WAIT,
            session: 9,
        };
        while checking.check(check.clone()).await.is_err() {}
    });
    let tree = until("both wait", || async {
        Some(printed(&cli(&running, "locks tree").await)).filter(|tree| tree.lines().count() == 3)
    });
    let tree = tree.await;
    let lines: Vec<_> = tree.lines().collect();
    assert!(lines[0].starts_with(&format!("{first} (test, active, shop, ")), "{tree}");
    assert!(
        lines[1].starts_with(&format!("└─ {second} ")) && lines[1].ends_with("for orders shop.item (1)"),
        "{tree}"
    );
    assert!(lines[2].starts_with("   └─ connection 9 of orders has waited "), "{tree}");
    let waiter = until("the lock has its waiter", || async {
        Some(get(&running, "/v1/locks?key=1").await.1["locks"][0]["waiters"][0].take())
            .filter(Value::is_object)
    });
    let waiter = waiter.await;
    assert_eq!((&waiter["xid"], &waiter["connection"]), (&json!(second.to_string()), &json!(8)));
    assert!(waiter["waited_ms"].is_u64());
    until("the list names the waiter", || async {
        printed(&cli(&running, "locks list --key 1").await).contains(&format!("{second} (")).then_some(())
    })
    .await;

    client.commit(first).await.unwrap();
    queued.await.unwrap();
    assert_has(&printed(&cli(&running, "top").await), &["active 1 ", &second.to_string(), "commits"]);
    assert_eq!(get(&running, &format!("/v1/transactions/{second}")).await.1["waits"][0]["key"], "1");
    client.rollback(second, "", LONG).await.unwrap();
    checking.await.unwrap();
    assert_eq!(printed(&cli(&running, "locks tree").await), "no session waits for a lock\n");
    assert_eq!(get(&running, "/v1/overview").await.1["hot_rows"].as_array().unwrap().len(), 2);
    until("the history has the commit", || async {
        let history = get(&running, "/v1/overview").await.1["history"].take();
        history.as_array().unwrap().iter().any(|one| one["commits_per_s"].as_f64() > Some(0.0)).then_some(())
    })
    .await;
    running.stop().await;
}

#[tokio::test]
async fn sessions_of_all_proxies_are_listed_and_killed() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let proxies = [proxy(&running), proxy(&running)];
    for (proxy, connection) in proxies.iter().zip([1, 2]) {
        proxy.client.set_session_handler(Box::new(move |request| {
            let origin = Origin { connection, ..origin(&format!("user{connection}")) };
            let own = SessionInfo {
                statement: String::new(),
                resource: "orders".into(),
                origin,
                xid: None,
                state: "idle".into(),
                connected: LONG,
            };
            request.kill.as_ref().is_none_or(|(_, id)| *id == connection).then_some(own).into_iter().collect()
        }));
        begin(&proxy.client).await;
    }
    assert_has(&printed(&cli(&running, "sessions list").await), &["user1", "user2", "30.0s", "idle"]);
    assert!(!printed(&cli(&running, "sessions list --account user1").await).contains("user2"));
    assert_eq!(
        printed(&cli(&running, "sessions kill orders 2 --reason stuck").await),
        "session 2 on orders killed\n"
    );
    for (path, code) in [("orders/3", 404), ("other/2", 404), ("orders/two", 400)] {
        assert_eq!(post(&running, &format!("/v1/sessions/{path}/kill"), "").await.0, code, "{path}");
    }
    assert_has(&printed(&cli(&running, "audit").await), &["kill session orders 2", "stuck", "killed"]);
    running.stop().await;
}

#[tokio::test]
async fn a_blocked_rollback_shows_everywhere_with_its_reason() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = blocking(proxy(&running));
    let own = Config {
        listen: running.grpc.to_string(),
        http: running.http.to_string(),
        ..config(directory.path())
    };
    let doctor = async || {
        let own = own.clone();
        let found = tokio::task::spawn_blocking(move || atone_tc_server::doctor::diagnose_config(&own))
            .await
            .unwrap();
        found.into_iter().filter_map(Result::err).collect::<String>()
    };
    assert_eq!(doctor().await, "");
    let xid = begin(&client).await;
    write(&client, xid, 1, origin("shop")).await;

    let reason = "shop.item row 1 was changed";
    let rollback = cli(&running, &format!("tx rollback {xid}")).await;
    assert_eq!(rollback.status.code(), Some(3));
    assert_has(&String::from_utf8_lossy(&rollback.stdout), &["blocked", reason]);
    for command in ["health", "tx list", "top"] {
        assert_has(&printed(&cli(&running, command).await), &[&xid.to_string(), reason]);
    }
    assert_has(&doctor().await, &["blocked rollbacks"]);
    assert_eq!(
        atone_proxy_coordinator_client::client::probe(&own.listen, None, "").await.unwrap().blocked,
        1
    );
    assert_eq!(
        atone_proxy_coordinator_client::client::probe(&own.listen, None, "acme").await.unwrap().blocked,
        0
    );

    let refused = client.register(register(begin(&client).await, branch(), &[1], WAIT)).await;
    let Err(error @ CallError::Refused(_)) = refused else { panic!("{refused:?}") };
    // The reason quotes a row, which a waiter may have no right to read.
    assert!(
        error
            .to_string()
            .ends_with("(blocked: one of its branches cannot be undone, and atone tx show says why)"),
        "{error}"
    );
    running.stop().await;
}

#[tokio::test]
async fn an_application_that_rolls_back_over_http_is_no_operator() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    for (body, reason) in
        [("", "asked by the application"), (r#"{"by": "anna"}"#, "rolled back by an operator")]
    {
        let xid = post(&running, "/v1/transactions", "").await.1["xid"].take();
        let path = format!("/v1/transactions/{}", xid.as_str().unwrap());
        post(&running, &format!("{path}/rollback"), body).await;
        assert_eq!(get(&running, &path).await.1["reason"], reason);
    }
    running.stop().await;
}

#[tokio::test]
async fn finished_transactions_are_exported_under_the_applications_trace() {
    let spans = Arc::new(Mutex::new(Vec::<Value>::new()));
    let received = spans.clone();
    let is_up = Arc::new(Mutex::new(false));
    let collect = async move |axum::Json(mut body): axum::Json<Value>| {
        // The first batch must be sent again.
        if !std::mem::replace(&mut *is_up.lock().unwrap(), true) {
            return axum::http::StatusCode::SERVICE_UNAVAILABLE;
        }
        received
            .lock()
            .unwrap()
            .append(body["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array_mut().unwrap());
        axum::http::StatusCode::OK
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(
        axum::serve(listener, axum::Router::new().route("/v1/traces", axum::routing::post(collect)))
            .into_future(),
    );
    let directory = tempfile::tempdir().unwrap();
    let otlp = Some(Otlp { endpoint, service_name: "atone".into(), sample_ratio: 1.0 });
    let running = atone_tc_server::start(Config { otlp, ..config(directory.path()) }).await.unwrap();
    let client = proxy(&running).answering(|_| TaskOutcome::Done).0;

    let (unsampled, plain, traced) = (begin(&client).await, begin(&client).await, begin(&client).await);
    write(&client, unsampled, 1, Origin { traceparent: PARENT.replace("-01", "-00"), ..origin("a") }).await;
    client.commit(unsampled).await.unwrap();
    write(&client, plain, 1, origin("b")).await;
    client.register(register(traced, branch(), &[1], Duration::from_millis(20))).await.unwrap_err();
    client.commit(plain).await.unwrap();
    write(&client, traced, 1, Origin { traceparent: PARENT.into(), ..origin("c") }).await;
    assert_eq!(client.rollback(traced, "no stock", LONG).await, Ok(TxStatus::RolledBack));

    let spans =
        until("six spans", || async { Some(spans.lock().unwrap().clone()).filter(|all| all.len() >= 6) })
            .await;
    assert!(!json!(spans).to_string().contains(&traced.to_string()), "a trace must not give the xid away");
    let (ours, others): (Vec<_>, Vec<_>) = spans.iter().partition(|span| span["traceId"] == PARENT[3..35]);
    let shape = |spans: &[&Value]| -> Vec<_> {
        spans.iter().map(|span| json!([span["name"], span["parentSpanId"]])).collect()
    };
    let (application, root) = (&PARENT[36..52], &ours[0]["spanId"]);
    let expected = [
        json!(["global transaction", application]),
        json!(["branch orders", application]),
        json!(["undo orders", root]),
        json!(["lock wait orders", root]),
    ];
    assert_eq!(shape(&ours), expected);
    assert_eq!(ours[0]["status"]["message"], "no stock");
    assert_eq!(
        shape(&others),
        [json!(["global transaction", null]), json!(["branch orders", others[0]["spanId"]])]
    );
    running.stop().await;
}
