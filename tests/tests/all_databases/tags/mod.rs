//! An xid that travels with the statement binds one local transaction, and never the connection.

mod attributes;
mod carriers;
mod pipelines;
mod pools;
mod round_trips;
mod rules;

use crate::shop::Shop;
use atone_tests::servers::Kind;
use atone_tests::session::Session;

/// `local_writes = "pass"` tracks nothing outside global transactions, so it takes other paths.
const MODES: [&str; 2] = ["", "local_writes = \"pass\""];

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mysql() {
    on(Kind::MySql).await;
}

#[tokio::test]
async fn on_mariadb() {
    on(Kind::Maria).await;
}

#[tokio::test]
async fn on_postgres() {
    for kind in Kind::postgres_versions() {
        on(kind).await;
    }
}

async fn on(kind: Kind) {
    let mut shop = Shop::start(kind).await;
    for keys in MODES {
        shop.restart_with(keys);
        carriers::check(&shop).await;
        a_failed_autocommit_statement_frees_its_connection(&shop).await;
        match kind.is_postgres() {
            true => pipelines::check(&shop).await,
            false => {
                attributes::check(&shop).await;
                a_tag_after_a_semicolon_leaves_prepared_statements_valid(&shop).await;
            }
        }
    }
    rules::check(&mut shop).await;
    round_trips::check(&mut shop).await;
}

/// Phase one refuses each statement, because its transaction has ended.
async fn a_failed_autocommit_statement_frees_its_connection(shop: &Shop) {
    let mut app = shop.app().await;
    for sql in ["SELECT v FROM t WHERE id = 1 FOR UPDATE", "UPDATE t SET v = v + 1 WHERE id = 1"] {
        let (ended, next) = (create(&mut app).await, create(&mut app).await);
        survivors(shop, &ended).await;
        let (code, message) = app.query(&format!("{sql} {}", tag(&ended))).await.expect_err(sql);
        assert!(["1792", "25006"].contains(&code.as_str()), "{sql}: {code} {message}");
        run(&mut app, &[&(insert(3) + &tag(&next)), &insert(4)]).await;
        assert_eq!(survivors(shop, &next).await, "4", "{sql}");
    }
}

/// Sequelize ends each statement with a semicolon. A multi-statement may change any setting.
async fn a_tag_after_a_semicolon_leaves_prepared_statements_valid(shop: &Shop) {
    let (mut app, cached) = (crate::shop::pooled(shop).await, "UPDATE t SET s = 'cached' WHERE id = 3");
    let xid = create(&mut app).await;
    app.execute(cached).await.unwrap();
    for sql in
        ["START TRANSACTION", "SELECT v FROM t", "UPDATE t SET v = v WHERE id = 1", "COMMIT"].repeat(70)
    {
        run(&mut app, &[&format!("{sql}; {}", tag(&xid))]).await;
    }
    run(&mut app, &["BEGIN", &format!("{}; {}", insert(3), tag(&xid))]).await;
    app.execute(cached).await.unwrap();
    run(&mut app, &["COMMIT"]).await;
    assert_eq!(survivors(shop, &xid).await, "");
}

/// Runs statements that must succeed.
async fn run(session: &mut Session, statements: &[&str]) {
    for sql in statements {
        session.query(sql).await.unwrap_or_else(|error| panic!("{sql:.200}: {error:?}"));
    }
}

/// Begins a global transaction without binding the session.
async fn create(session: &mut Session) -> String {
    session.query("SELECT atone_create('test', 600000)").await.unwrap().concat().concat()
}

fn tag(xid: &str) -> String {
    format!("/*atone_xid='{xid}'*/")
}

fn insert(id: usize) -> String {
    format!("INSERT INTO t (id, v) VALUES ({id}, 0)")
}

/// Rolls back, and returns the ids of the inserted rows that remain. It deletes them for the next check.
async fn survivors(shop: &Shop, xid: &str) -> String {
    let status = shop.app().await.query(&format!("SELECT atone_rollback('{xid}')")).await;
    assert_eq!(status.unwrap(), [["rolled_back"]]);
    let mut direct = shop.direct().await;
    let ids = direct.query("SELECT id FROM t WHERE id > 2 ORDER BY id").await.unwrap().concat().join(" ");
    direct.query("DELETE FROM t WHERE id > 2").await.unwrap();
    ids
}

/// Asserts that a statement fails because of the session's state, with these words.
async fn misuse(session: &mut Session, sql: &str, words: &str) {
    let (code, message) = session.query(sql).await.expect_err(sql);
    assert!(["1568", "55000"].contains(&code.as_str()) && message.contains(words), "{sql}: {code} {message}");
}
