//! The way in which a statement is written does not change how it is protected: wrappers, unusual expressions, names that are also
//! functions, and strings that look like code.

use crate::case::{
    Mode, Outcome, check, check_on, error_of, impatient_schema, inside, outcome, schema, tagged_outcome,
};
use atone_tests::servers::Kind;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE card (id INT PRIMARY KEY, uuid CHAR(4) UNIQUE, next INT, now INT, count INT, tags JSON);
INSERT INTO card VALUES (1, 'c001', 2, 0, 5, '[1]'), (2, 'c002', 3, 0, 5, '[2]'), (3, 'c003', NULL, 0, 5, '[1, 2]');
CREATE TABLE journal (id INT AUTO_INCREMENT PRIMARY KEY, line TEXT);
";

const LOCK_WAIT_TIMEOUT: u16 = 1205;
const STATEMENT_TIMEOUT: u16 = 1969;

/// One statement for each way in which the proxy captures a write or locks rows.
const STATEMENTS: [&str; 13] = [
    "SELECT id FROM card ORDER BY id",
    "SELECT count FROM card WHERE id = 1 FOR UPDATE",
    "SELECT id FROM card ORDER BY id FOR UPDATE",
    "SELECT id FROM card ORDER BY id LIMIT 2 FOR UPDATE",
    "SELECT id FROM card ORDER BY id FOR UPDATE SKIP LOCKED",
    "UPDATE card SET count = count - 1 WHERE id = 1",
    "UPDATE card SET now = 1 WHERE id > 1",
    "UPDATE card SET now = 2 ORDER BY id LIMIT 2",
    "INSERT INTO journal (line) SELECT uuid FROM card ORDER BY id",
    "INSERT INTO journal (line) VALUES ('a\\'b'), (\"c\")",
    "INSERT INTO card (id) VALUES (3), (4) ON DUPLICATE KEY UPDATE count = 9",
    "UPDATE card a JOIN card b ON b.id = a.next SET a.now = b.count",
    "DELETE FROM card WHERE id IN (2, 3)",
];

#[tokio::test]
async fn a_timeout_or_row_limit_changes_nothing_else_on_mariadb() {
    for options in
        ["max_statement_time=20", "SQL_SELECT_LIMIT=1, max_statement_time=20.5", "sql_select_limit = 0"]
    {
        let statements = STATEMENTS.map(|statement| format!("SET STATEMENT {options} FOR {statement}"));
        check_on(Kind::Maria, "statement_options", TABLES, &statements.each_ref().map(String::as_str)).await;
    }
}

#[tokio::test]
async fn a_row_limit_does_not_hide_inserted_rows_on_mariadb() {
    let insert = "SET STATEMENT sql_select_limit = 1 FOR INSERT INTO journal (line) VALUES ('a'), ('b') RETURNING line";
    check_on(Kind::Maria, "statement_returning", TABLES, &[insert]).await;
}

#[tokio::test]
async fn a_claim_with_a_row_limit_locks_only_its_rows_on_mariadb() {
    let schema = schema("statement_claim", TABLES).await;
    let claim =
        "SET STATEMENT sql_select_limit = 1 FOR SELECT id FROM card ORDER BY id FOR UPDATE SKIP LOCKED";
    let mut app = inside(&schema, Kind::Maria, claim).await;
    let xid = app.xid().unwrap();
    assert_eq!(schema.fixture.api().locks(&format!("xid={xid}")).unwrap().len(), 1);
    assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
}

#[tokio::test]
async fn a_timeout_also_ends_a_statement_that_the_proxy_rewrites_on_mariadb() {
    let schema = schema("statement_timeout", TABLES).await;
    let before = schema.dump(Kind::Maria).await;
    let mut app = inside(&schema, Kind::Maria, "SELECT 1").await;
    for choice in ["WHERE id = 1", "ORDER BY id LIMIT 1"] {
        let write = format!(
            "SET STATEMENT max_statement_time = 0.1 FOR UPDATE card SET now = SLEEP(30) + 7 {choice}"
        );
        assert_eq!(app.first_error(&write).await.0, STATEMENT_TIMEOUT, "{write}");
    }
    assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
    assert_eq!(schema.dump(Kind::Maria).await, before);
}

#[tokio::test]
async fn a_local_write_with_a_timeout_waits_for_a_hidden_row_on_mariadb() {
    let schema = impatient_schema("statement_local", TABLES).await;
    let mut holder = inside(&schema, Kind::Maria, "DELETE FROM card WHERE id = 1").await;
    let write = "SET STATEMENT max_statement_time = 20 FOR UPDATE card SET now = 1 WHERE uuid = 'c001'";
    assert_eq!(error_of(&mut schema.app(Kind::Maria).await, write).await.0, LOCK_WAIT_TIMEOUT);
    assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back");
}

#[tokio::test]
async fn any_expression_can_be_captured() {
    let statements = [
        "UPDATE card SET uuid = CAST(count AS CHAR CHARACTER SET utf8mb4) WHERE id = 1",
        "UPDATE card SET now = 1 WHERE TRIM(BOTH FROM uuid) = 'c002'",
        "UPDATE card SET now = !now MOD 2 WHERE uuid SOUNDS LIKE 'c003' AND id > 1",
        "INSERT INTO journal (line) VALUES (WEIGHT_STRING('a' AS CHAR(2)) IS NULL), (CHAR(65 USING ascii))",
        "INSERT INTO journal SET line = DATE '2025-01-01' + INTERVAL '1 2' DAY_HOUR",
        "UPDATE card SET count = 1 WHERE ((id = 2) AND count BETWEEN 1 AND 9)",
        "UPDATE card SET count = 2 WHERE (3 = id) AND CASE WHEN now AND id = 1 THEN 0 ELSE 1 END",
        "UPDATE card SET count = 3 WHERE (id = 1) IS FALSE",
        "DELETE FROM card WHERE CONVERT(id, CHAR CHARACTER SET latin1) = '3'",
    ];
    check("any_expression", TABLES, &statements).await;
}

#[tokio::test]
async fn a_syntax_error_in_an_expression_is_the_servers_own() {
    let schema = schema("expression_syntax", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut app = inside(&schema, kind, "SELECT 1").await;
        let mut local = schema.app(kind).await;
        for write in [
            "UPDATE card SET now = 1 WHERE id = = 1",
            "DELETE FROM card WHERE id = 1 AND",
            "UPDATE card SET now = +",
        ] {
            // The error quotes the text, in which the server does not get the xid's secret.
            let mut masked = app.tagged(write);
            let end = masked.rfind('\'').unwrap();
            masked.replace_range(end - 12..end, "xxxxxxxxxxxx");
            let direct = outcome(&mut schema.direct(kind).await, &masked, Mode::Autocommit).await;
            assert!(matches!(direct, Outcome::Failed { code: 1064, .. }), "{kind:?}: {direct:?}");
            assert_eq!(tagged_outcome(&mut app, write, Mode::Autocommit).await, direct, "{kind:?}: {write}");
            let direct = outcome(&mut schema.direct(kind).await, write, Mode::Autocommit).await;
            assert_eq!(outcome(&mut local, write, Mode::Autocommit).await, direct, "{kind:?}: {write}");
        }
        assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
    }
}

#[tokio::test]
async fn a_name_is_a_function_only_where_it_is_called() {
    let statements = [
        "SELECT id, uuid, next, now FROM card WHERE id = 1 FOR UPDATE",
        "SELECT count FROM card WHERE next > now ORDER BY count, uuid LIMIT 1 FOR UPDATE",
        "SELECT id FROM card WHERE JSON_OVERLAPS(tags, '[2]') ORDER BY id FOR UPDATE",
        "SELECT id, JSON_DEPTH(tags) FROM card WHERE JSON_CONTAINS_PATH(tags, 'one', '$[1]') LIMIT 1 FOR UPDATE",
        "SELECT a.id FROM card a LEFT JOIN (card b JOIN card c ON c.id = b.next) ON b.id = a.next ORDER BY a.id FOR UPDATE",
        "UPDATE card SET id = next + 10, now = 1 WHERE uuid = 'c001'",
    ];
    check("names_and_calls", TABLES, &statements).await;
}

#[tokio::test]
async fn a_string_is_data() {
    let schema = schema("strings_are_data", TABLES).await;
    for kind in Kind::mysql_servers() {
        for line in [
            "'moved to Atone; undo_log is gone'",
            "'it\\'s atone.undo_log, isn\\'t it'",
            "\"atone\"",
            "'PREPARE atone'",
        ] {
            // A new session, whose `sql_mode` the proxy does not know yet.
            let insert = format!("INSERT INTO journal (line) VALUES ({line})");
            schema.app(kind).await.query_drop(&insert).await.unwrap();
            schema.app(kind).await.exec_drop(&insert, ()).await.unwrap();
            let mut app = inside(&schema, kind, &insert).await;
            assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
        }
    }
}

/// `information_schema` shows each of these strings without its escapes, so that the UPDATE between two of them looks like a string.
#[tokio::test]
async fn the_strings_of_a_routine_hide_no_write() {
    let schema = impatient_schema("routine_strings", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut direct = schema.direct(kind).await;
        let strings = ["'can''t'", "'can\\'t'", "\"a \"\"b\"", "'a\\' -- '", "'a'' /*'"];
        for (number, string) in strings.into_iter().enumerate() {
            let body = format!(
                "BEGIN SET @a = {string}; UPDATE card SET now = 9; SET @b = {string}; SET @c = '*/'; END"
            );
            direct.query_drop(format!("CREATE PROCEDURE p{number}() {body}")).await.unwrap();
            direct.query_drop(format!("CREATE TABLE t{number} (id INT PRIMARY KEY)")).await.unwrap();
            direct
                .query_drop(format!("CREATE TRIGGER g{number} AFTER INSERT ON t{number} FOR EACH ROW {body}"))
                .await
                .unwrap();
        }
        let before = schema.dump(kind).await;
        let mut holder = inside(&schema, kind, "UPDATE card SET count = 0 WHERE id = 1").await;
        let mut app = schema.app(kind).await;
        for (number, string) in strings.into_iter().enumerate() {
            for statement in [format!("CALL p{number}()"), format!("INSERT INTO t{number} VALUES (1)")] {
                assert_eq!(
                    error_of(&mut app, &statement).await.0,
                    LOCK_WAIT_TIMEOUT,
                    "{kind:?}: {statement} with {string}"
                );
            }
        }
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before);
    }
}
