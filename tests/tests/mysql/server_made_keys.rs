//! Keys that the server makes, rounds or pads, and values whose text is not exact.

use crate::case::{check, check_on, check_rollback, error_of, schema};
use atone_tests::servers::{Database, Kind, Proxy, binaries::Profile};
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE doc (id CHAR(36) PRIMARY KEY DEFAULT (UUID()), v INT);
CREATE TABLE event (id INT AUTO_INCREMENT, at DATETIME(3) DEFAULT NOW(3), v INT, PRIMARY KEY (id, at));
CREATE TABLE reading (sensor INT, at TIMESTAMP(3) DEFAULT NOW(3), v INT, PRIMARY KEY (sensor, at));
INSERT INTO reading VALUES (1, '2020-01-01 00:00:00.123', 0), (2, '2020-01-01 00:00:00', 0);
CREATE TABLE vintage (y YEAR, e ENUM('a', 'b'), PRIMARY KEY (y, e));
CREATE TABLE tick (at DATETIME PRIMARY KEY, v INT);
CREATE TABLE price (amount DECIMAL(5, 2), unit VARCHAR(9) DEFAULT 'pièce', PRIMARY KEY (amount, unit));
";

#[tokio::test]
async fn times_and_defaults_in_keys() {
    let statements = [
        "SET time_zone = '+05:30'",
        "INSERT INTO event (v) VALUES (1), (2)",
        "INSERT INTO event (id, v) VALUES (50, 1), (NULL, 2)",
        "INSERT INTO event VALUES (DEFAULT, NOW(3), 3)",
        "INSERT INTO reading (sensor) VALUES (1), (2)",
        "INSERT INTO reading SET sensor = 3",
        "INSERT INTO reading VALUES (4, '2024-05-01 12:00:00.5', 1), (5, DEFAULT, 1), (6, CURRENT_TIMESTAMP, 1)",
        "INSERT INTO reading (sensor, v) VALUES (1, 1) ON DUPLICATE KEY UPDATE v = 5",
        "UPDATE reading SET v = 9 WHERE sensor = 1",
        "DELETE FROM reading ORDER BY at, sensor LIMIT 1",
        "INSERT INTO tick VALUES ('2024-12-31 23:59:59.700', 1)",
        "INSERT INTO tick VALUES (NOW() + INTERVAL '1:30' HOUR_MINUTE, 1)",
        "UPDATE tick SET v = 2 WHERE at < NOW() + INTERVAL '1 2' DAY_HOUR",
        "INSERT INTO tick VALUES ((SELECT MAX(at) FROM event), 1)",
        "INSERT INTO vintage VALUES ('0', CONCAT('a', '')), (0, 2), ('1999', 'b')",
        "INSERT INTO price VALUES (1.005, 'kg')",
        "INSERT INTO price (amount) VALUES (2)",
    ];
    check("made_times", TABLES, &statements).await;
}

#[tokio::test]
async fn random_keys() {
    let schema = schema("made_random", TABLES).await;
    let statements = [
        "INSERT INTO doc VALUES (UUID(), 1), (UUID(), 2), (DEFAULT, 3)",
        "INSERT INTO doc (v) VALUES (4), (5)",
        "INSERT INTO doc SET v = 6",
        "REPLACE INTO doc VALUES (REPLACE(UUID(), '-', ''), 7)",
    ];
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        let returning =
            ["INSERT INTO doc (v) VALUES (8) RETURNING id"].into_iter().filter(|_| kind == Kind::Maria);
        check_rollback(&schema, kind, &mut conn, &Vec::from_iter(statements.into_iter().chain(returning)))
            .await;
    }
}

#[tokio::test]
async fn a_padded_char_key() {
    let tables = "CREATE TABLE code (k CHAR(5) PRIMARY KEY, u CHAR(4) UNIQUE, v INT);
INSERT INTO code VALUES ('a', 'x', 1), ('b', 'y', 2);
";
    let statements = ["SET sql_mode = 'PAD_CHAR_TO_FULL_LENGTH'", "DELETE FROM code WHERE v = 1"];
    check("padded_key", tables, &statements).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn json_with_decimals_and_datetimes() {
    let tables = "CREATE TABLE bill (id INT PRIMARY KEY, body JSON);
INSERT INTO bill VALUES (1, '{\"n\": 1}'), (2, JSON_OBJECT('a \"b\"', JSON_ARRAY(1.5e0, -0.10), 'at', TIMESTAMP'2024-01-02 03:04:05')),
  (3, CAST(1234567890.1234567891 AS JSON));
";
    let statements = [
        "UPDATE bill SET body = JSON_SET(body, '$.paid', 12.50) WHERE id = 1",
        "UPDATE bill SET body = JSON_SET(body, '$.n', 2) WHERE id = 1",
        "UPDATE bill SET body = '[]' WHERE id = 2",
        "DELETE FROM bill",
    ];
    check_on(Kind::MySql, "json_decimals", tables, &statements).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_hidden_invisible_key_is_restored() {
    let database = Database::lease(Kind::MySql).unwrap();
    let mut direct =
        sql::connect(database.port(), atone_tests::servers::database::SERVICE, None).await.unwrap();
    let setup = "CREATE DATABASE shop_gipk | USE shop_gipk | SET sql_generate_invisible_primary_key = ON \
        | CREATE TABLE t (code INT NOT NULL UNIQUE) | INSERT INTO t VALUES (10), (20), (30) \
        | SET GLOBAL show_gipk_in_create_table_and_information_schema = OFF";
    assert_eq!(error_of(&mut direct, setup).await, Default::default());
    let proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
    let mut app = sql::connect_app(proxy.port(Kind::MySql), "shop_gipk").await.unwrap();
    sql::begin(&mut app).await.unwrap();
    let reported = error_of(&mut app, "DELETE FROM t WHERE code = 20 | INSERT INTO t VALUES (40)").await;
    let status = sql::rollback(&mut app).await;
    direct.query_drop("SET GLOBAL show_gipk_in_create_table_and_information_schema = ON").await.unwrap();
    assert_eq!((reported, status.unwrap().as_str()), (Default::default(), "rolled_back"));
    let rows: Vec<(u64, u64)> = direct.query("SELECT my_row_id, code FROM t ORDER BY 1").await.unwrap();
    assert_eq!(rows, [(1, 10), (2, 20), (3, 30)]);
}
