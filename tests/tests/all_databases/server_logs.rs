//! The server's logs and process list show no whole xid, because that is enough to roll a transaction back.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, run};
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;

/// Each way to carry an xid in a comment.
const COMMENTS: [&str; 4] = [
    "/*atone_xid='XID'*/",
    "/*tracestate='a%3Db%2Catone%3DXID'*/",
    "/* baggage='atone.xid%3DXID' */",
    "-- atone_xid=XID\n",
];

/// Each statement has a comment in place of `@`. They take the relay, the capture and the checks of reads, and some fail.
const STATEMENTS: [&str; 10] = [
    "SELECT 1 @",
    "@ SELECT v FROM t WHERE id = 1",
    "UPDATE t SET v = v + 1 @ WHERE id = 1",
    "INSERT INTO t (id) VALUES (1) @",
    "DELETE FROM t WHERE v > 1000; @",
    "SELECT v FROM t WHERE id = 2 FOR UPDATE @",
    "SELECT nothing FROM t @",
    "UPDATE t SET v = 1 WHERE id = 2 @; SELECT 2 @",
    "SELECT 'caf\u{e9}\\\\' @",
    "SELEKT @",
];

/// A server that logs every statement, and the log's text so far.
async fn logging_shop(kind: Kind) -> (Shop, impl Fn(&Shop) -> String) {
    let options: &[&str] = if kind.is_postgres() {
        &["log_statement=all", "log_parameter_max_length=0"]
    } else {
        &["--general-log", "--general-log-file=statements.log"]
    };
    let shop = Shop::on(Database::start_with_options(kind, options).unwrap()).await;
    let file = if kind.is_postgres() { "log" } else { "data/statements.log" };
    (shop, move |shop: &Shop| {
        String::from_utf8_lossy(&std::fs::read(shop.database().dir().join(file)).unwrap()).into_owned()
    })
}

#[tokio::test]
async fn the_server_gets_no_secret_in_a_tag() {
    for kind in kinds() {
        let (shop, log) = logging_shop(kind).await;
        let Tagged { mut session, xid } = Tagged::open(&shop, true).await;
        for (statement, comment) in STATEMENTS.iter().flat_map(|one| COMMENTS.map(|comment| (one, comment))) {
            let sql = statement.replace('@', &comment.replace("XID", &xid));
            for (begin, end) in [("SELECT 0", "SELECT 0"), ("BEGIN", "COMMIT")] {
                run(&mut session, begin).await;
                // Some of them fail on purpose.
                let _ = session.query(&sql).await;
                let _ = session.execute(&sql).await;
                run(&mut session, end).await;
            }
        }
        if let Session::Postgres(client) = &session {
            let setting = format!("SET LOCAL atone.xid = '{xid}'");
            client
                .batch_execute(&format!("BEGIN; {setting}; DELETE FROM t WHERE id = 9; COMMIT; BEGIN"))
                .await
                .unwrap();
            client.batch_execute(&format!("SELECT set_config('atone.xid', '{xid}', true)")).await.unwrap();
            let row = client.query_one("SELECT set_config('atone.xid', $1, true)", &[&xid]).await.unwrap();
            assert_eq!(row.get::<_, &str>(0), format!("{}xxxxxxxxxxxx", &xid[..14]));
            client.batch_execute("COMMIT").await.unwrap();
        }
        assert_ne!(shop.totals().await, "2 30");
        run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await;
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");

        // MySQL's log of all statements has those on the undo table.
        let log = log(&shop);
        let leaks = log
            .lines()
            .filter(|line| line.contains(&xid) && (kind.is_postgres() || !line.contains("undo_log")));
        assert_eq!(Vec::from_iter(leaks.take(5)), [""; 0], "{kind:?}");
        assert!(log.contains(&format!("{}xxxxxxxxxxxx", &xid[..14])), "{kind:?}");
    }
}

#[tokio::test]
async fn an_xid_as_data_stays_whole() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let mut request = Tagged::open(&shop, true).await;
        let value = format!("/*atone_xid={}*/", request.xid);
        request.run(&format!("UPDATE t SET s = '{value}' WHERE id = 1")).await.unwrap();
        request
            .session
            .execute(&request.tagged(&format!("UPDATE t SET s = '{value}' WHERE id = 2")))
            .await
            .unwrap();
        assert_eq!(run(&mut shop.direct().await, "SELECT DISTINCT s FROM t").await, value, "{kind:?}");
        if let Session::Postgres(client) = &request.session {
            client.batch_execute("BEGIN").await.unwrap();
            let row = client
                .query_one("SELECT set_config('atone.xid', $1, true), $1", &[&request.xid])
                .await
                .unwrap();
            assert_eq!(row.get::<_, &str>(1), request.xid);
        }
    }
}

#[tokio::test]
async fn a_failing_insert_of_the_undo_record_logs_no_xid() {
    const WRITE: &str = "UPDATE t SET v = 0";
    let mut shop = Shop::start(Kind::Pg15).await;
    let assert_no_leak = |shop: &Shop, error: &str, xid: &str| {
        let log = std::fs::read_to_string(shop.database().dir().join("log")).unwrap();
        assert!(log.contains(error) && !log.contains(xid), "{log}");
    };

    // A rollback overtakes the branch, whose record then meets the guard.
    shop.proxy.restart_with_hold_at("proxy.before_local_commit").unwrap();
    let mut job = Tagged::open(&shop, true).await;
    let mut request = Tagged { xid: job.xid.clone(), ..Tagged::open(&shop, false).await };
    shop.proxy.hold();
    let rollback = async {
        shop.proxy.await_held(1).await;
        request.decide("rollback").await;
        shop.proxy.release();
    };
    tokio::join!(job.run(WRITE), rollback).0.unwrap_err();
    assert_no_leak(&shop, "duplicate key value", &job.xid);

    run(&mut shop.admin().await, "REVOKE INSERT ON atone.undo_log FROM PUBLIC").await;
    let mut request = Tagged::open(&shop, true).await;
    request.run(WRITE).await.unwrap_err();
    assert_no_leak(&shop, "permission denied for table undo_log", &request.xid);
}
