//! TCC branches, sagas, barriers and messages, through real proxies and databases.

use crate::deployment::{app, create_shop, port, roll_back, run, section, start};
use atone_tests::api::{Api, atone};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::target::{Call, Target};
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;
use hmac::{Hmac, Mac};
use mysql_async::prelude::Queryable;
use serde_json::{Value, json};

/// Quotes, a backslash and text beyond ASCII.
const AWKWARD: &str = r#"{"name": "O'Hara \\ é 😀", "table": "atone.undo_log"}"#;

pub(crate) struct Setup {
    pub target: Target,
    pub session: Session,
    pub direct: Session,
    pub proxy: Proxy,
    pub coordinator: Coordinator,
    pub database: Database,
}

fn coordinator(target: &Target) -> Coordinator {
    let targets = [
        ("pay", ""),
        ("events", ""),
        ("dead", ""),
        ("notify", "max_attempts = 3\nretry_initial_ms = 100"),
        ("narrow", "max_concurrency = 4\ntimeout_ms = 60000"),
    ];
    let sections: String = targets.iter().map(|(name, keys)| target.section(name, keys)).collect();
    Coordinator::start_with(Profile::Debug, &sections).unwrap()
}

pub(crate) async fn setup(kind: Kind) -> Setup {
    let (database, target) = (Database::lease(kind).unwrap(), Target::start().unwrap());
    let (direct, coordinator) = (create_shop(&database).await, coordinator(&target));
    let section = section(&database.url()) + "outbox = true\nbarrier = true\n";
    let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator.grpc()), &[], &section).unwrap();
    Setup { target, session: app(kind, port(&proxy)).await, direct, proxy, coordinator, database }
}

pub(crate) async fn until_value(session: &mut Session, sql: &str, expected: &str) {
    wait::until(&format!("{sql} is {expected}"), async || {
        let value = run(session, sql).await;
        if value == expected { Ok(()) } else { Err(value) }
    })
    .await;
}

pub(crate) async fn until_page(api: &Api, path: &str, pointer: &str, expected: &str) -> Value {
    wait::until(&format!("{path} has {pointer} = {expected}"), async || {
        let page = api.get(path).unwrap().1;
        if page.pointer(pointer).is_some_and(|value| value == expected) { Ok(page) } else { Err(page) }
    })
    .await
}

pub(crate) fn bodies(calls: &[Call]) -> Vec<&str> {
    calls.iter().map(|call| call.body.as_str()).collect()
}

async fn pass(session: &mut Session, token: &str, end: &str) -> String {
    let answer = run(session, &format!("BEGIN; SELECT atone_barrier('{token}')")).await;
    run(session, &format!("UPDATE t SET v = v WHERE id = 1; {end}")).await;
    answer
}

async fn one_transaction_mixes_the_kinds(kind: Kind) {
    let mut all = setup(kind).await;
    let Setup { target, session, direct, coordinator, proxy, .. } = &mut all;
    let work = "BEGIN; UPDATE t SET v = v + 1 WHERE id = 1; SELECT atone_publish('events', 'k', 'BODY'); \
        UPDATE t SET v = v + 1 WHERE id = 1; COMMIT; SELECT atone_tcc('pay', '/confirm', '/cancel', 'BODY')";
    let cancelled = run(session, &format!("SELECT atone_begin(); {}", work.replace("BODY", "one"))).await;
    assert_eq!(run(direct, "SELECT state FROM atone.outbox").await, "waiting");
    roll_back(session).await;
    assert_eq!(run(direct, "SELECT count(*) FROM atone.outbox").await, "0");
    assert_eq!(run(session, "SELECT v FROM t WHERE id = 1").await, "10");
    let cancel = target.calls("/").remove(0);
    assert_eq!((cancel.path.as_str(), cancel.body.as_str()), ("/pay/cancel", "one"));

    let tried = run(session, &format!("SELECT atone_begin(); {}", work.replace("BODY", "two"))).await;
    assert_eq!(target.calls("/").len(), 1);
    assert_eq!(run(session, "SELECT atone_commit()").await, "committed");
    let confirm = target.until("/pay/confirm", 1).await.remove(0);
    assert_eq!(bodies(&target.until("/events", 1).await), ["two"]);
    assert_eq!(run(session, "SELECT v FROM t WHERE id = 1").await, "12");

    // A cancel before its try, and then that try.
    assert_eq!(pass(session, cancel.header("atone-barrier"), "COMMIT").await, "skip");
    assert_eq!(pass(session, &cancelled, "COMMIT").await, "skip");
    // A try that is rolled back has not run.
    assert_eq!(pass(session, &tried, "ROLLBACK").await, "run");
    assert_eq!(pass(session, &tried, "COMMIT").await, "run");
    for token in [confirm.header("atone-barrier"), &tried.replace(".try", ".cancel"), "a message id"] {
        for expected in ["run", "skip", "skip"] {
            assert_eq!(pass(session, token, "COMMIT").await, expected, "{token}");
        }
    }

    // A local transaction that is open when the decision is requested follows it.
    for (decision, body) in [("rollback", "late and dropped"), ("commit", "late")] {
        let xid = run(session, "SELECT atone_create()").await;
        run(session, &format!("BEGIN; /*atone_xid='{xid}'*/ SELECT atone_publish('events', 'k', '{body}')"))
            .await;
        let (api, path) = (coordinator.api(), format!("/v1/transactions/{xid}"));
        let (caller, request) = (coordinator.api(), format!("{path}/{decision}"));
        let decided = tokio::task::spawn_blocking(move || caller.post(&request, &json!({})).unwrap());
        wait::until("it is rolled back, or the commit waits", async || {
            let page = api.get(&path).unwrap().1;
            let reached = page["status"] == "rolled_back" || page["open_branches"][0]["awaited"] == true;
            if reached { Ok(()) } else { Err(page) }
        })
        .await;
        // The proxy may have rolled it back already.
        let _ = session.query("COMMIT").await;
        assert_eq!(decided.await.unwrap().0, 200);
        until_page(&api, &path, "/branches/0/status", "done").await;
    }
    until_value(direct, "SELECT count(*) FROM atone.outbox", "0").await;
    assert_eq!(bodies(&target.calls("/events")), ["two", "late"]);

    // A proxy removes old barrier rows when it starts.
    run(direct, "UPDATE atone.barrier SET created_at = 0 WHERE token <> 'a message id'").await;
    proxy.kill9();
    proxy.restart().unwrap();
    until_value(direct, "SELECT count(*) FROM atone.barrier", "1").await;
}

async fn an_outbox_delivers_in_order(kind: Kind) {
    let mut all = setup(kind).await;
    let Setup { target, session, direct, proxy, coordinator, .. } = &mut all;
    ["/dead", "/notify", "/events"].iter().for_each(|path| target.answer(path, 500));
    run(session, "BEGIN; SELECT atone_publish('events', 'k', 'never'); ROLLBACK").await;
    for number in 0..40 {
        run(session, &format!("SELECT atone_publish('dead', NULL, '{number}')")).await;
    }
    let first =
        run(session, "BEGIN; INSERT INTO t VALUES (2, 2); SELECT atone_publish('events', 'k é', 'a')").await;
    let literal = AWKWARD.replace('\'', "''");
    let literal = if kind.is_postgres() { literal } else { literal.replace('\\', "\\\\") };
    run(session, &format!("SELECT atone_publish('events', 'k é', '{literal}'); COMMIT")).await;
    let large = "x".repeat(1 << 20);
    for payload in [AWKWARD, &large] {
        match session {
            Session::MySql(conn) => {
                conn.exec_drop("SELECT atone_publish(?, ?, ?)", ("events", "k é", payload)).await.unwrap()
            }
            Session::Postgres(client) => {
                client
                    .query_one("SELECT atone_publish($1, $2, $3)", &[&"events", &"k é", &payload])
                    .await
                    .unwrap();
            }
        }
    }
    for call in target.until("/events", 2).await {
        assert_eq!((call.header("atone-barrier"), call.header("atone-key")), (first.as_str(), "k%20%C3%A9"));
    }
    target.answer("/events", 204);
    until_value(direct, "SELECT count(*) FROM atone.outbox WHERE target = 'events'", "0").await;
    let mut calls = target.calls("/events");
    calls.dedup_by(|one, other| one.header("atone-barrier") == other.header("atone-barrier"));
    assert!(bodies(&calls) == ["a", AWKWARD, AWKWARD, &large], "{:.300}", format!("{:?}", bodies(&calls)));
    assert_eq!(calls[1].header("content-type"), "application/json");

    let id = run(session, "SELECT atone_publish('notify', 'k', 'n')").await;
    let page =
        until_page(&coordinator.api(), "/v1/messages?target=notify", "/messages/0/state", "gave_up").await;
    assert_eq!((target.calls("/notify").len(), &page["messages"][0]["error"]), (3, &json!("HTTP 500")));
    let (_, listed, _) = atone(&coordinator.url(), &["messages", "list", "--target", "notify"]).unwrap();
    assert!(listed.contains(&id) && listed.contains("gave_up"), "{listed}");
    target.answer("/notify", 200);
    assert_eq!(atone(&coordinator.url(), &["messages", "retry", &id]).unwrap().0, 0);
    until_value(direct, "SELECT count(*) FROM atone.outbox WHERE target = 'notify'", "0").await;
    assert_eq!(atone(&coordinator.url(), &["messages", "retry", &id]).unwrap().0, 1);
    wait::until("the backlog is measured", async || {
        let metrics = proxy.http().get_text("/metrics").unwrap().1;
        metrics
            .contains(r#"outbox_messages{database="shop",target="dead",state="ready"} 40"#)
            .then_some(())
            .ok_or(())
    })
    .await;

    for (sql, words) in [
        ("SELECT atone_publish('nowhere', 'k', 'x')", "unknown target"),
        ("SELECT atone_publish('events', 'k', NULL)", "NULL"),
        (&format!("SELECT atone_publish('events', 'k', '{large}x')"), "exceeds the limit"),
        ("SELECT atone_barrier('x')", "send BEGIN first"),
        ("SELECT atone_tcc('pay', '/a', '/b')", "needs a global transaction"),
    ] {
        let (_, message) = session.query(sql).await.unwrap_err();
        assert!(message.contains(words), "{message}");
    }
    // A message that was published without an xid would not be rolled back with the transaction.
    run(session, "BEGIN; SELECT atone_publish('events', 'k', 'x')").await;
    assert!(session.query("SELECT atone_begin()").await.unwrap_err().1.contains("already written"));
    run(session, "ROLLBACK; SELECT atone_begin()").await;
    let (_, message) = session.query("SELECT atone_tcc('pay', '/../admin', '/b')").await.unwrap_err();
    assert!(message.contains("not a path below"), "{message}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn one_transaction_mixes_the_kinds_on_mysql() {
    one_transaction_mixes_the_kinds(Kind::MySql).await;
}

#[tokio::test]
async fn one_transaction_mixes_the_kinds_on_postgres() {
    one_transaction_mixes_the_kinds(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn an_outbox_delivers_in_order_on_mariadb() {
    an_outbox_delivers_in_order(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_outbox_delivers_in_order_on_mysql() {
    an_outbox_delivers_in_order(Kind::MySql).await;
}

#[tokio::test]
async fn an_outbox_delivers_in_order_on_postgres() {
    an_outbox_delivers_in_order(Kind::Pg15).await;
}

#[tokio::test]
async fn two_proxies_share_an_outbox_and_its_attempts() {
    const MESSAGES: usize = 20;
    let mut all = setup(Kind::Maria).await;
    let section = section(&all.database.url()) + "outbox = true\n";
    let second = Proxy::start_at(Profile::Debug, Some(&all.coordinator.grpc()), &[], &section).unwrap();
    let Setup { target, session, direct, .. } = &mut all;
    let sessions = [session, &mut app(Kind::Maria, port(&second)).await];
    target.answer("/notify", 500);
    let numbers: Vec<String> = (0..MESSAGES).map(|number| format!("{number:02}")).collect();
    for (at, number) in numbers.iter().enumerate() {
        run(sessions[at % 2], &format!("SELECT atone_publish('notify', NULL, '{number}')")).await;
        run(sessions[at % 2], &format!("SELECT atone_publish('events', 'k', '{number}')")).await;
    }
    until_value(direct, "SELECT count(*) FROM atone.outbox WHERE state <> 'gave_up'", "0").await;
    assert_eq!(bodies(&target.calls("/events")), numbers);
    let notifications = target.calls("/notify");
    let mut attempts = bodies(&notifications);
    attempts.sort_unstable();
    assert_eq!(attempts, numbers.iter().flat_map(|number| [number; 3]).collect::<Vec<_>>());
}

#[tokio::test]
async fn the_embedded_coordinator_has_targets_and_tables_need_their_keys() {
    let (database, target) = (Database::lease(Kind::Pg15).unwrap(), Target::start().unwrap());
    let mut direct = create_shop(&database).await;
    let directory = TempDir::new("secret").unwrap();
    std::fs::write(directory.join("secret"), "sesame\n").unwrap();
    let keys = format!("secret_file = {:?}", directory.join("secret"));
    let proxy = start(&(section(&database.url()) + &target.section("pay", &keys))).unwrap();
    let mut session = app(Kind::Pg15, port(&proxy)).await;
    run(
        &mut session,
        "SELECT atone_begin(); SELECT atone_tcc('pay', 'yes', 'no', 'body'); SELECT atone_commit()",
    )
    .await;
    let call = target.until("/pay/yes", 1).await.remove(0);
    let (time, signature) = call.header("atone-signature")[2..].split_once(",v1=").unwrap();
    let signed = format!("{time}.{}.yes.body", call.header("atone-barrier"));
    let expected = Hmac::<sha2::Sha256>::new_from_slice(b"sesame").unwrap().chain_update(signed);
    assert_eq!(signature, format!("{:x}", expected.finalize().into_bytes()));
    let (_, message) = session.query("SELECT atone_publish('pay', '', '')").await.unwrap_err();
    assert!(message.contains("outbox = true"), "{message}");
    let tables = "SELECT count(*) FROM pg_tables WHERE tablename IN ('outbox', 'barrier')";
    assert_eq!(run(&mut direct, tables).await, "0");
}

fn saga(target: &str, id: &str) -> Value {
    let step = |n| json!({ "target": target, "action": format!("/{id}/do{n}"), "compensate": format!("/{id}/undo{n}"), "payload": { "n": n } });
    json!({ "id": id, "wait": true, "steps": [step(1), step(2), step(3)] })
}

fn steps(target: &Target, prefix: &str) -> String {
    target.calls(prefix).iter().map(|call| &call.path[prefix.len()..]).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_saga_compensates_a_failure_at_each_step() {
    let target = Target::start().unwrap();
    let coordinator = coordinator(&target);
    let api = coordinator.api();
    let expected = ["do1 do2 do3", "do1 undo1", "do1 do2 undo2 undo1", "do1 do2 do3 undo3 undo2 undo1"];
    for (failing, expected) in expected.into_iter().enumerate() {
        target.answer(&format!("/pay/s{failing}/do{failing}"), 409);
        let request = saga("pay", &format!("s{failing}"));
        let (code, page) = api.post("/v1/sagas", &request).unwrap();
        let outcome = if failing == 0 { (200, "committed") } else { (409, "rolled_back") };
        assert_eq!((code, page["status"].as_str().unwrap()), outcome, "{page}");
        assert_eq!(api.post("/v1/sagas", &request).unwrap(), (code, page), "the same id is the same saga");
        assert_eq!(steps(&target, &format!("/pay/s{failing}/")), expected);
    }
    assert_eq!(target.calls("/pay/s0/do2")[0].body, r#"{"n":2}"#);
    assert_eq!(
        api.post("/v1/sagas", &saga("events", "s0")).unwrap().1["error"],
        "a saga with this id has other steps"
    );
    for wrong in [saga("nowhere", "x"), saga("pay", ".."), json!({ "steps": [] })] {
        assert_eq!(api.post("/v1/sagas", &wrong).unwrap().0, 400, "{wrong}");
    }

    // A redirect is a failure like any other.
    target.answer("/notify/r/do2", 307);
    assert_eq!(
        api.post("/v1/sagas", &saga("notify", "r")).unwrap().1["reason"],
        "step 2 on notify failed: HTTP 307"
    );
    assert_eq!(steps(&target, "/notify/r/"), "do1 do2 do2 do2 undo2 undo1");
    assert!(target.calls("/redirected").is_empty());
}

#[tokio::test]
async fn a_saga_continues_after_a_crash_and_is_compensated_after_its_timeout() {
    let target = Target::start().unwrap();
    let mut coordinator = coordinator(&target);
    target.answer("/pay/c/do2", 503);
    let mut request = saga("pay", "c");
    (request["wait"], request["timeout_ms"]) = (json!(false), json!(600_000));
    let (code, page) = coordinator.api().post("/v1/sagas", &request).unwrap();
    assert_eq!(code, 202);
    target.until("/pay/c/do2", 2).await;
    assert_eq!(coordinator.api().commit(page["xid"].as_str().unwrap()).unwrap().0, 400);
    coordinator.kill9();
    target.answer("/pay/c/do2", 200);
    coordinator.restart().unwrap();
    request["wait"] = json!(true);
    let (code, again) = coordinator.api().post("/v1/sagas", &request).unwrap();
    assert_eq!((code, &again["xid"], target.calls("/pay/c/do1").len()), (200, &page["xid"], 1));

    target.answer("/pay/t/do1", 503);
    let mut request = saga("pay", "t");
    request["timeout_ms"] = json!(100);
    assert_eq!(coordinator.api().post("/v1/sagas", &request).unwrap().0, 409);
    target.until("/pay/t/undo1", 1).await;
    assert!(target.calls("/pay/t/undo2").is_empty());
}

#[tokio::test]
async fn an_operator_retries_or_gives_up_a_call_that_keeps_failing() {
    let target = Target::start().unwrap();
    let coordinator = coordinator(&target);
    let (api, url) = (coordinator.api(), coordinator.url());
    for (decision, path, how) in
        [("commit", "/notify/yes", "--retry"), ("rollback", "/notify/no", "--give-up")]
    {
        target.answer(path, 500);
        let xid = api.begin("order", 600_000).unwrap();
        let page = format!("/v1/transactions/{xid}");
        let body = json!({ "target": "notify", "confirm": "/yes", "cancel": "/no", "payload": "text" });
        let (code, branch) = api.post(&format!("{page}/branches"), &body).unwrap();
        assert!(code == 201 && branch["barrier"].as_str().unwrap().ends_with(".try"), "{branch}");
        api.post(&format!("{page}/{decision}"), &json!({})).unwrap();
        until_page(&api, &page, "/branches/0/status", "blocked").await;
        assert_eq!(bodies(&target.calls(path)), ["text"; 3]);
        assert_eq!(api.get("/v1/transactions?status=blocked").unwrap().1["transactions"][0]["xid"], xid);
        let (_, shown, _) = atone(&url, &["tx", "show", &xid]).unwrap();
        assert!(shown.contains("attempts: 3, last error: HTTP 500"), "{shown}");
        let branch = branch["branch"].as_str().unwrap();
        let resolve = |how| {
            atone(&url, &["tx", "resolve", &xid, "--branch", branch, how, "--reason", "test", "--by", "me"])
                .unwrap()
                .0
        };
        assert_eq!(resolve("--restore"), 1);
        target.answer(path, 200);
        assert_eq!(resolve(how), 0);
        until_page(&api, &page, "/branches/0/status", "done").await;
        assert_eq!(target.calls(path).len(), if how == "--retry" { 4 } else { 3 });
        assert_eq!(api.post(&format!("{page}/branches"), &body).unwrap().0, 409);
    }
}

#[tokio::test]
async fn only_its_own_refusal_rolls_back_a_step_without_a_compensation() {
    let target = Target::start().unwrap();
    let coordinator = coordinator(&target);
    let api = coordinator.api();
    for (id, failing, answer, resolution) in
        [("a", "ship", 409, ""), ("b", "ship", 500, "retry"), ("c", "mail", 409, "gone")]
    {
        let mut steps = ["pay", "ship", "mail"]
            .map(|name| json!({ "target": "notify", "action": format!("/{id}/{name}") }));
        steps[0]["compensate"] = format!("/{id}/refund").into();
        target.answer(&format!("/notify/{id}/{failing}"), answer);
        let (code, saga) = api.post("/v1/sagas", &json!({ "wait": true, "steps": steps })).unwrap();
        let refunds = || target.calls(&format!("/notify/{id}/refund")).len();
        if resolution.is_empty() {
            assert_eq!((code, refunds()), (409, 1), "{saga}");
            continue;
        }
        assert_eq!(code, 202, "{saga}");
        let xid = saga["xid"].as_str().unwrap();
        let path = format!("/v1/transactions/{xid}");
        until_page(&api, "/v1/transactions?status=blocked", "/transactions/0/xid", xid).await;
        assert_eq!(api.post(&format!("{path}/rollback"), &json!({})).unwrap().0, 400);
        let page = api.get(&path).unwrap().1;
        let step =
            page["branches"].as_array().unwrap().iter().find(|step| step["status"] == "blocked").unwrap();
        target.answer(&format!("/notify/{id}/ship"), 200);
        let resolve = format!("{path}/branches/{}/resolve", step["branch"].as_str().unwrap());
        let (code, body) =
            api.post(&resolve, &json!({ "how": resolution, "by": "test", "reason": "test" })).unwrap();
        assert_eq!(code, 200, "{body}");
        until_page(&api, &path, "/status", "committed").await;
        assert_eq!(refunds(), 0);
    }
}

#[tokio::test]
async fn a_message_with_the_trace_of_a_committed_transaction_is_delivered() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let mut all = setup(kind).await;
        let Setup { target, session, .. } = &mut all;
        let xid = run(session, "SELECT atone_create()").await;
        let publish = format!("SELECT atone_publish('events', 'k', 'late') /*tracestate='atone%3D{xid}'*/");
        for sql in [&format!("SELECT atone_commit('{xid}')"), &publish, "BEGIN", &publish, "COMMIT"] {
            run(session, sql).await;
        }
        assert_eq!(bodies(&target.until("/events", 2).await), ["late"; 2]);
    }
}
