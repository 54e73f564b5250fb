//! One global transaction over two databases commits or rolls back as a whole, however it ends.

use crate::case::{both, schema};
use atone_tests::servers::Kind;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE item (id INT PRIMARY KEY, name VARCHAR(20), n INT);
INSERT INTO item VALUES (1, 'one', 10), (2, 'two', 20), (3, 'three', 30);
";

/// The values of `n` in order of `id`, in one database.
async fn numbers(schema: &atone_tests::fixture::Schema<'_>, kind: Kind) -> Vec<i64> {
    let mut conn = schema.direct(kind).await;
    conn.query("SELECT n FROM item ORDER BY id").await.unwrap()
}

#[tokio::test]
#[ignore = "extended tier"]
async fn commit_changes_both() {
    let schema = schema("commit_both", TABLES).await;
    let (mut orders, mut accounts) = both(&schema).await;
    let xid = sql::begin(&mut orders).await.unwrap();
    sql::join(&mut accounts, &xid).await.unwrap();
    orders.query_drop("UPDATE item SET n = n + 1 WHERE id = 1").await.unwrap();
    accounts.query_drop("UPDATE item SET n = n - 1 WHERE id = 1").await.unwrap();
    accounts.query_drop("DELETE FROM item WHERE id = 3").await.unwrap();
    assert_eq!(sql::commit(&mut orders).await.unwrap(), "committed");
    assert_eq!(numbers(&schema, Kind::MySql).await, [11, 20, 30]);
    assert_eq!(numbers(&schema, Kind::Maria).await, [9, 20]);
    assert_eq!(schema.wait_until_idle(&xid).await, "committed");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn rollback_restores_both() {
    let schema = schema("rollback_both", TABLES).await;
    let before = schema.dump_both().await;
    let (mut orders, mut accounts) = both(&schema).await;
    let xid = sql::begin(&mut orders).await.unwrap();
    sql::join(&mut accounts, &xid).await.unwrap();
    for conn in [&mut orders, &mut accounts] {
        conn.query_drop("UPDATE item SET n = n * 2, name = UPPER(name)").await.unwrap();
        conn.query_drop("DELETE FROM item WHERE id = 2").await.unwrap();
        conn.query_drop("INSERT INTO item VALUES (9, 'nine', 90)").await.unwrap();
    }
    assert_ne!(schema.dump_both().await, before);
    assert_eq!(sql::rollback(&mut accounts).await.unwrap(), "rolled_back");
    assert_eq!(schema.dump_both().await, before);
    assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn two_services_join_by_xid() {
    let schema = schema("services", TABLES).await;
    let before = schema.dump_both().await;
    for status in ["committed", "rolled_back"] {
        // The caller holds no database connection. It begins and commits the transaction over HTTP. Any session may roll it back.
        let xid = schema.fixture.api().begin("order", 60_000).unwrap();
        let (mut order_service, mut account_service) = both(&schema).await;
        order_service.query_drop(format!("SET @atone_xid = '{xid}'")).await.unwrap();
        order_service.query_drop("UPDATE item SET n = 1 WHERE id = 1").await.unwrap();
        sql::join(&mut account_service, &xid).await.unwrap();
        account_service.query_drop("UPDATE item SET n = 1 WHERE id = 2").await.unwrap();
        drop((order_service, account_service));
        if status == "committed" {
            schema.fixture.api().commit(&xid).unwrap();
        } else {
            sql::roll_back_xid(&mut schema.app(Kind::Maria).await, &xid).await.unwrap();
        }
        assert_eq!(schema.wait_until_idle(&xid).await, status);
        if status == "rolled_back" {
            assert_eq!(numbers(&schema, Kind::MySql).await, [1, 20, 30], "the first round's values stay");
        } else {
            assert_ne!(schema.dump_both().await, before);
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn http_ends_transactions_too() {
    let schema = schema("by_http", TABLES).await;
    let api = schema.fixture.api();
    for (commit, end) in [(true, 1), (false, 1)] {
        let xid = api.begin("by http", 30_000).unwrap();
        let (mut orders, mut accounts) = both(&schema).await;
        for conn in [&mut orders, &mut accounts] {
            sql::join(conn, &xid).await.unwrap();
            conn.query_drop(format!("UPDATE item SET n = {} WHERE id = 1", if commit { 1 } else { 2 }))
                .await
                .unwrap();
        }
        let (code, body) = if commit { api.commit(&xid) } else { api.rollback(&xid) }.unwrap();
        assert_eq!(code, 200, "{body}");
        schema.wait_until_idle(&xid).await;
        for kind in Kind::mysql_servers() {
            assert_eq!(numbers(&schema, kind).await, [end, 20, 30]);
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_timeout_undoes() {
    let schema = schema("timeout", TABLES).await;
    let before = schema.dump_both().await;
    let (mut orders, mut accounts) = both(&schema).await;
    let xid = sql::one(&mut orders, "SELECT atone_begin('slow', 6000)").await.unwrap().unwrap();
    sql::join(&mut accounts, &xid).await.unwrap();
    orders.query_drop("UPDATE item SET n = 0").await.unwrap();
    accounts.query_drop("DELETE FROM item").await.unwrap();
    assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
    assert_eq!(schema.dump_both().await, before);
    let (code, message) = sql::error_of(&mut orders, "SELECT atone_commit()").await;
    assert!(code != 0 && message.starts_with("atone: "), "{code} {message}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_client_that_dies_is_undone_by_the_timeout() {
    let schema = schema("client_dies", TABLES).await;
    let before = schema.dump_both().await;
    let (mut orders, mut accounts) = both(&schema).await;
    let xid = sql::one(&mut orders, "SELECT atone_begin('dies', 6000)").await.unwrap().unwrap();
    sql::join(&mut accounts, &xid).await.unwrap();
    orders.query_drop("UPDATE item SET n = 0").await.unwrap();
    accounts.query_drop("BEGIN").await.unwrap();
    accounts.query_drop("UPDATE item SET n = 0").await.unwrap();
    drop((orders, accounts));
    assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
    assert_eq!(schema.dump_both().await, before);
}

#[tokio::test]
async fn an_explicit_local_rollback_is_no_branch() {
    let schema = schema("local_rollback", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.tagging(kind).await;
        let xid = conn.begin_global().await.unwrap();
        conn.query_drop("START TRANSACTION").await.unwrap();
        conn.query_drop("UPDATE item SET n = 0").await.unwrap();
        conn.query_drop("ROLLBACK").await.unwrap();
        assert_eq!(schema.dump(kind).await, before);
        assert_eq!(conn.commit_global().await.unwrap(), "committed");
        assert_eq!(schema.dump(kind).await, before);
        let (code, body) = schema.fixture.api().transaction(&xid).unwrap();
        assert!(code == 404 || body["branches"].as_array().is_none_or(|all| all.is_empty()), "{code} {body}");
    }
}

#[tokio::test]
async fn autocommit_off_makes_one_branch_until_commit() {
    let schema = schema("autocommit_off", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.tagging(kind).await;
        let xid = conn.begin_global().await.unwrap();
        conn.query_drop("SET autocommit = 0").await.unwrap();
        conn.query_drop("UPDATE item SET n = 7 WHERE id = 1").await.unwrap();
        conn.query_drop("UPDATE item SET n = 7 WHERE id = 2").await.unwrap();
        conn.query_drop("COMMIT").await.unwrap();
        conn.query_drop("SET autocommit = 1").await.unwrap();
        let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
        assert_eq!(body["branches"].as_array().unwrap().len(), 1, "{body}");
        assert_eq!(numbers(&schema, kind).await, [7, 7, 30]);
        assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before);
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn several_branches_on_the_same_row_are_undone_newest_first() {
    let schema = schema("same_row", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let (mut first, mut second) = (schema.app(kind).await, schema.app(kind).await);
        let xid = sql::begin(&mut first).await.unwrap();
        sql::join(&mut second, &xid).await.unwrap();
        for _ in 0..3 {
            first.query_drop("UPDATE item SET n = n + 1 WHERE id = 1").await.unwrap();
            second.query_drop("UPDATE item SET n = n * 2 WHERE id = 1").await.unwrap();
        }
        second.query_drop("DELETE FROM item WHERE id = 1").await.unwrap();
        first.query_drop("INSERT INTO item VALUES (1, 'again', 5)").await.unwrap();
        let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
        assert_eq!(body["branches"].as_array().unwrap().len(), 8, "{body}");
        assert_eq!(sql::rollback(&mut second).await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before);
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn many_transactions_at_once_lose_no_money() {
    let schema = schema(
        "bank",
        "CREATE TABLE item (id INT PRIMARY KEY, n INT);\nINSERT INTO item VALUES (1,100),(2,100);\n",
    )
    .await;
    let clients = (0..6).map(|client| {
        let schema = &schema;
        async move {
            let (mut orders, mut accounts) = both(schema).await;
            for round in 0..8 {
                let xid = sql::begin(&mut orders).await.unwrap();
                sql::join(&mut accounts, &xid).await.unwrap();
                let row = 1 + (client + round) % 2;
                let first = orders.query_drop(format!("UPDATE item SET n = n - 1 WHERE id = {row}")).await;
                let second = accounts.query_drop(format!("UPDATE item SET n = n + 1 WHERE id = {row}")).await;
                let good = first.is_ok() && second.is_ok() && round % 4 != 3;
                let ended =
                    if good { sql::commit(&mut orders).await } else { sql::rollback(&mut orders).await };
                if let Err(error) = ended {
                    panic!("{xid}: {error}");
                }
                // The other session is still bound. It can leave whatever the outcome.
                sql::one(&mut accounts, "SELECT atone_leave()").await.unwrap();
            }
        }
    });
    futures_util::future::join_all(clients).await;
    wait::until("all transactions have ended", async || {
        let list = schema.fixture.api().locks("table=shop_bank.item").map_err(|error| error.to_string())?;
        if list.is_empty() { Ok(()) } else { Err(format!("{list:?}")) }
    })
    .await;
    let (orders, accounts) = (numbers(&schema, Kind::MySql).await, numbers(&schema, Kind::Maria).await);
    for (order, account) in orders.iter().zip(&accounts) {
        assert_eq!(order + account, 200, "orders {orders:?}, accounts {accounts:?}");
    }
}
