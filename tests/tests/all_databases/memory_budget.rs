//! The proxy stays within `memory_mib` when large statements offer it ten times as much.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::ServerError;
use atone_tests::wait;
use futures_util::future::join_all;
use std::cell::Cell;

const BUDGET_MIB: usize = 16;
/// Each large statement has about this many rows of 100 kB, which is as much as the budget.
const ROWS: usize = 160;
/// What the proxy may need beside the budget: the first MiB of each statement, sockets' buffers, and code that it runs for the first time.
const OTHER_MIB: usize = 48;

/// `#` stands for the first id of the statement's own rows, and `WIDE` for a large value. Those in `narrow` are small.
fn large_statements() -> [String; 4] {
    let own = format!("WHERE id >= # AND id < # + {ROWS}");
    [
        format!("BEGIN | UPDATE wide SET v = 1 {own} | COMMIT"),
        format!("SELECT id, WIDE FROM narrow {own} FOR UPDATE"),
        format!("INSERT INTO narrow SELECT -id, 1 FROM wide {own} RETURNING id, WIDE"),
        format!("DELETE FROM wide {own}"),
    ]
}

async fn start(kind: Kind, rows: usize) -> Shop {
    let mut shop = Shop::start(kind).await;
    shop.proxy.add_top_level_key(&format!("memory_mib = {BUDGET_MIB}")).unwrap();
    shop.proxy.restart_to_measure_memory().unwrap();
    let mut direct = shop.direct().await;
    let text = if kind.is_postgres() { "TEXT" } else { "MEDIUMTEXT" };
    let values = Vec::from_iter((1..=rows).map(|id| format!("({id}, 0)"))).join(", ");
    run(
        &mut direct,
        &format!("CREATE TABLE narrow (id INT PRIMARY KEY, v INT); INSERT INTO narrow VALUES {values}"),
    )
    .await;
    run(&mut direct, &format!("CREATE TABLE wide (id INT PRIMARY KEY, v INT, s {text})")).await;
    shop
}

fn is_out_of_memory((code, message): &ServerError) -> bool {
    ["53200", "1041"].contains(&code.as_str()) && message.contains(&format!("memory_mib = {BUDGET_MIB}"))
}

fn charged_bytes(shop: &Shop) -> u64 {
    shop.proxy.http().counter("atone_proxy_memory_bytes{use=\"statements\"}").unwrap()
}

#[tokio::test]
#[ignore = "extended tier"]
async fn large_statements_are_refused_and_small_ones_go_on() {
    const SESSIONS: usize = 10;
    for kind in kinds() {
        let mut shop = start(kind, SESSIONS * ROWS).await;
        let statements = large_statements();
        let mut direct = shop.direct().await;
        let mut scripts = Vec::new();
        for (number, script) in statements.iter().cycle().take(SESSIONS).enumerate() {
            let first = (number * ROWS + 1).to_string();
            let value = if script.contains("WIDE") { "''" } else { "REPEAT('x', 110000)" };
            let fill = format!(
                "INSERT INTO wide SELECT id, 0, {value} FROM narrow WHERE id >= # AND id < # + {ROWS}"
            );
            run(&mut direct, &fill.replace('#', &first)).await;
            // MySQL has no RETURNING.
            if kind != Kind::MySql || !script.contains("RETURNING") {
                scripts.push(script.replace('#', &first).replace("WIDE", "REPEAT('x', 110000 + id * 0)"));
            }
        }
        let totals = "SELECT (SELECT CONCAT(COUNT(*), ' ', SUM(v)) FROM wide), COUNT(*), SUM(v) FROM narrow";
        let before = run(&mut direct, totals).await;
        Tagged::holding(&shop, "UPDATE t SET v = 0 WHERE id = 1").await.decide("rollback").await;
        let memory_before = shop.proxy.reset_peak_memory().unwrap();

        // All large statements run at once. Each is larger than the budget.
        let are_over = Cell::new(false);
        let large = async {
            let offer = async |script: &String| {
                let mut session = Tagged::open(&shop, true).await;
                let error = session.run(script).await.map(drop).expect_err(script);
                assert!(is_out_of_memory(&error), "{kind:?}: {script}: {error:?}");
                run(&mut session.session, "ROLLBACK").await;
                session.decide("rollback").await;
            };
            join_all(scripts.iter().map(offer)).await;
            are_over.set(true);
        };
        let small = async {
            let mut rollbacks = 0;
            while !are_over.get() {
                Tagged::holding(&shop, "UPDATE t SET v = 0 WHERE id = 1").await.decide("rollback").await;
                rollbacks += 1;
            }
            rollbacks
        };
        let ((), rollbacks) = tokio::join!(large, small);
        let grown_mib = (shop.proxy.peak_memory().unwrap() - memory_before) >> 20;
        eprintln!("{kind:?}: grown by {grown_mib} MiB, beside {rollbacks} rollbacks");
        assert!(grown_mib <= BUDGET_MIB + OTHER_MIB, "{kind:?}: the proxy has grown by {grown_mib} MiB");
        assert_eq!(
            (run(&mut direct, totals).await, shop.totals().await),
            (before.clone(), "2 30".to_owned()),
            "{kind:?}"
        );
        assert!(
            shop.proxy.http().counter("atone_proxy_memory_refusals_total").unwrap() >= scripts.len() as u64
        );

        // The whole budget is free again, and a statement that fits is captured and undone.
        wait::until("all charges are released", async || {
            if charged_bytes(&shop) == 0 { Ok(()) } else { Err("some are not") }
        })
        .await;
        // PostgreSQL 18 returns both images of each row. Ten rows are then a reply of 2.2 MB, and their images count three times that.
        let mut fitting = Tagged::holding(&shop, "BEGIN | UPDATE wide SET v = 1 WHERE id <= 10").await;
        assert!(charged_bytes(&shop) > 0, "{kind:?}");
        fitting.run("COMMIT").await.unwrap();
        fitting.decide("rollback").await;
        assert_eq!(run(&mut direct, totals).await, before, "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_idle_session_gives_its_large_buffers_back() {
    const SESSIONS: usize = 20;
    for kind in kinds() {
        let mut shop = start(kind, 1).await;
        let read_committed = if kind.is_postgres() { "SET atone.isolation" } else { "SET @atone_isolation" };
        let long_text = "y".repeat(900_000);
        let script = format!(
            "SELECT REPEAT('x', 3000000) FROM narrow; {read_committed} = 'read_committed'; \
             SELECT REPEAT('x', 3000000) FROM narrow WHERE '{long_text}' <> ''"
        );
        let mut sessions = Vec::new();
        let mut before = 0;
        for number in 0..=SESSIONS {
            let mut session = pooled(&shop).await;
            assert_eq!(run(&mut session, &script).await.len(), 3_000_000);
            sessions.push(session);
            if number == 0 {
                before = shop.proxy.reset_peak_memory().unwrap();
            }
        }
        let each_kib = (shop.proxy.reset_peak_memory().unwrap().saturating_sub(before) / SESSIONS) >> 10;
        eprintln!("{kind:?}: {each_kib} KiB for each idle session");
        assert!(each_kib < 512, "{kind:?}: each idle session keeps {each_kib} KiB");
    }
}

/// Checks the proxy's peak memory since it was `before`.
fn assert_within_budget(shop: &mut Shop, before: usize, what: &str) {
    let grown_mib = shop.proxy.peak_memory().unwrap().saturating_sub(before) >> 20;
    eprintln!("{:?}: {what}: grown by {grown_mib} MiB", shop.kind);
    assert!(
        grown_mib <= BUDGET_MIB + OTHER_MIB,
        "{:?}: {what}: the proxy has grown by {grown_mib} MiB",
        shop.kind
    );
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_row_beyond_the_budget_is_refused_before_it_is_read() {
    for kind in kinds() {
        let mut shop = start(kind, 1).await;
        // Several values, because MariaDB limits each to 16 MB by default.
        let text = if kind.is_postgres() { "TEXT" } else { "LONGTEXT" };
        let names = Vec::from_iter((0..6).map(|at| format!("c{at}")));
        let columns = names.iter().map(|name| format!(", {name} {text}")).collect::<String>();
        let mut direct = shop.direct().await;
        run(&mut direct, &format!("CREATE TABLE film (id INT PRIMARY KEY, v INT{columns})")).await;
        run(&mut direct, "INSERT INTO film (id, v) VALUES (1, 0), (2, 0), (3, 0)").await;
        for name in &names {
            run(&mut direct, &format!("UPDATE film SET {name} = REPEAT('x', 15000000) WHERE id = 2")).await;
        }
        run(&mut direct, "UPDATE film SET c0 = REPEAT('y', 1500000) WHERE id = 3").await;
        Tagged::holding(&shop, "UPDATE film SET v = 1 WHERE id = 1").await.decide("rollback").await;

        let before = shop.proxy.reset_peak_memory().unwrap();
        for write in ["UPDATE film SET v = 1 WHERE id = 2", "DELETE FROM film WHERE v = 0"] {
            let mut session = Tagged::open(&shop, true).await;
            let error = session.run(write).await.map(drop).expect_err(write);
            assert!(is_out_of_memory(&error), "{kind:?}: {write}: {error:?}");
            // The session is still in step with its server, and a large row that fits is captured.
            session.run("DELETE FROM film WHERE id = 3").await.unwrap();
            session.decide("rollback").await;
        }
        assert_within_budget(&mut shop, before, "a row of 90 MB");
        let left =
            run(&mut direct, "SELECT CONCAT(COUNT(*), ' ', SUM(v), ' ', SUM(LENGTH(c0))) FROM film").await;
        assert_eq!(left, "3 0 16500000", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn large_undos_take_turns_and_a_savepoint_frees_its_images() {
    const BATCHES: usize = 16;
    const BATCH: usize = 20;
    for kind in kinds() {
        let mut shop = start(kind, BATCHES * BATCH).await;
        let mut direct = shop.direct().await;
        run(
            &mut direct,
            "INSERT INTO wide SELECT id, 0, REPEAT(LPAD(CONCAT(id), 32, 'x'), 3400) FROM narrow",
        )
        .await;
        let totals = "SELECT CONCAT(COUNT(*), ' ', SUM(v), ' ', SUM(LENGTH(s))) FROM wide";
        let before = run(&mut direct, totals).await;

        // Each try takes over a third of the budget.
        let mut holders = Vec::new();
        for first in (0..BATCHES).map(|batch| batch * BATCH) {
            let delete = format!("DELETE FROM wide WHERE id > {first} AND id <= {}", first + BATCH);
            let tries = format!("SAVEPOINT s | {delete} | ROLLBACK TO SAVEPOINT s | ");
            let tries = tries.repeat(if first == 0 { 6 } else { 0 });
            holders.push(Tagged::holding(&shop, &format!("BEGIN | {tries}{delete} | COMMIT")).await);
        }
        let memory_before = shop.proxy.reset_peak_memory().unwrap();
        join_all(holders.iter_mut().map(|holder| holder.decide("rollback"))).await;
        assert_within_budget(&mut shop, memory_before, "undos at once");
        assert_eq!(run(&mut direct, totals).await, before, "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_text_of_statements_counts_too() {
    const SESSIONS: usize = 20;
    for kind in kinds() {
        let mut shop = start(kind, 1).await;
        let insert = |id: usize, bytes| format!("INSERT INTO wide VALUES ({id}, 0, '{}')", "x".repeat(bytes));
        Tagged::holding(&shop, &insert(0, 1)).await.decide("rollback").await;

        // Together they are ten times the budget. Every second one is in a global transaction.
        let before = shop.proxy.reset_peak_memory().unwrap();
        let offer = async |id: usize| {
            let mut session = Tagged::open(&shop, id.is_multiple_of(2)).await;
            run(&mut session.session, "BEGIN").await;
            session.run(&insert(id, 1)).await.unwrap();
            let error = session.run(&insert(100 + id, 8 << 20)).await.map(drop).unwrap_err();
            assert!(is_out_of_memory(&error), "{kind:?}: {error:?}");
            assert!(
                session.run("COMMIT").await.is_err(),
                "{kind:?}: the transaction goes on without its write"
            );
        };
        join_all((1..=SESSIONS).map(offer)).await;
        assert_within_budget(&mut shop, before, "large texts");
        let mut direct = shop.direct().await;
        assert_eq!(run(&mut direct, "SELECT COUNT(*) FROM wide").await, "0", "{kind:?}");

        // A text that fits runs any number of times, and its charge ends with it.
        let mut session = Tagged::open(&shop, false).await;
        for id in 1..=8 {
            session.run(&insert(id, 2 << 20)).await.unwrap();
        }
        session.run("SELECT 1").await.unwrap();
        wait::until("all charges are released", async || {
            let charged = charged_bytes(&shop);
            if charged == 0 { Ok(()) } else { Err(charged) }
        })
        .await;
    }
}
