//! Calls and messages under a backlog, a burst and a failing target.

use crate::deployment::{app, create_shop, doctor, port, run, section, start};
use crate::modes::{Setup, bodies, setup, until_page, until_value};
use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::target::Target;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::{tier, wait};
use futures_util::future::join_all;
use serde_json::json;
use std::time::Duration;
use tokio_postgres::types::Type;

const COUNT: &str = "SELECT count(*) FROM atone.outbox";
const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const FAMILIES: [Kind; 2] = [Kind::MySql, Kind::Pg15];

/// Stores old messages as release 0.2.0 does. Their payloads count up, and their ids down.
async fn store(direct: &mut Session, target: &str, count: usize, keys: usize) {
    let batch = rand::random::<u32>();
    let row = |n| {
        format!("('{batch:016}{:010}', '', '{target}', 'k {}', '{n}', 'ready', {n})", count - n, n % keys)
    };
    let rows = Vec::from_iter((0..count).map(row)).join(",");
    run(direct, &format!("INSERT INTO atone.outbox (id, xid, target, message_key, payload, state, created_at) VALUES {rows}")).await;
}

/// Asserts that the numbers below `count` have first arrived in the order of each key.
fn assert_in_order(target: &Target, count: usize, keys: usize) {
    let mut next = Vec::from_iter(0..keys);
    for number in target.calls("/events").iter().map(|call| call.body.parse::<usize>().unwrap()) {
        let next = &mut next[number % keys];
        assert!(number <= *next, "{number} has overtaken {next}");
        *next = (number + keys).max(*next);
    }
    assert!(next.iter().all(|next| *next >= count), "{next:?}");
}

async fn rows_read(kind: Kind, direct: &mut Session) -> usize {
    let sql = match kind.is_postgres() {
        true => "SELECT '', seq_tup_read + idx_tup_fetch FROM pg_stat_all_tables WHERE relname = 'outbox'",
        false => "SHOW GLOBAL STATUS LIKE 'Handler_read%'",
    };
    direct.query(sql).await.unwrap().iter().map(|row| row[1].parse::<usize>().unwrap()).sum()
}

#[tokio::test]
async fn a_backlog_drains_in_order_with_a_bounded_number_of_rows_for_each_message() {
    let cases = [(Kind::MySql, 1), (Kind::Pg15, 1), (Kind::Maria, 700), (Kind::Pg18, 700)];
    for (kind, keys) in cases {
        let (mut all, count) = (setup(kind).await, 2_000);
        let Setup { target, direct, proxy, .. } = &mut all;
        let before = rows_read(kind, direct).await;
        store(direct, "events", count, keys).await;
        target.until("/events", count).await;
        until_value(direct, COUNT, "0").await;
        assert_in_order(target, count, keys);
        // PostgreSQL publishes a connection's statistics when it ends.
        proxy.stop().unwrap();
        let each = (rows_read(kind, direct).await - before) / count;
        assert!(each < 200, "{kind:?}: {each} rows");
    }
}

#[tokio::test]
async fn tagged_publishers_on_two_proxies_keep_the_order_of_each_key() {
    const KEYS: usize = 4;
    for kind in FAMILIES {
        let (mut all, count) = (setup(kind).await, tier::pick(100, 1_000));
        let section = section(&all.database.url()) + "outbox = true\n";
        let second = Proxy::start_at(Profile::Debug, Some(&all.coordinator.grpc()), &[], &section).unwrap();
        let ports = [port(&all.proxy), port(&second)];
        let publisher = async |key: usize| {
            let mut pool = join_all(ports.map(|port| app(kind, port))).await;
            for number in (key..count).step_by(KEYS) {
                for (payload, end) in [("never".to_owned(), "rollback"), (number.to_string(), "commit")] {
                    pool.rotate_left(rand::random_range(0..2));
                    let xid = run(&mut pool[0], "SELECT atone_create()").await;
                    run(
                        &mut pool[1],
                        &format!(
                            "SELECT atone_publish('events', '{key}', '{payload}') /*atone_xid='{xid}'*/"
                        ),
                    )
                    .await;
                    run(&mut pool[0], &format!("SELECT atone_{end}('{xid}')")).await;
                }
            }
        };
        join_all((0..KEYS).map(publisher)).await;
        until_value(&mut all.direct, COUNT, "0").await;
        assert_in_order(&all.target, count, KEYS);
    }
}

#[tokio::test]
async fn an_outbox_of_0_2_0_is_delivered_and_then_migrated() {
    for (kind, create) in [
        (Kind::MySql, include_str!("golden/outbox-v1-mysql.sql")),
        (Kind::Pg15, include_str!("golden/outbox-v1-postgres.sql")),
    ] {
        let mut all = setup(kind).await;
        let Setup { target, direct, proxy, .. } = &mut all;
        proxy.kill9();
        run(direct, &format!("DROP TABLE atone.outbox; {create}")).await;
        store(direct, "events", 50, 2).await;
        run(direct, "UPDATE atone.outbox SET attempts = 7, last_error = 'HTTP 503' WHERE payload = '0'")
            .await;
        // This keeps the migration off the table.
        run(direct, &format!("BEGIN; {COUNT}")).await;
        proxy.restart().unwrap();
        target.until("/events", 50).await;
        let (mut session, delayed) =
            (app(kind, port(proxy)).await, "SELECT atone_publish('events', 'k', '50', 1)");
        assert!(session.query(delayed).await.unwrap_err().1.contains("migrated"));
        run(direct, "COMMIT").await;
        wait::until("it is migrated", async || session.query(delayed).await).await;
        until_value(direct, COUNT, "0").await;
        assert_in_order(target, 51, 2);
    }
}

#[tokio::test]
async fn a_dead_target_and_hanging_keys_hold_up_no_other_message() {
    let mut all = setup(Kind::MySql).await;
    let Setup { target, session, direct, .. } = &mut all;
    ["/dead", "/narrow"].iter().for_each(|path| target.answer(path, 503));
    store(direct, "dead", 5_000, 1).await;
    for key in 0..12 {
        run(session, &format!("SELECT atone_publish('narrow', '{key}', 'bad')")).await;
    }
    until_value(direct, &format!("{COUNT} WHERE attempts > 0"), "13").await;
    target.delay("bad", Duration::from_secs(600));
    target.answer("/narrow", 200);
    // A claim lasts longer than any pause.
    let claimed = "next_at > (UNIX_TIMESTAMP() + 40) * 1000000";
    until_value(direct, &format!("{COUNT} WHERE {claimed}"), "2").await;
    run(
        session,
        "SELECT atone_publish('narrow', '0', 'behind'); SELECT atone_publish('narrow', 'other', 'good')",
    )
    .await;
    until_value(direct, &format!("{COUNT} WHERE payload = 'good'"), "0").await;
    assert!(!bodies(&target.calls("/narrow")).contains(&"behind"));
}

#[tokio::test]
async fn a_delayed_message_does_not_hold_up_its_key_and_keeps_its_trace() {
    for kind in FAMILIES {
        let mut all = setup(kind).await;
        let Setup { target, session, coordinator, .. } = &mut all;
        let xid = run(session, "SELECT atone_create()").await;
        for arguments in ["'later', 1800000", "'now', NULL"] {
            run(session, &format!("SELECT atone_publish('events', 'k', {arguments}) /*atone_xid='{xid}',traceparent='{PARENT}'*/")).await;
        }
        run(session, &format!("SELECT atone_commit('{xid}'); SELECT atone_publish('events', 'k', 'soon', 300) /*traceparent='{PARENT}'*/")).await;
        let calls = target.until("/events", 2).await;
        assert_eq!(bodies(&calls), ["now", "soon"]);
        assert!(calls.iter().all(|call| call.header("traceparent") == PARENT), "{calls:?}");
        until_page(&coordinator.api(), "/v1/messages", "/messages/0/state", "delayed").await;
        for delay in ["'-1'", "'soon'", "99999999999"] {
            let refused = session.query(&format!("SELECT atone_publish('events', 'k', '', {delay})")).await;
            assert!(refused.unwrap_err().1.contains("the delay must be"));
        }
    }
}

#[tokio::test]
async fn a_target_can_ask_for_time() {
    let mut all = setup(Kind::Pg15).await;
    let Setup { target, session: Session::Postgres(client), direct, coordinator, .. } = &mut all else {
        panic!()
    };
    [("/notify", 425), ("/notify/slow", 425), ("/events", 429)]
        .iter()
        .for_each(|(path, status)| target.answer(path, *status));
    let publish =
        client.prepare_typed("SELECT atone_publish($1, $2, '')", &[Type::TEXT, Type::INT2]).await.unwrap();
    for name in ["notify", "events"] {
        client.query_one(&publish, &[&name, &200_i16]).await.unwrap();
    }
    let step = json!({ "target": "notify", "action": "/slow", "compensate": "/undo" });
    let saga = coordinator.api().post("/v1/sagas", &json!({ "steps": [step] })).unwrap().1;
    // More than `max_attempts`.
    target.until("/notify/slow", 5).await;
    ["/notify", "/notify/slow"].iter().for_each(|path| target.answer(path, 200));
    until_page(
        &coordinator.api(),
        &format!("/v1/transactions/{}", saga["xid"].as_str().unwrap()),
        "/status",
        "committed",
    )
    .await;
    until_value(direct, COUNT, "1").await;
    assert_eq!(Vec::from_iter(target.calls("/events").iter().map(|call| call.header("atone-key"))), ["200"]);
}

#[tokio::test]
async fn time_in_the_queue_is_no_attempt() {
    const SAGAS: usize = 80;
    let target = Target::start().unwrap();
    let coordinator = Coordinator::start_with(
        Profile::Debug,
        &target.section("pay", "max_attempts = 1\nmax_concurrency = 4"),
    )
    .unwrap();
    target.delay("", Duration::from_millis(400));
    let (api, saga) = (coordinator.api(), json!({ "steps": [{ "target": "pay", "action": "/do" }] }));
    for begun in [(); SAGAS].map(|()| api.post("/v1/sagas", &saga).unwrap().1) {
        until_page(
            &api,
            &format!("/v1/transactions/{}", begun["xid"].as_str().unwrap()),
            "/status",
            "committed",
        )
        .await;
    }
    assert!(target.calls("/").len() == SAGAS && target.concurrency() <= 4);
}

#[tokio::test]
async fn headers_survive_a_restart_and_problems_are_shown_without_them() {
    let mut all = setup(Kind::Maria).await;
    let Setup { target, session, direct, coordinator, .. } = &mut all;
    ["/pay/yes", "/pay/do", "/dead", "/notify"].iter().for_each(|path| target.answer(path, 503));
    let (api, xid) = (coordinator.api(), run(session, "SELECT atone_create()").await);
    let tcc = |name| {
        format!(
            r#"SELECT atone_tcc('pay', 'yes', 'no', '', '{{"{name}": "sesame"}}') /*atone_xid='{xid}',traceparent='{PARENT}'*/"#
        )
    };
    assert!(session.query(&tcc("Host")).await.unwrap_err().1.contains("Host cannot be set"));
    run(
        session,
        &format!("{}; SELECT atone_commit('{xid}'); SELECT atone_publish('notify', 'k', '')", tcc("Token")),
    )
    .await;
    let saga = |payload, wait| json!({ "id": "s", "wait": wait, "timeout_ms": 30 * 86_400_000_u64, "headers": { "Token": "sesame" }, "steps": [{ "target": "pay", "action": "do", "payload": payload }] });
    let request = ureq::post(format!("{}/v1/sagas", api.url())).header("traceparent", PARENT);
    assert_eq!(request.send_json(saga(r#"{"a":1,"b":2}"#, false)).unwrap().status(), 202);
    store(direct, "dead", 3, 1).await;
    coordinator.restart().unwrap();

    let kinds = ["failing_calls", "backlog", "gave_up"];
    wait::until("the problems are logged", async || {
        let log = coordinator.log();
        kinds.iter().all(|kind| log.contains(kind)).then_some(()).ok_or(log)
    })
    .await;
    for page in ["/v1/health", "/v1/overview"] {
        until_page(&api, page, "/delivery_problems/2/kind", "gave_up").await;
    }
    let shown = [&["health"][..], &["top"], &["--json", "tx", "show", &xid]]
        .map(|command| atone(&coordinator.url(), command).unwrap().1);
    assert!(shown[..2].iter().all(|text| kinds.iter().all(|kind| text.contains(kind))), "{shown:?}");
    assert!(!(shown.concat() + &coordinator.log()).contains("sesame"));

    ["/pay/yes", "/pay/do"].iter().for_each(|path| target.answer(path, 200));
    assert_eq!(api.post("/v1/sagas", &saga(r#"{"b": 2, "a": 1}"#, true)).unwrap().0, 200);
    until_page(&api, "/v1/health", "/delivery_problems/0/kind", "backlog").await;
    for call in target.calls("/pay") {
        assert_eq!([call.header("token"), call.header("traceparent")], ["sesame", PARENT]);
    }
}

#[tokio::test]
async fn sighup_reloads_the_targets_and_doctor_tries_them() {
    let (database, target) = (Database::lease(Kind::Pg15).unwrap(), Target::start().unwrap());
    create_shop(&database).await;
    let dead = format!("[[target]]\nname = \"pay\"\nurl = \"http://127.0.0.1:{}\"\n", ports::free());
    let live = target.section("pay", "headers = { Token = { env = \"CARGO_PKG_NAME\" } }");
    let config = section(&database.url()) + "outbox = true\n" + &dead;
    doctor(&(config.clone() + &target.section("up", "")))
        .passes()
        .has("note", "target 'pay'")
        .has("ok", "target 'up'");

    let (mut proxy, mut coordinator) =
        (start(&config).unwrap(), Coordinator::start_with(Profile::Debug, &dead).unwrap());
    run(&mut app(Kind::Pg15, port(&proxy)).await, "SELECT atone_publish('pay', 'k', '')").await;
    let saga = json!({ "headers": { "token": "other" }, "steps": [{ "target": "pay", "action": "do" }] });
    coordinator.api().post("/v1/sagas", &saga).unwrap();
    let broken = dead.clone() + "headers = { Token = \"sesame }\n";
    coordinator.reload_with(&dead, &broken).unwrap();
    wait::until("the reload fails", async || {
        coordinator.log().contains("reload failed").then_some(()).ok_or(())
    })
    .await;
    assert!(!coordinator.log().contains("sesame"));
    coordinator.reload_with(&broken, &live).unwrap();
    proxy.reload_with(&dead, &live).unwrap();
    for call in target.until("/pay", 2).await {
        assert_eq!(call.header("token"), env!("CARGO_PKG_NAME"));
    }
}
