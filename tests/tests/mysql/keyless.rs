//! Tables without a key: the whole row is the key, and equal rows are counted.

use crate::case::{check, impatient_schema, inside, retry, schema};
use atone_tests::{form, servers::Kind, sql};
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE post (id INT PRIMARY KEY);
INSERT INTO post VALUES (1), (2), (3);
CREATE TABLE post_tag (post INT NOT NULL, tag VARCHAR(9), FOREIGN KEY (post) REFERENCES post (id));
INSERT INTO post_tag VALUES (1, 'a'), (1, 'a'), (1, 'A'), (1, NULL), (2, 'a'), (2, 'b'), (2, 'b');
CREATE TABLE post_seq (last_post BIGINT);
INSERT INTO post_seq VALUES (1);
CREATE TABLE log (n INT AUTO_INCREMENT, at TIMESTAMP(3) DEFAULT NOW(3) ON UPDATE NOW(3), f FLOAT, c CHAR(3), doc JSON,
  e ENUM('x', 'y'), code INT UNIQUE, KEY (n));
INSERT INTO log VALUES (1, '2020-01-01', 0.1, 'a', '{\"a\": 1}', 'y', 1), (1, '2020-01-01', 0.2, '', NULL, 'x', NULL);
";

#[tokio::test]
async fn equal_rows_are_counted() {
    let statements = [
        "INSERT INTO post_tag (post, tag) VALUES (1, 'a'), (3, 'c'), (3, 'c'), (3, NULL)",
        "DELETE FROM post_tag WHERE post = 2 AND tag = 'b' LIMIT 1",
        "UPDATE post_tag SET tag = 'a' WHERE post = 2",
        "DELETE FROM post_tag WHERE post = 1",
        "INSERT INTO post_tag VALUES (1, 'a')",
        "UPDATE post_tag SET post = post - 1 WHERE post > 1",
        "INSERT INTO post_tag SELECT id, 'all' FROM post",
        "INSERT INTO post_tag SELECT id, 'none' FROM post WHERE id > 9",
        "DELETE t FROM post_tag t JOIN post ON post.id = t.post WHERE post.id = 2 AND t.tag = 'c'",
        "UPDATE post LEFT JOIN post_tag t ON post.id = t.post SET t.tag = 'joined' WHERE post.id > 1",
        "REPLACE INTO post_tag VALUES (1, 'a')",
        "SELECT last_post FROM post_seq FOR UPDATE",
        "UPDATE post_seq SET last_post = 51 WHERE last_post = 1",
        "SELECT tag FROM post JOIN post_tag ON post = id WHERE id = 3 FOR UPDATE",
    ];
    check("keyless_counted", TABLES, &statements).await;
}

#[tokio::test]
async fn a_variable_in_the_condition_may_not_be_assigned() {
    let tables = "CREATE TABLE line (v INT); INSERT INTO line VALUES (1), (2), (3), (4), (5)";
    let schema = schema("keyless_variable", tables).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        for write in
            ["DELETE FROM line WHERE (@n := @n + 1) <= 2", "UPDATE line SET v = 0 WHERE (@n := @n + v) = 3"]
        {
            let mut app = inside(&schema, kind, "SET @n = 0").await;
            let (code, message) = app.error_of(write).await;
            assert!(
                code == 1235 && message.contains("assigns a variable"),
                "{kind:?}: {write}: {code} {message}"
            );
            assert_eq!(app.one("SELECT @n").await.unwrap().as_deref(), Some("0"), "{kind:?}: {write}");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {write}");
            app.roll_back_global().await.unwrap();
        }
    }
    check("keyless_numbered", tables, &["SET @n = 9", "UPDATE line SET v = (@n := @n + 1) WHERE v < 4"])
        .await;
}

#[tokio::test]
async fn values_that_the_server_makes() {
    let statements = [
        "INSERT INTO log (f, c, doc, e) VALUES (0.3, 'b ', '[1]', 'x'), (0.3, 'b', '[1]', 'x')",
        "INSERT INTO log () VALUES ()",
        "INSERT IGNORE INTO log (code) VALUES (1), (2)",
        "UPDATE log SET f = f * 3, code = NULL WHERE n = 1",
        "DELETE FROM log WHERE n < 3",
    ];
    check("keyless_values", TABLES, &statements).await;
}

/// Each table has the row that a CAST of the inserted value would name.
#[tokio::test]
async fn values_that_the_server_converts() {
    let tables = "CREATE TABLE bonus (buyer INT, points INT);
        INSERT INTO bonus VALUES (7, 3);
        CREATE TABLE flag (bits BIT(8), grade ENUM('2', '1'));
        INSERT INTO flag VALUES (1, '1');
        CREATE TABLE visit (buyer INT, at TIMESTAMP NULL DEFAULT '2024-05-01 10:00:00');
        INSERT INTO visit VALUES (7, '2024-05-01 02:00:00')";
    let statements = [
        "INSERT INTO bonus VALUES (7, 2.5e0)",
        "INSERT INTO bonus VALUES (7, 5e0 / 2), (7, '2.5'), (7, 2.5)",
        "INSERT INTO flag VALUES ('1', '1')",
        "INSERT INTO flag VALUES (1, 1)",
        "SET time_zone = '+08:00'",
        "INSERT INTO visit (buyer) VALUES (7)",
    ];
    check("keyless_converted", tables, &statements).await;
}

#[tokio::test]
async fn values_that_are_stored_with_a_warning() {
    let tables = "CREATE TABLE sale (n TINYINT, price DECIMAL(6, 2), note VARCHAR(3));
        INSERT INTO sale VALUES (1, 1.01, 'abc'), (127, 1, 'abc')";
    let statements = [
        "SET sql_mode = ''",
        "INSERT INTO sale VALUES (1, 1.005, 'abc')",
        "INSERT INTO sale VALUES (1, 1.005, 'abc')",
        "INSERT INTO sale VALUES (1, 1.01, 'abcdef')",
        "DELETE FROM sale WHERE n = 127",
        "INSERT INTO sale VALUES (300, 1, 'abc')",
    ];
    check("keyless_warned", tables, &statements).await;
}

#[tokio::test]
async fn numbers_with_leading_zeros() {
    let tables = "CREATE TABLE badge (n INT(4) ZEROFILL, since YEAR)";
    let statements = ["INSERT INTO badge VALUES (2, 2024)", "INSERT INTO badge VALUES (1000, 0)"];
    check("keyless_zeros", tables, &statements).await;
}

#[tokio::test]
async fn a_parameter_that_changes_its_type() {
    let schema =
        schema("keyless_retyped", "CREATE TABLE bonus (points BIGINT);\nINSERT INTO bonus VALUES (3)").await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut app = schema.app(kind).await;
        let xid = sql::create(&mut app).await.unwrap();
        let insert = form::tagged("INSERT INTO bonus VALUES (?)", &xid);
        app.exec_drop(&insert, (0.5,)).await.unwrap();
        app.exec_drop(&insert, ("2.5",)).await.unwrap();
        app.exec_drop(&insert, (9_007_199_254_740_993_i64,)).await.unwrap();
        assert_eq!(sql::roll_back_xid(&mut app, &xid).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

#[tokio::test]
async fn a_row_is_locked_by_its_values() {
    let schema = impatient_schema("keyless_locks", TABLES).await;
    for kind in Kind::mysql_servers() {
        let script = "UPDATE post_seq SET last_post = 51 | INSERT INTO post_tag VALUES (3, 'c')";
        let mut holder = inside(&schema, kind, script).await;
        let mut global = inside(&schema, kind, "SET @atone_lock_wait_ms = 0").await;
        let mut local = schema.tagging(kind).await;
        local.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        for statement in [
            "SELECT last_post FROM post_seq FOR UPDATE",
            "UPDATE post_seq SET last_post = 101",
            "DELETE FROM post_tag WHERE post = 3",
        ] {
            for conn in [&mut global, &mut local] {
                assert_eq!(conn.first_error(statement).await.0, 1205, "{kind:?}: {statement}");
            }
        }
        let others = "INSERT INTO post_tag VALUES (3, 'd') | DELETE FROM post_tag WHERE post = 1";
        assert_eq!(global.first_error(others).await, Default::default(), "{kind:?}");
        for conn in [&mut holder, &mut global] {
            assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

#[tokio::test]
async fn a_row_that_was_changed_behind_the_proxy_blocks_the_undo() {
    let schema = impatient_schema("keyless_dirty", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (before, mut direct) = (schema.dump(kind).await, schema.direct(kind).await);
        let mut app = inside(&schema, kind, "UPDATE post_seq SET last_post = 51").await;
        let xid = app.xid().unwrap();
        direct.query_drop("UPDATE post_seq SET last_post = 101").await.unwrap();
        assert_eq!(app.roll_back_global().await.unwrap(), "blocked", "{kind:?}");
        direct.query_drop("UPDATE post_seq SET last_post = 51").await.unwrap();
        retry(&schema, &xid);
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

/// The server cuts one row's value, and another session has an uncommitted row that equals the other one.
#[tokio::test]
async fn another_sessions_row_is_not_taken_for_a_row_that_was_cut() {
    const RETRY: u16 = 1213;
    let schema = impatient_schema("keyless_cut", "CREATE TABLE entry (n TINYINT, word VARCHAR(3))").await;
    for kind in Kind::mysql_servers() {
        let cut_rows = ["(1, 'too long')", "(2, 'too long')", "(300, 'x')", "(300, 'y')", "(-300, 'z')"];
        for (cut_row, word) in cut_rows.into_iter().flat_map(|row| [(row, "x"), (row, "X")]) {
            let mut other = schema.direct(kind).await;
            other.query_drop("BEGIN").await.unwrap();
            other.query_drop(format!("INSERT INTO entry VALUES (2, '{word}')")).await.unwrap();
            let mut app = inside(&schema, kind, "SET sql_mode = ''").await;
            let (code, message) =
                app.error_of(&format!("INSERT INTO entry VALUES {cut_row}, (2, 'x')")).await;
            other.query_drop("COMMIT").await.unwrap();
            assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}: {cut_row}");

            let rows = sql::one(&mut other, "SELECT GROUP_CONCAT(n, word) FROM entry").await.unwrap();
            assert_eq!(rows, Some(format!("2{word}")), "{kind:?}: {cut_row}");
            assert_eq!(code, RETRY, "{kind:?}: {cut_row}: {message}");
            other.query_drop("DELETE FROM entry").await.unwrap();
        }
    }
}

/// MySQL converts such a parameter to its column's character set, and replaces or drops the bytes that are no text. It rejects their literal.
#[tokio::test]
async fn a_parameter_that_is_no_text_is_stored_as_directly_or_refused() {
    const CHARSETS: [&str; 3] = ["utf8mb3", "latin1", "utf8mb4"];
    let tables =
        CHARSETS.map(|charset| format!("CREATE TABLE in_{charset} (word VARCHAR(9) CHARSET {charset});\n"));
    let schema = schema("keyless_no_text", &tables.concat()).await;
    for kind in Kind::mysql_servers() {
        let (mut direct, mut app) = (schema.direct(kind).await, schema.app(kind).await);
        for sql_mode in ["STRICT_ALL_TABLES", ""] {
            for conn in [&mut direct, &mut app] {
                conn.query_drop(format!("SET sql_mode = '{sql_mode}'")).await.unwrap();
            }
            for (charset, bytes) in
                CHARSETS.into_iter().flat_map(|charset| [(charset, &b"\xc9"[..]), (charset, b"caf\xe9s")])
            {
                let case = format!("{kind:?}, {charset}, '{sql_mode}': {}", bytes.escape_ascii());
                let insert = format!("INSERT INTO in_{charset} VALUES (?)");
                let read = format!("SELECT GROUP_CONCAT(HEX(word)) FROM in_{charset}");
                direct.query_drop("BEGIN").await.unwrap();
                let direct_code = sql::errno(&direct.exec_drop(&insert, (bytes,)).await);
                let direct_rows = sql::one(&mut direct, &read).await.unwrap();
                direct.query_drop("ROLLBACK").await.unwrap();

                sql::begin(&mut app).await.unwrap();
                let code = sql::errno(&app.exec_drop(&insert, (bytes,)).await);
                let rows = sql::one(&mut direct, &read).await.unwrap();
                let expected = if code == 1235 { (1235, None) } else { (direct_code, direct_rows) };
                assert_eq!((code, rows), expected, "{case}");
                assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{case}");
                assert_eq!(sql::one(&mut direct, &read).await.unwrap(), None, "{case}");
            }
        }
    }
}
