//! Statements that drivers, frameworks and administrators commonly run in global transactions.

use crate::case::{inside, schema};
use crate::local_writes::TABLES;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::{Row, prelude::Queryable};

/// A string parameter has the session's collation, and may directly follow a keyword.
#[tokio::test]
async fn parameters_keep_their_server_side_meaning() {
    for kind in Kind::mysql_servers() {
        let schema = schema("ordinary_params", TABLES).await;
        let before = schema.dump(kind).await;
        for collation in ["utf8mb4_unicode_ci", "utf8mb4_general_ci", "utf8mb4_bin"] {
            let names = format!("SET NAMES utf8mb4 COLLATE {collation}");
            let mut app = inside(&schema, kind, &names).await;
            for (write, value) in [
                ("UPDATE u SET v = 1 WHERE name LIKE CONCAT('%', ?, '%')", "on"),
                ("UPDATE u SET v = 2 WHERE (? = '' OR id = 2)", "it's"),
                ("UPDATE u SET v = 3 WHERE name LIKE?", "t%"),
                ("UPDATE u SET v = 4 WHERE v=1 and name=?", "one"),
                ("DELETE FROM u WHERE name=? or name = 'c:\\\\x'", "two"),
            ] {
                app.exec_drop(write, (value,))
                    .await
                    .unwrap_or_else(|e| panic!("{kind:?}: {collation}: {write}: {e}"));
                assert_eq!(app.affected_rows(), 1, "{kind:?}: {collation}: {write}");
            }
            assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {collation}");
        }
    }
}

/// Append-only tables are protected this way.
#[tokio::test]
async fn an_insert_only_account_can_insert() {
    let account = ("appendonly", "may-append");
    for kind in Kind::mysql_servers() {
        let schema = schema("ordinary_append", TABLES).await;
        let before = schema.dump(kind).await;
        let mut service = schema.service(kind).await.unwrap();
        for statement in [
            format!("CREATE USER IF NOT EXISTS {}@'%' IDENTIFIED BY '{}'", account.0, account.1),
            format!("GRANT SELECT, INSERT ON {}.n TO {}@'%'", schema.name, account.0),
        ] {
            service.query_drop(statement).await.unwrap();
        }
        let port = schema.fixture.proxy.port(kind);
        let mut app = sql::connect(port, account, Some(&schema.name)).await.unwrap();
        sql::begin(&mut app).await.unwrap();
        for statement in
            ["INSERT INTO n (v) VALUES (7), (8)", "BEGIN", "INSERT INTO n (v) VALUES (9)", "COMMIT"]
        {
            app.query_drop(statement).await.unwrap_or_else(|e| panic!("{kind:?}: {statement}: {e}"));
        }
        assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

/// Django and Rails use INSERT … RETURNING on MariaDB.
#[tokio::test]
async fn insert_returning_returns_its_rows() {
    let kind = Kind::Maria;
    let schema = schema("ordinary_returning", TABLES).await;
    let before = schema.dump(kind).await;
    let mut app = inside(&schema, kind, "SELECT 1").await;
    for (insert, rows) in [
        ("INSERT INTO n (v) VALUES (7), (8) RETURNING id", 2),
        ("INSERT INTO n (id, v) VALUES (500, 1), (NULL, 2), (0, 3) RETURNING id, v + 1 AS more", 3),
        ("INSERT INTO n SET id = 900, v = 1 RETURNING *", 1),
    ] {
        for prepared in [false, true] {
            let given: Result<Vec<Row>, _> =
                if prepared { app.exec(insert, ()).await } else { app.query(insert).await };
            let given = given.unwrap_or_else(|e| panic!("{insert}: {e}"));
            let ids: Vec<String> =
                given.iter().map(|row| row.get::<u64, _>(0).unwrap().to_string()).collect();
            app.query_drop(format!("DELETE FROM n WHERE id IN ({})", ids.join(", "))).await.unwrap();
            assert_eq!((given.len(), app.affected_rows()), (rows, rows as u64), "{insert}");
        }
    }
    app.query_drop("INSERT INTO n (v) VALUES (1), (2) RETURNING id").await.unwrap();
    assert_eq!(app.one("SELECT ROW_COUNT()").await.unwrap().unwrap(), "-1");
    let (code, why) = app
        .first_error("INSERT INTO n (v) VALUES (1) RETURNING (SELECT v FROM t WHERE id = 1 FOR UPDATE)")
        .await;
    assert!(code != 0 && why.contains("subquery"), "{code}: {why}");
    app.query_drop("BEGIN").await.unwrap();
    let id: u64 = app.query_first("INSERT INTO n (v) VALUES (5) RETURNING id").await.unwrap().unwrap();
    let left: (i64, u64) = app.query_first("SELECT ROW_COUNT(), LAST_INSERT_ID()").await.unwrap().unwrap();
    assert_eq!(left, (-1, id));
    let (code, _) = app.first_error(&format!("INSERT INTO n VALUES ({id}, 5) RETURNING id")).await;
    assert_eq!(code, 1062);
    app.query_drop("COMMIT").await.unwrap();
    assert_ne!(schema.dump(kind).await, before);
    assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
    assert_eq!(schema.dump(kind).await, before);
}

/// TypeORM sends DEFAULT for each generated key. In this mode that means 0, and no key is generated.
#[tokio::test]
async fn a_default_key_may_be_zero() {
    for kind in Kind::mysql_servers() {
        let schema = schema("ordinary_default", TABLES).await;
        let before = schema.dump(kind).await;
        for insert in
            ["INSERT INTO n (id, v) VALUES (DEFAULT, 9)", "INSERT INTO a (id, name) VALUES (DEFAULT, 'x')"]
        {
            let returning = format!("{insert} RETURNING id");
            let all = if kind == Kind::Maria { vec![insert, &returning] } else { vec![insert] };
            for insert in all {
                let set = "SET sql_mode = CONCAT(@@sql_mode, ',NO_AUTO_VALUE_ON_ZERO')";
                let mut app = inside(&schema, kind, set).await;
                // Set LAST_INSERT_ID() to a non-zero value.
                app.query_drop("INSERT INTO n (v) VALUES (1)").await.unwrap();
                app.query_drop(insert).await.unwrap_or_else(|e| panic!("{kind:?}: {insert}: {e}"));
                assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}: {insert}");
                assert_eq!(schema.dump(kind).await, before, "{kind:?}: {insert}");
            }
        }
    }
}

/// The server converts such text before comparing it, so the original bytes do not identify the row.
#[tokio::test]
async fn text_in_another_character_set_than_the_connections_is_refused() {
    let set = "SET NAMES latin1 | SET character_set_connection = utf8mb4";
    for kind in Kind::mysql_servers() {
        let schema = schema("ordinary_converted", TABLES).await;
        let mut app = inside(&schema, kind, set).await;
        let tag = app.tagged("");
        let text = app
            .driver()
            .query_drop([b"UPDATE u SET v = 1 WHERE name = '\xe9'", tag.as_bytes()].concat())
            .await;
        assert!(text.unwrap_err().to_string().contains("in a global transaction"), "{kind:?}");
        let write = "UPDATE u SET v = 1 WHERE name = ?";
        let prepared = app.exec_drop(write, (b"\xe9".to_vec(),)).await;
        assert!(prepared.unwrap_err().to_string().contains("character_set_client"), "{kind:?}");
        app.exec_drop(write, ("one",)).await.unwrap();
        assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        // Outside a global transaction it runs, with a table-level lock check.
        app.exec_drop(write, (b"\xe9".to_vec(),)).await.unwrap();
    }
}
