//! Payloads that need several packets, in both directions, and values that make a large undo record.

use crate::case::schema;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

/// The largest payload of one packet.
const FULL: usize = 0xFF_FFFF;

#[tokio::test]
#[ignore = "full tier"]
async fn queries_around_and_over_a_full_packet() {
    let _alone = atone_tests::load::run_alone();
    let schema = schema("payload_up", "").await;
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        let around = "SELECT LENGTH('')".len() + 1;
        for size in [FULL - 1, FULL, FULL + 1, 2 * FULL, FULL + 5_000_000] {
            let text = "x".repeat(size - around);
            let length: Option<usize> = conn.query_first(format!("SELECT LENGTH('{text}')")).await.unwrap();
            assert_eq!(length, Some(size - around), "{kind:?}");
        }
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn answers_around_and_over_a_full_packet() {
    let _alone = atone_tests::load::run_alone();
    let schema = schema("payload_down", "").await;
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        for size in [FULL - 4, FULL, FULL + 1, 2 * FULL - 4, FULL + 5_000_000] {
            let value: Option<Vec<u8>> =
                conn.query_first(format!("SELECT REPEAT('y', {size})")).await.unwrap();
            let value = value.unwrap();
            assert!(
                value.len() == size && value.iter().all(|byte| *byte == b'y'),
                "{kind:?}: {}",
                value.len()
            );
            let value: Option<Vec<u8>> = conn.exec_first("SELECT REPEAT('z', ?)", (size,)).await.unwrap();
            assert_eq!(value.unwrap().len(), size, "{kind:?}");
        }
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_value_over_a_full_packet_in_a_global_transaction() {
    let _alone = atone_tests::load::run_alone();
    let tables = "CREATE TABLE big (id INT PRIMARY KEY, b LONGBLOB);
        INSERT INTO big VALUES (1, REPEAT('old', 6000000)), (2, 'small');\n";
    let schema = schema("payload_global", tables).await;
    let hashes = "SELECT GROUP_CONCAT(CONCAT(id, ':', SHA2(b, 256)) ORDER BY id) FROM big";
    for kind in Kind::mysql_servers() {
        let mut direct = schema.direct(kind).await;
        let before = sql::one(&mut direct, hashes).await.unwrap();
        let mut conn = schema.tagging(kind).await;
        let xid = conn.begin_global().await.unwrap();
        let bytes: Vec<u8> =
            (0..18_000_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        conn.exec_drop("UPDATE big SET b = ? WHERE id = 1", (&bytes,)).await.unwrap();
        conn.exec_drop("INSERT INTO big VALUES (3, ?)", (&bytes,)).await.unwrap();
        conn.query_drop("DELETE FROM big WHERE id = 2").await.unwrap();
        assert_ne!(sql::one(&mut direct, hashes).await.unwrap(), before);
        assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(sql::one(&mut direct, hashes).await.unwrap(), before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

/// The driver sends such a value ahead of the execution. The local transaction has joined by a read, and its write has no tag.
#[tokio::test]
#[ignore = "full tier"]
async fn a_value_over_a_full_packet_after_a_tagged_read() {
    let _alone = atone_tests::load::run_alone();
    let schema = schema("payload_joined", "CREATE TABLE big (id INT PRIMARY KEY, b LONGBLOB);\n").await;
    let length = "SELECT SUM(LENGTH(b)) FROM big";
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        let xid = sql::create(&mut conn).await.unwrap();
        conn.query_drop("BEGIN").await.unwrap();
        conn.query_drop(atone_tests::form::tagged(length, &xid)).await.unwrap();
        conn.exec_drop("INSERT INTO big VALUES (1, ?)", (vec![7_u8; 17_000_000],)).await.unwrap();
        conn.query_drop("COMMIT").await.unwrap();
        let own = sql::one(&mut conn, &atone_tests::form::tagged(length, &xid)).await.unwrap();
        assert_eq!(own.as_deref(), Some("17000000"), "{kind:?}");
        assert_eq!(sql::one(&mut conn, length).await.unwrap(), None, "{kind:?}: without the tag");
        assert_eq!(sql::roll_back_xid(&mut conn, &xid).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(sql::one(&mut schema.direct(kind).await, length).await.unwrap(), None, "{kind:?}");
    }
}
