//! The statements that a server runs for a warm TPC-C New-Order, whose application sends 49, and for an undo.

use crate::shop::{Shop, pooled, run};
use atone_tests::form::tagged;
use atone_tests::postgres::{Raw, script::play_in};
use atone_tests::servers::{Database, Kind, database::APP, postgres::SHOP};
use atone_tests::session::Session;
use std::fmt::Write as _;

const TABLES: &str = "CREATE TABLE district (w INT, d INT, next_id INT, PRIMARY KEY (w, d)); \
    CREATE TABLE orders (d INT, o INT, customer INT, PRIMARY KEY (d, o), UNIQUE (d, customer, o)); \
    CREATE TABLE new_order (d INT, o INT, PRIMARY KEY (d, o)); \
    CREATE TABLE line (d INT, o INT, n INT, item INT, PRIMARY KEY (d, o, n)); \
    CREATE TABLE stock (w INT, item INT, quantity INT, PRIMARY KEY (w, item)); \
    INSERT INTO district VALUES (1, 1, 1); \
    INSERT INTO stock VALUES (1,0,0), (1,1,0), (1,2,0), (1,3,0), (1,4,0), (1,5,0), (1,6,0), (1,7,0), (1,8,0), (1,9,0)";

/// The sequential scans of the catalogs that hold a table's definition, in this transaction.
const CATALOG_SCANS: &str = "SELECT sum(pg_stat_get_xact_numscans(catalog)) \
    FROM unnest('{pg_class,pg_namespace,pg_attribute,pg_attrdef,pg_constraint,pg_index}'::regclass[]) catalog";

/// The statements of its two branches.
fn new_order(order: u32) -> [Vec<String>; 2] {
    let take = |item| {
        [
            "SELECT v FROM t WHERE id = 1".to_owned(),
            format!("SELECT quantity FROM stock WHERE w = 1 AND item = {item} FOR UPDATE"),
            format!("UPDATE stock SET quantity = {order} WHERE w = 1 AND item = {item}"),
        ]
    };
    let head = [
        "SELECT v FROM t WHERE id = 1".to_owned(),
        "SELECT next_id FROM district WHERE w = 1 AND d = 1 FOR UPDATE".to_owned(),
        format!("UPDATE district SET next_id = {order} WHERE w = 1 AND d = 1"),
        format!("INSERT INTO orders (d, o, customer) VALUES (1, {order}, 7)"),
        format!("INSERT INTO new_order (d, o) VALUES (1, {order})"),
    ];
    let lines = (0..10).map(|n| format!("INSERT INTO line (d, o, n, item) VALUES (1, {order}, {n}, {n})"));
    [(0..10).flat_map(take).collect(), head.into_iter().chain(lines).collect()]
}

/// Runs the branches of a new transaction, with `probe` at the start and the end of each. Returns the xid and its results.
async fn write(
    session: &mut Session,
    branches: &[Vec<String>],
    probe: Option<&str>,
) -> (String, Vec<String>) {
    let (xid, mut probed) = (run(session, "SELECT atone_create()").await, Vec::new());
    for statements in branches {
        run(session, "BEGIN").await;
        for statement in probe.into_iter().chain(statements.iter().map(String::as_str)).chain(probe) {
            let result = run(session, &tagged(statement, &xid)).await;
            probed.extend((Some(statement) == probe).then_some(result));
        }
        run(session, "COMMIT").await;
    }
    (xid, probed)
}

async fn decide(session: &mut Session, decision: &str, xid: &str) {
    let status = run(session, &format!("SELECT atone_{decision}('{xid}')")).await;
    assert!(["committed", "rolled_back"].contains(&&*status), "{status}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mysql() {
    let shop = Shop::start(Kind::MySql).await;
    run(&mut shop.direct().await, TABLES).await;
    let (session, mut admin) = (&mut pooled(&shop).await, shop.admin().await);
    let thread = run(session, "SELECT PS_CURRENT_THREAD_ID()").await;
    let counts = format!(
        "SELECT SUM(COUNT_STAR), SUM(COUNT_STAR * (EVENT_NAME = 'statement/sql/select')) \
         FROM performance_schema.events_statements_summary_by_thread_by_event_name WHERE THREAD_ID = {thread}"
    );
    let mut sent = Vec::new();
    for order in 1..=4 {
        let (xid, _) = write(session, &new_order(order), None).await;
        // The last order shows that the images are right.
        decide(session, if order < 4 { "commit" } else { "rollback" }, &xid).await;
        let row = admin.query(&counts).await.unwrap().concat();
        sent.push([0, 1].map(|at| row[at].parse::<u32>().unwrap()));
    }
    let [all, selects] = [0, 1].map(|at| sent[2][at] - sent[1][at]);
    // Besides the client's 22: one at the commit for each of the 5 tables. The locking reads return the before images.
    assert_eq!(selects, 22 + 5);
    assert!(all <= 59, "{all}");
    let state =
        "SELECT SUM(quantity), (SELECT next_id FROM district), (SELECT COUNT(*) FROM line) FROM stock";
    assert_eq!(session.query(state).await.unwrap().concat(), ["30", "3", "30"]);
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgres() {
    let options = ["log_statement=all", "log_line_prefix=%u %p "];
    let mut shop = Shop::on(Database::start_with_options(Kind::Pg18, &options).unwrap()).await;
    run(&mut shop.direct().await, TABLES).await;
    let (session, log) = (&mut pooled(&shop).await, shop.database().dir().join("log"));
    let logged = || {
        let text = std::fs::read_to_string(&log).unwrap();
        Vec::from_iter(text.lines().filter(|line| line.contains(" LOG:  ")).map(str::to_owned))
    };
    let mut warm = Vec::new();
    for order in 1..=3 {
        let before = logged().len();
        let (xid, _) = write(session, &new_order(order), None).await;
        warm = logged().split_off(before);
        decide(session, "commit", &xid).await;
    }
    let statements = warm.iter().filter(|line| line.starts_with("app ")).count();
    // Besides its periodic queries, the service account could read a table's version, or before images.
    let is_for_branch =
        |line: &&String| line.contains("(SELECT $1 UNION ALL") || line.contains("record_send");
    let queries = warm.iter().filter(|line| line.starts_with("service ")).filter(is_for_branch).count();
    // Two undo records, and the version of each table. So the row counters are not read.
    assert_eq!((statements, queries), (49 + 2 + 5, 0));
    let (xid, scans) = write(session, &new_order(100), Some(CATALOG_SCANS)).await;
    assert_eq!((&scans[0], &scans[2]), (&scans[1], &scans[3]));
    decide(session, "rollback", &xid).await;

    // These counts are those of the service account's undo. `branch_costs` also counts that of an owner.
    shop.restart_with("trusted_owners = ['app']");
    let session = &mut pooled(&shop).await;
    let branch =
        ["UPDATE t SET v = v + 1 WHERE id = 1", "INSERT INTO line VALUES (2, 2, 2, 2)"].map(str::to_owned);
    let (xid, _) = write(session, &[branch.to_vec()], None).await;
    let before = logged().len();
    decide(session, "rollback", &xid).await;
    let lines = logged().split_off(before);
    let begin = lines.iter().position(|line| line.contains("BEGIN; SET LOCAL")).unwrap();
    let own =
        lines[begin..].iter().filter(|line| line.split("LOG:").next() == lines[begin].split("LOG:").next());
    let undo = Vec::from_iter(own.take_while(|line| !line.ends_with("COMMIT")));
    assert!(undo.len() < 11, "without COMMIT: {undo:#?}");
}

/// Runs a statement as a driver does: prepared under its tag, with its numbers as parameters.
async fn run_prepared(session: &mut Raw, statement: &str, xid: &str) {
    let mut text = String::new();
    let mut values = Vec::new();
    for part in statement.split_inclusive(|c: char| !c.is_ascii_digit()) {
        let (digits, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
        if !digits.is_empty() {
            values.push(digits);
            write!(text, "${}", values.len()).unwrap();
        }
        text += rest;
    }
    let types = vec!["23"; values.len()].join(",");
    let script = format!("P - [{types}] {}\nB - - {}\nD P -\nE -\nS", tagged(&text, xid), values.join(" | "));
    let log = play_in(session, &script).await.unwrap();
    assert!(!log.iter().any(|line| line.starts_with("  E")), "{statement}: {log:?}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgres_a_warm_prepared_branch_makes_no_catalog_query() {
    for kind in Kind::postgres_versions() {
        let options = ["log_statement=all", "log_line_prefix=%u %p "];
        let shop = Shop::on(Database::start_with_options(kind, &options).unwrap()).await;
        run(&mut shop.direct().await, TABLES).await;
        let connected = Raw::connect(shop.proxy.port(kind), APP, SHOP, &[("search_path", "shop")]).await;
        let session = &mut connected.unwrap().gathering();
        let log = shop.database().dir().join("log");
        let logged = || std::fs::read_to_string(&log).unwrap();

        let mut warm = String::new();
        // The service account reads a table's version, or its definition before it reads before images.
        let reads_catalog =
            |log: &str| log.contains("(SELECT $1 UNION ALL") || log.contains("t.oid = to_regclass");
        // Each connection of the service account must become warm too.
        for order in 1..=30 {
            let before = logged().len();
            let xid = session.one("SELECT atone_create()").await.unwrap();
            for statements in new_order(order) {
                session.query("BEGIN").await.unwrap();
                for statement in statements {
                    run_prepared(session, &statement, &xid).await;
                }
                session.query("COMMIT").await.unwrap();
            }
            warm = logged().split_off(before);
            assert_eq!(session.one(&format!("SELECT atone_commit('{xid}')")).await.unwrap(), "committed");
            if order >= 4 && !reads_catalog(&warm) {
                break;
            }
        }
        assert!(!reads_catalog(&warm), "{kind:?}: {warm}");
        // The session has run the application's statements and two inserts of undo records.
        let statements = warm.lines().filter(|line| line.starts_with("app ") && line.contains(" LOG:  "));
        assert_eq!(statements.count(), 49 + 2, "{kind:?}: {warm}");
    }
}

/// The image that a locking read has taken is used only while it is current.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_locked_row_is_restored_whatever_came_between() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let session = &mut pooled(&shop).await;
        run(session, "CREATE TABLE named (id VARCHAR(9) PRIMARY KEY, v INT)").await;
        run(session, "INSERT INTO named VALUES ('a', 1), ('b', 2)").await;
        let (lock, add) =
            ("SELECT v FROM named WHERE id = 'a' FOR UPDATE", "UPDATE named SET v = v + 10 WHERE id = 'a'");
        let cases: [&[&str]; 6] = [
            &[add],
            &[lock, add, add],
            &[lock, "UPDATE named SET v = 5 WHERE id = 'A'", "DELETE FROM named WHERE id = 'a'"],
            &[
                lock,
                "UPDATE named SET v = 5 WHERE id = 'a' AND v = 0",
                "UPDATE named SET v = 6 WHERE id = 'b'",
            ],
            &["SAVEPOINT s", add, lock, "ROLLBACK TO s", "UPDATE named SET v = 6 WHERE id = 'b'", add],
            &[lock, "DELETE FROM named WHERE v = 1", "INSERT INTO named VALUES ('a', 7)", add],
        ];
        for case in cases {
            let (xid, _) = write(session, &[case.iter().map(|sql| (*sql).to_owned()).collect()], None).await;
            decide(session, "rollback", &xid).await;
            let rows = session.query("SELECT * FROM named ORDER BY id").await.unwrap();
            assert_eq!(rows.concat(), ["a", "1", "b", "2"], "{case:?}");
        }
    }
}
