//! An application that ignores Atone's errors, and then commits.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, run};
use atone_tests::wait;
use serde_json::json;

const HELD: &str = "UPDATE t SET v = v + 1 WHERE id = 1";
const FREE: &str = "UPDATE t SET v = v + 1 WHERE id = 2";
const INSERT: &str = "INSERT INTO t VALUES (3, 100, 'x')";
/// In a script, the holder of row 1 rolls back here.
const RELEASE: &str = "release";

/// A strict transaction whose session has a short lock wait.
async fn strict(shop: &Shop) -> Tagged {
    let mut request = Tagged::open(shop, false).await;
    let wait =
        if shop.kind.is_postgres() { "SET atone.lock_wait = 100" } else { "SET @atone_lock_wait_ms = 100" };
    request.xid =
        run(&mut request.session, &format!("{wait}; SELECT atone_create('request', 600000, 'strict')")).await;
    request
}

/// The status, or the error's message.
async fn commit(request: &mut Tagged) -> String {
    match request.session.query(&format!("SELECT atone_commit('{}')", request.xid)).await {
        Ok(rows) => rows.concat().concat(),
        Err((_, message)) => message,
    }
}

async fn reset(shop: &Shop) {
    run(&mut shop.direct().await, "DELETE FROM t WHERE id > 2; UPDATE t SET v = id * 10").await;
}

pub(crate) async fn check(shop: &mut Shop) {
    // First, because a crash soon after an open branch rolls back for another reason.
    a_restart_forgets_no_failed_write(shop).await;
    let named = "(lock wait timeout) and was not repeated: UPDATE t SET v = v + ? WHERE id = ?";
    let nowait = "SELECT v FROM t WHERE id = 1 FOR UPDATE NOWAIT";
    let other_value = "UPDATE t SET v = v + 5 WHERE id = 1";
    // The statements, the commit's answer, and the table afterwards.
    let cases: [(&[&str], &str, &str); 10] = [
        (&[INSERT, HELD], named, "2 30"),
        (&[HELD, FREE], named, "2 30"),
        (&[INSERT, HELD, RELEASE, other_value], "committed", "3 135"),
        (&[HELD, RELEASE, "BEGIN", HELD, "ROLLBACK"], named, "2 30"),
        (
            &["BEGIN", INSERT, HELD, "ROLLBACK", RELEASE, HELD],
            "not repeated: INSERT INTO t VALUES (?)",
            "2 30",
        ),
        (
            &["BEGIN", INSERT, HELD, "ROLLBACK", RELEASE, "BEGIN", INSERT, HELD, "COMMIT"],
            "committed",
            "3 131",
        ),
        (&[INSERT, "SELECT v FROM t WHERE id = 1 FOR UPDATE"], "not repeated: SELECT v FROM t", "2 30"),
        (&[INSERT, nowait], "committed", "3 130"),
        (&[INSERT, "TRUNCATE t"], "(refused) and was not repeated: TRUNCATE t", "2 30"),
        // The database's own errors are the application's business.
        (&[INSERT, INSERT], "committed", "3 130"),
    ];
    for (at, (script, answer, totals)) in cases.into_iter().enumerate() {
        let (mut holder, mut request) = (Tagged::holding(shop, HELD).await, strict(shop).await);
        for sql in script {
            match *sql {
                RELEASE => holder.decide("rollback").await,
                _ if at % 2 == 1 && sql.starts_with(['U', 'I']) => {
                    let _ = request.session.execute(&format!("{sql} /*atone_xid='{}'*/", request.xid)).await;
                }
                _ => drop(request.run(sql).await),
            }
        }
        holder.decide("rollback").await;
        let committed = commit(&mut request).await;
        assert!(committed.contains(answer), "{:?} {script:?}: {committed}", shop.kind);
        assert_eq!(shop.totals().await, totals, "{:?} {script:?}", shop.kind);
        reset(shop).await;
    }
    only_a_strict_transaction_is_concerned(shop).await;
    a_failed_autocommit_write_is_not_its_own_repetition(shop).await;
    if shop.kind.is_postgres() {
        a_branch_whose_commit_fails_may_be_repeated(shop).await;
    }
}

async fn only_a_strict_transaction_is_concerned(shop: &Shop) {
    let (mut holder, mut request) = (Tagged::holding(shop, HELD).await, strict(shop).await);
    let (_, message) = request.session.query("SELECT atone_create('x', 1000, 'strictly')").await.unwrap_err();
    assert!(message.contains("'strict'"), "{message}");
    for (strict, code) in [(false, 200), (true, 409)] {
        let api = shop.proxy.coordinator_api();
        let begun = api.post("/v1/transactions", &json!({ "strict": strict })).unwrap().1;
        request.xid = begun["xid"].as_str().unwrap().to_owned();
        request.run(HELD).await.unwrap_err();
        assert_eq!(api.commit(&request.xid).unwrap().0, code, "{:?}", shop.kind);
    }
    wait::until("the timeout says that the holder is idle", async || {
        let (_, message) = strict(shop).await.run(HELD).await.unwrap_err();
        if message.contains("(active: idle for ") { Ok(()) } else { Err(message) }
    })
    .await;
    // The holder goes on, as it does once the first waiter has timed out.
    holder.run(HELD).await.unwrap();
    let (_, message) = strict(shop).await.run(HELD).await.unwrap_err();
    assert!(message.contains("set max_concurrency"), "{:?}: {message}", shop.kind);
    holder.decide("rollback").await;
}

/// Write skew makes the second COMMIT fail after its branch is registered. The transactions are not strict.
async fn a_branch_whose_commit_fails_may_be_repeated(shop: &Shop) {
    for (repeats, answer) in [(false, "(its local commit failed)"), (true, "committed")] {
        let work = |id| {
            format!(
                "BEGIN ISOLATION LEVEL SERIALIZABLE | SELECT sum(v) FROM t | UPDATE t SET v = 0 WHERE id = {id}"
            )
        };
        let (mut first, mut second) =
            (Tagged::holding(shop, &work(1)).await, Tagged::holding(shop, &work(2)).await);
        first.run("COMMIT").await.unwrap();
        first.decide("commit").await;
        assert_eq!(second.run("COMMIT").await.unwrap_err().0, "40001");
        if repeats {
            second.run(&format!("{} | COMMIT", work(2))).await.unwrap();
        }
        let committed = commit(&mut second).await;
        assert!(committed.contains(answer), "{committed}");
        reset(shop).await;
    }
}

/// The database refuses the undo record, so the commit fails after its branch is registered.
async fn a_failed_autocommit_write_is_not_its_own_repetition(shop: &Shop) {
    let (refuse, accept) = if shop.kind.is_postgres() {
        (
            "ALTER TABLE atone.undo_log ADD CONSTRAINT refuse CHECK (false) NOT VALID",
            "ALTER TABLE atone.undo_log DROP CONSTRAINT refuse",
        )
    } else {
        (
            "CREATE TRIGGER atone.refuse BEFORE INSERT ON atone.undo_log FOR EACH ROW SIGNAL SQLSTATE '45000'",
            "DROP TRIGGER atone.refuse",
        )
    };
    let mut admin = shop.admin().await;
    for (is_prepared, repeats) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut request = Tagged::holding(shop, INSERT).await;
        let write = request.tagged(FREE);
        admin.query(refuse).await.unwrap();
        let has_failed = if is_prepared {
            request.session.execute(&write).await.is_err()
        } else {
            request.session.query(&write).await.is_err()
        };
        admin.query(accept).await.unwrap();
        assert!(has_failed, "{:?}", shop.kind);
        if repeats {
            request.run(FREE).await.unwrap();
        }
        let (answer, totals) =
            if repeats { ("committed", "3 131") } else { ("(its local commit failed)", "2 30") };
        let committed = commit(&mut request).await;
        assert!(committed.contains(answer), "{:?}, prepared: {is_prepared}: {committed}", shop.kind);
        assert_eq!(shop.totals().await, totals, "{:?}, prepared: {is_prepared}", shop.kind);
        reset(shop).await;
    }
}

async fn a_restart_forgets_no_failed_write(shop: &mut Shop) {
    let (mut holder, mut request) = (Tagged::holding(shop, HELD).await, strict(shop).await);
    request.run(HELD).await.unwrap_err();
    shop.proxy.kill9();
    shop.proxy.restart().unwrap();
    let (code, page) = shop.proxy.coordinator_api().commit(&request.xid).unwrap();
    assert!(code == 409 && page.to_string().contains("was not repeated"), "{code} {page}");
    holder.session = Tagged::open(shop, false).await.session;
    holder.decide("rollback").await;
}

/// The statements of each script end with a COMMIT that PostgreSQL turns into a rollback, unless no write was lost.
pub(crate) async fn check_aborted_commits(shop: &Shop) {
    const LOST: &str = "(its local commit failed) and was not repeated: UPDATE t SET v";
    const DUPLICATE: &str = "INSERT INTO t VALUES (1, 0, 'x')";
    const NO_ROW: &str = "UPDATE t SET v = 0 WHERE id = 9";
    let cases: [(&[&str], &str, &str); 7] = [
        (&["BEGIN", FREE, DUPLICATE, "COMMIT"], LOST, "2 30"),
        (&["BEGIN", FREE, "SELECT 1 / 0", "END"], LOST, "2 30"),
        (&["BEGIN", FREE, "SAVEPOINT s", DUPLICATE, "COMMIT AND CHAIN", "ROLLBACK"], LOST, "2 30"),
        (&["BEGIN", FREE, DUPLICATE, "COMMIT", "BEGIN", FREE, "COMMIT"], "committed", "3 131"),
        (&["BEGIN", NO_ROW, DUPLICATE, "COMMIT"], "committed", "3 130"),
        (&["BEGIN", FREE, DUPLICATE, "ROLLBACK"], "committed", "3 130"),
        (&["BEGIN", "SAVEPOINT s", FREE, "ROLLBACK TO s", DUPLICATE, "COMMIT"], "committed", "3 130"),
    ];
    for (script, answer, totals) in cases {
        for is_prepared in [false, true] {
            let mut request = Tagged::holding(shop, INSERT).await;
            for sql in script {
                let sql = request.tagged(sql);
                // The application ignores the error.
                if is_prepared {
                    let _ = request.session.execute(&sql).await;
                } else {
                    let _ = request.session.query(&sql).await;
                }
            }
            let committed = commit(&mut request).await;
            assert!(committed.contains(answer), "{script:?}: {committed}");
            assert_eq!(shop.totals().await, totals, "{script:?}");
            reset(shop).await;
        }
    }
}

/// A loop writes several rows by one statement, and the proxy refuses it for one of them.
pub(crate) async fn check_refusals_by_value(shop: &Shop) {
    // The old value of row 1 violates a constraint that the server has not checked.
    let mut direct = shop.direct().await;
    run(&mut direct, "ALTER TABLE t ADD CHECK (v > 15) NOT VALID").await;
    let write = |id: u32| format!("UPDATE t SET v = 50 WHERE id = {id}");
    for (before, after) in [("", ""), ("BEGIN | ", " | COMMIT")] {
        let mut request = strict(shop).await;
        assert_eq!(request.run(&format!("{before}{}{after}", write(1))).await.unwrap_err().0, "0A000");
        request.run(&format!("ROLLBACK | {before}{}{after}", write(2))).await.unwrap();
        let committed = commit(&mut request).await;
        assert!(committed.contains("(refused) and was not repeated"), "{before}: {committed}");
        assert_eq!(shop.totals().await, "2 30");
    }

    let mut request = strict(shop).await;
    request.run(&write(1)).await.unwrap_err();
    run(&mut direct, "UPDATE t SET v = 16 WHERE id = 1").await;
    request.run(&write(1)).await.unwrap();
    assert_eq!(commit(&mut request).await, "committed");
}
