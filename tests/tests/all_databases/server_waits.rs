//! A statement that waits for a global lock is cancelled, times out and is not idle, as if it waited for a row lock.
//!
//! Each test combines every kind of statement with every way to send it, and lets all of them wait at once, each for its own table.
//! It does so again without reservations, where the statements wait after they have run, or at their commit.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, run};
use atone_tests::servers::Kind;
use atone_tests::servers::database::SERVICE;
use atone_tests::session::{ServerError, Session};
use atone_tests::{tier, wait};
use futures_util::future::join_all;

/// `#` stands for the statement's table, whose only row is undecided.
const STATEMENTS: [(Purpose, &str); 6] = [
    (Purpose::Writes, "UPDATE # SET v = 7 WHERE id = 1"),
    (Purpose::Writes, "UPDATE # SET v = 7 WHERE v >= 0"),
    (Purpose::Writes, "DELETE FROM # WHERE id = 1"),
    (Purpose::Locks, "SELECT v FROM # WHERE id = 1 FOR UPDATE"),
    // No before image can give a generated column.
    (Purpose::ReadsCommitted, "SELECT twice FROM # WHERE id = 1"),
    (Purpose::Defines, "ALTER TABLE # DROP COLUMN spare"),
];

/// The PostgreSQL sessions that hold the locks on which others wait. The mode leaves out a session that has just been woken,
/// which has its lock in shared mode for a moment.
const WAIT_LOCK_HOLDERS: &str = "SELECT DISTINCT pid FROM pg_locks \
    WHERE locktype = 'advisory' AND objsubid = 2 AND granted AND mode = 'ExclusiveLock'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Writes,
    Locks,
    ReadsCommitted,
    Defines,
}

#[derive(Debug)]
struct Case {
    table: String,
    purpose: Purpose,
    sql: String,
    is_global: bool,
    is_in_block: bool,
    is_prepared: bool,
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (number, (purpose, sql)) in STATEMENTS.into_iter().enumerate() {
        for form in (0..8).filter(|form| tier::is_full() || (form + number) % 3 == 0) {
            let [is_global, is_in_block, is_prepared] = [1, 2, 4].map(|bit| form & bit != 0);
            // DDL within a block would close the whole database, and so keep the other statements waiting for another reason.
            if purpose != Purpose::Defines || !is_global && !is_in_block {
                let table = format!("w{number}_{form}");
                cases.push(Case {
                    sql: sql.replace('#', &table),
                    table,
                    purpose,
                    is_global,
                    is_in_block,
                    is_prepared,
                });
            }
        }
    }
    cases
}

fn kinds() -> Vec<Kind> {
    tier::pick(
        vec![Kind::Maria, Kind::MySql, Kind::Pg15],
        vec![Kind::Maria, Kind::MySql, Kind::Pg15, Kind::Pg18],
    )
}

/// Starts a shop with the cases' tables.
async fn start(kind: Kind, has_reservations: bool) -> Shop {
    let mut shop = Shop::start(kind).await;
    shop.proxy.add_top_level_key("lock_wait_timeout_ms = 600000").unwrap();
    shop.proxy.restart_with(if has_reservations { "" } else { "proxy.reserve=fail" }).unwrap();
    let mut direct = shop.direct().await;
    for Case { table, .. } in cases() {
        let create = format!(
            "CREATE TABLE {table} (id INT PRIMARY KEY, v INT, spare INT, twice INT GENERATED ALWAYS AS (2 * v) STORED); \
             INSERT INTO {table} (id, v, spare) VALUES (1, 0, 0)"
        );
        run(&mut direct, &create).await;
    }
    shop
}

/// A transaction that has changed the row of each case.
async fn hold(shop: &Shop, cases: &[Case]) -> Tagged {
    let writes =
        Vec::from_iter(cases.iter().map(|case| format!("UPDATE {} SET v = 1 WHERE id = 1", case.table)));
    Tagged::holding(shop, &format!("BEGIN | {} | COMMIT", writes.join(" | "))).await
}

/// Runs a case to its end in a session with this setting.
async fn attempt(shop: &Shop, case: &Case, setting: Option<&str>) -> Result<(), ServerError> {
    let mut waiter = Tagged::open(shop, case.is_global).await;
    if case.purpose == Purpose::ReadsCommitted {
        let name = if shop.kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
        run(&mut waiter.session, &format!("SET {name} = 'read_committed'")).await;
    }
    if let Some(setting) = setting {
        run(&mut waiter.session, setting).await;
    }
    if case.is_in_block {
        waiter.run("BEGIN").await?;
    }
    let sql = waiter.tagged(&case.sql);
    let mut result = if case.is_prepared {
        waiter.session.execute(&sql).await
    } else {
        waiter.session.query(&sql).await.map(drop)
    };
    if case.is_in_block && result.is_ok() {
        result = waiter.run("COMMIT").await.map(drop);
    }

    // The session is still in step with its server.
    run(&mut waiter.session, "ROLLBACK").await;
    assert_eq!(run(&mut waiter.session, "SELECT 42").await, "42", "{case:?}");
    waiter.decide(if result.is_ok() { "commit" } else { "rollback" }).await;
    result
}

/// Waits until a session waits on the server that is not among the `known` ones, and returns its id.
async fn await_waiting_session(direct: &mut Session, kind: Kind, known: &[String]) -> String {
    let waiting = match kind.is_postgres() {
        true => "SELECT pid FROM pg_stat_activity WHERE wait_event = 'advisory' AND usename",
        false => "SELECT id FROM information_schema.processlist WHERE state = 'User lock' AND user",
    };
    // The service account takes such locks too.
    let waiting = format!("{waiting} <> '{}'", SERVICE.0);
    wait::until("a further session waits on the server", async || {
        let ids = direct.query(&waiting).await.unwrap().concat();
        ids.into_iter().find(|id| !known.contains(id)).ok_or(known.len())
    })
    .await
}

/// Asserts that each case has failed with one of these codes, and has changed nothing.
async fn assert_failed(shop: &Shop, cases: &[Case], results: Vec<Result<(), ServerError>>, codes: &[&str]) {
    let mut direct = shop.direct().await;
    for (case, result) in cases.iter().zip(results) {
        let place = format!("{:?}, {case:?}: {result:?}", shop.kind);
        let (code, message) = result.expect_err(&place);
        // MySQL's drivers expect the transaction to survive those errors. Where it has not, the code says so.
        let has_ended_block = !shop.kind.is_postgres() && case.is_in_block && code == "1213";
        assert!(
            (codes.contains(&code.as_str()) || has_ended_block)
                && message.contains("waited for a global lock"),
            "{place}"
        );
        assert_eq!(run(&mut direct, &format!("SELECT v, spare FROM {}", case.table)).await, "0 0", "{place}");
    }
}

async fn cancel_past_the_proxy(shop: &Shop) {
    let cases = cases();
    let mut holder = hold(shop, &cases).await;
    let cancel = async {
        let mut direct = shop.direct().await;
        let mut cancelled = Vec::new();
        for _ in &cases {
            let id = await_waiting_session(&mut direct, shop.kind, &cancelled).await;
            if shop.kind.is_postgres() {
                let holders = direct.query(WAIT_LOCK_HOLDERS).await.unwrap();
                assert_eq!(
                    holders.len(),
                    1,
                    "one connection of the service account serves all waits: {holders:?}"
                );
                run(&mut direct, &format!("SELECT pg_cancel_backend({id})")).await;
            } else {
                run(&mut direct, &format!("KILL QUERY {id}")).await;
            }
            cancelled.push(id);
        }
    };
    let (results, ()) = tokio::join!(join_all(cases.iter().map(|case| attempt(shop, case, None))), cancel);
    holder.decide("rollback").await;
    assert_failed(shop, &cases, results, &["57014", "1317"]).await;
}

async fn exceed_the_statement_timeout(shop: &Shop) {
    let (setting, code) = match shop.kind {
        Kind::Maria => ("SET max_statement_time = 1", "1969"),
        Kind::MySql => ("SET max_execution_time = 1000", "3024"),
        Kind::Pg15 | Kind::Pg18 => ("SET statement_timeout = '1s'", "57014"),
    };
    let mut cases = cases();
    // MySQL's timeout applies only to a SELECT.
    cases.retain(|case| shop.kind != Kind::MySql || case.sql.starts_with("SELECT"));
    let mut holder = hold(shop, &cases).await;
    let results = join_all(cases.iter().map(|case| attempt(shop, case, Some(setting)))).await;
    holder.decide("rollback").await;
    assert_failed(shop, &cases, results, &[code]).await;
}

/// Each wait lasts until its own limit of 3 s, and its session goes on.
async fn outlast_the_idle_timeouts(shop: &Shop) {
    let setting = |case: &Case| match shop.kind {
        Kind::Maria => "SET @atone_lock_wait_ms = 3000, wait_timeout = 2, idle_transaction_timeout = 2",
        Kind::MySql if case.sql.starts_with("SELECT") => "SET @atone_lock_wait_ms = 3000, wait_timeout = 2",
        Kind::MySql => "SET @atone_lock_wait_ms = 3000, wait_timeout = 2, max_execution_time = 1000",
        Kind::Pg15 | Kind::Pg18 => {
            "SET atone.lock_wait = '3s'; SET idle_session_timeout = '2s'; SET idle_in_transaction_session_timeout = '2s'"
        }
    };
    let cases = cases();
    let _holder = hold(shop, &cases).await;
    let results = join_all(cases.iter().map(|case| attempt(shop, case, Some(setting(case))))).await;
    for (case, result) in cases.iter().zip(results) {
        let has_timed_out = result.as_ref().is_err_and(|(_, message)| message.contains("lock wait timeout"));
        assert!(has_timed_out, "{:?}, {case:?}: {result:?}", shop.kind);
    }
}

async fn end_waits_in_each_way(has_reservations: bool) {
    for kind in kinds() {
        let shop = start(kind, has_reservations).await;
        let steps = async {
            cancel_past_the_proxy(&shop).await;
            exceed_the_statement_timeout(&shop).await;
            outlast_the_idle_timeouts(&shop).await;
        };
        let ended = tokio::time::timeout(3 * wait::TIMEOUT, steps).await;
        ended.unwrap_or_else(|_| panic!("{kind:?}: a wait has not ended"));
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_server_reaches_a_wait_before_the_statement() {
    end_waits_in_each_way(true).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_server_reaches_a_wait_after_the_statement() {
    end_waits_in_each_way(false).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_timeout_in_the_statements_text_ends_its_wait() {
    for (kind, sql, code) in [
        (Kind::Maria, "SELECT v FROM t WHERE id = 1 FOR UPDATE WAIT 1", "1205"),
        (Kind::Maria, "SET STATEMENT max_statement_time = 0.5 FOR UPDATE t SET v = 7 WHERE id = 1", "1969"),
        (Kind::MySql, "SELECT /*+ MAX_EXECUTION_TIME(500) */ v FROM t WHERE id = 1 FOR UPDATE", "3024"),
    ] {
        let shop = Shop::start(kind).await;
        let _holder = Tagged::holding(&shop, "UPDATE t SET v = 11 WHERE id = 1").await;
        let mut waiter = Tagged::open(&shop, false).await;
        waiter.run("SET @atone_lock_wait_ms = 600000, innodb_lock_wait_timeout = 600").await.unwrap();
        let failed = tokio::time::timeout(wait::TIMEOUT, waiter.run(sql)).await.expect(sql).unwrap_err();
        assert_eq!(failed.0, code, "{sql}: {failed:?}");
        assert_eq!(shop.totals().await, "2 31");
    }
}

/// What a session can see of its last statement, and of its settings.
async fn traces(session: &mut Session, kind: Kind, question: usize) -> String {
    let questions = match kind.is_postgres() {
        true => [
            "SHOW lock_timeout",
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
        ],
        false => ["SHOW WARNINGS", "SELECT ROW_COUNT()"],
    };
    run(session, questions[question]).await
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_wait_leaves_no_trace_in_the_session() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let (setting, write) = match kind.is_postgres() {
            true => ("SET lock_timeout = '77s'", "UPDATE t SET v = 7 WHERE id = 1"),
            false => ("SET sql_mode = ''", "UPDATE t SET v = '7 lamps' WHERE id = 1"),
        };
        for failpoint in ["", "proxy.reserve=fail"] {
            shop.proxy.restart_with(failpoint).unwrap();
            for form in 0..8 {
                let [is_global, is_in_block, question] = [1, 2, 4].map(|bit| form & bit != 0);
                let mut direct = shop.direct().await;
                run(&mut direct, &format!("UPDATE t SET v = 0; {setting}; BEGIN; {write}")).await;
                let expected = traces(&mut direct, kind, question.into()).await;
                run(&mut direct, "ROLLBACK").await;

                let mut holder = Tagged::holding(&shop, "UPDATE t SET v = 1 WHERE id = 1").await;
                let mut waiter = Tagged::open(&shop, is_global).await;
                run(&mut waiter.session, setting).await;
                let place = format!("{kind:?}, form {form}, {failpoint}");
                let work = async {
                    waiter
                        .run(&if is_in_block { format!("BEGIN | {write}") } else { write.to_owned() })
                        .await
                        .expect(&place);
                    let found = traces(&mut waiter.session, kind, question.into()).await;
                    waiter.run("COMMIT").await.expect(&place);
                    found
                };
                let commit = async {
                    await_waiting_session(&mut direct, kind, &[]).await;
                    holder.decide("commit").await;
                };
                let (found, ()) = tokio::join!(work, commit);
                waiter.decide("commit").await;
                assert_eq!(found, expected, "{place}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_wait_outlasts_the_connection_that_holds_its_lock() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let shop = Shop::start(kind).await;
        let mut holder = Tagged::holding(&shop, "UPDATE t SET v = 11 WHERE id = 1").await;
        let mut waiter = Tagged::open(&shop, false).await;
        let mut admin = shop.admin().await;
        let end_connection = async {
            await_waiting_session(&mut admin, kind, &[]).await;
            let find = match kind.is_postgres() {
                true => WAIT_LOCK_HOLDERS,
                false => {
                    "SELECT IS_USED_LOCK(REGEXP_SUBSTR(info, 'atone.wait.[0-9]+')) FROM information_schema.processlist WHERE state = 'User lock'"
                }
            };
            let first = run(&mut admin, find).await;
            let end = if kind.is_postgres() {
                format!("SELECT pg_terminate_backend({first})")
            } else {
                format!("KILL {first}")
            };
            run(&mut admin, &end).await;
            wait::until("another connection holds a lock for the session", async || {
                let now = run(&mut admin, find).await;
                if now.parse::<u64>().is_ok() && now != first { Ok(()) } else { Err(now) }
            })
            .await;
            holder.decide("rollback").await;
        };
        tokio::join!(waiter.run("UPDATE t SET v = v + 5 WHERE id = 1"), end_connection).0.unwrap();
        assert_eq!(shop.totals().await, "2 35", "{kind:?}");
    }
}
