//! Reads in a multi-statement query that the proxy runs statement by statement.

use crate::case::{error_of, impatient_schema};
use atone_tests::mysql::raw::{Capabilities, Raw};
use atone_tests::mysql::script::play;
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE product (id INT PRIMARY KEY, price INT);
INSERT INTO product VALUES (1, 10), (2, 20);
CREATE TABLE cart (id INT PRIMARY KEY, price INT);
";

/// A SET may change how the rest of the text is read, so each of these is split.
const TEXTS: [&str; 6] = [
    "SET @n = 0; SELECT @n := @n + 1, price FROM product",
    "SET NAMES utf8mb4; SELECT price FROM product; SELECT id FROM product WHERE id = 2",
    "SELECT price FROM product; SET @n = 1; SELECT @n; SET @m = 2",
    "SET @n = (SELECT MAX(price) FROM product); SET @m = @n; SELECT @m",
    "SET @n = 0; SELECT price FROM product; SELECT missing FROM product; SELECT 1",
    "SET @n = 0; SELECT price FROM product; -- the end",
];

#[tokio::test]
async fn a_split_text_with_an_xid_gets_the_packets_of_a_direct_connection() {
    let schema = impatient_schema("split_packets", TABLES).await;
    for kind in Kind::mysql_servers() {
        let xid = schema.fixture.api().begin("", 600_000).unwrap();
        for capabilities in [Capabilities::Old, Capabilities::New] {
            let play_on = async |port, script: &str| {
                let connect = async || Raw::connect(port, APP, &schema.name, capabilities).await;
                let log = play(script, connect).await.unwrap();
                Vec::from_iter(log.into_iter().skip_while(|line| !line.contains("FROM product")))
            };
            let proxy = schema.fixture.proxy.port(kind);
            let direct = schema.fixture.database(kind).port();
            for text in TEXTS {
                let tagged = format!("Q /*atone_xid='{xid}'*/ {text}");
                for script in [format!("{tagged}\nQ SELECT 1"), format!("Q BEGIN\n{tagged}\nQ COMMIT")] {
                    assert_eq!(
                        play_on(proxy, &script).await,
                        play_on(direct, &script).await,
                        "{kind:?}: {script}"
                    );
                }
                let untagged = format!("Q {text}\nQ SELECT 1");
                let bound = format!("Q SELECT atone_join('{xid}')\n{untagged}");
                assert_eq!(
                    play_on(proxy, &bound).await,
                    play_on(direct, &untagged).await,
                    "{kind:?}: {bound}"
                );
            }
        }
        schema.fixture.api().rollback(&xid).unwrap();
    }
}

#[tokio::test]
async fn a_load_in_a_split_text_returns_the_committed_row() {
    let schema = impatient_schema("split_load", TABLES).await;
    for kind in Kind::mysql_servers() {
        for is_tagged in [true, false] {
            let mut writer = schema.app(kind).await;
            let mut reader = schema.app(kind).await;
            let own = schema.fixture.api().begin("", 600_000).unwrap();
            let tag = if is_tagged { format!("/*atone_xid='{own}'*/") } else { String::new() };
            sql::begin(&mut writer).await.unwrap();
            writer.query_drop("UPDATE product SET price = 1 WHERE id = 1").await.unwrap();

            reader.query_drop("BEGIN").await.unwrap();
            let text = format!("SET @n = 0; SELECT price FROM product WHERE id = 1 {tag}");
            let mut results = reader.query_iter(text).await.unwrap();
            results.collect::<mysql_async::Row>().await.unwrap();
            assert_eq!(
                results.collect_and_drop::<u32>().await.unwrap(),
                [10],
                "{kind:?}, tagged: {is_tagged}"
            );
            assert_eq!(sql::rollback(&mut writer).await.unwrap(), "rolled_back");

            let save = format!("INSERT INTO cart VALUES (1, 1) {tag} | ROLLBACK");
            assert_eq!(
                error_of(&mut reader, &save).await,
                Default::default(),
                "{kind:?}, tagged: {is_tagged}"
            );
            schema.fixture.api().rollback(&own).unwrap();
        }
    }
}
