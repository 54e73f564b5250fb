//! Triggers, row-level security and the stock features of ORMs work in AT branches.

mod mysql;
mod mysql_triggers;
mod postgres;
mod routines;
mod temporary_tables;
mod workload;

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::api::atone;
use atone_tests::session::Session;

/// Runs each of these statements as it is. Unlike in [`run`], they may contain semicolons.
async fn define(session: &mut Session, statements: &[&str]) {
    for sql in statements {
        session.query(sql).await.expect(sql);
    }
}

/// Runs the statements in a new global transaction, and returns its xid and the values of the last.
async fn undecided(session: &mut Session, statements: &str) -> (String, String) {
    let xid = run(session, "SELECT atone_create()").await;
    let mut last = String::new();
    for statement in statements.split("; ") {
        last = run(session, &format!("/*atone_xid='{xid}'*/ {statement}")).await;
    }
    (xid, last)
}

async fn roll_back(session: &mut Session, xid: &str) {
    assert_eq!(run(session, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
}

/// Asserts that the statements change the result of `query`, and that their rollback restores it.
async fn assert_undone(shop: &Shop, statements: &str, query: &str) {
    let (app, direct) = (&mut pooled(shop).await, &mut shop.direct().await);
    let before = run(direct, query).await;
    let (xid, _) = undecided(app, statements).await;
    assert_ne!(run(direct, query).await, before, "{:?}: {statements}", shop.kind);
    roll_back(app, &xid).await;
    assert_eq!(run(direct, query).await, before, "{:?}: {statements}", shop.kind);
}

/// Asserts that a global transaction refuses the statement with these words.
async fn assert_refused(shop: &Shop, sql: &str, words: &str) {
    let app = &mut pooled(shop).await;
    let xid = run(app, "SELECT atone_create()").await;
    let (_, message) = app.query(&format!("/*atone_xid='{xid}'*/ {sql}")).await.expect_err(sql);
    assert!(message.contains(words), "{:?}: {sql}: {message}", shop.kind);
}

/// The report of `atone check`.
fn check(shop: &Shop) -> String {
    atone("http://127.0.0.1:1", &["check", "--config", &shop.proxy.config().display().to_string()]).unwrap().1
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_temporary_table_can_be_used_and_is_not_undone() {
    const WORK: &str = "CREATE TEMPORARY TABLE chosen (id INT); INSERT INTO chosen SELECT id FROM t WHERE v = 20; \
        UPDATE t SET v = 0 WHERE id IN (SELECT id FROM chosen)";
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        let (xid, _) = undecided(app, WORK).await;
        assert_eq!(shop.totals().await, "2 10", "{kind:?}");
        roll_back(app, &xid).await;
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");
        assert_eq!(run(app, "SELECT id FROM chosen").await, "2", "{kind:?}");
        assert_refused(&shop, "DROP TABLE t", "DROP").await;
    }
}
