//! The collations under which the proxy compares MySQL's text itself.
//!
//! It takes two strings of printable ASCII for different if they differ in more than case and trailing spaces. So the server must never
//! call such strings equal. The list is read from the manual, which a unit test compares with the proxy's own.

use atone_tests::servers::database::SERVICE;
use atone_tests::{
    servers::{Database, Kind},
    session::Session,
};

const MANUAL: &str = include_str!("../../../../docs/contributing/isolation-rules.md");

/// Every string of up to two printable characters, and every one of three from the letters that collations join or expand.
const STRINGS: &str = "CREATE TABLE shop.strings (s VARCHAR(3) CHARACTER SET ascii COLLATE ascii_bin) \
    WITH RECURSIVE codes (n) AS (SELECT 32 UNION ALL SELECT n + 1 FROM codes WHERE n < 126), \
    signs (s) AS (SELECT CHAR(n USING ascii) FROM codes), letters (s) AS (SELECT s FROM signs WHERE INSTR('acdehijlnsvwyz -', s)) \
    SELECT CONCAT(a.s, b.s) AS s FROM signs a, signs b UNION ALL SELECT CONCAT(a.s, b.s, c.s) FROM letters a, letters b, letters c";

async fn listed_collations_tell_ascii_apart(kind: Kind) {
    let database = Database::lease(kind).unwrap();
    let mut session = Session::open_as(SERVICE, kind, database.port(), "mysql").await.unwrap();
    for sql in ["CREATE DATABASE shop", STRINGS] {
        session.query(sql).await.expect(sql);
    }
    let mut merges_strings = async |collation: &str| {
        let charset = collation.split('_').next().unwrap();
        let query = format!(
            "SELECT 1 FROM shop.strings GROUP BY CONVERT(s USING {charset}) COLLATE {collation} \
             HAVING COUNT(DISTINCT LOWER(RTRIM(s))) > 1 LIMIT 1"
        );
        // Each server has only some of them.
        session.query(&query).await.ok().map(|rows| !rows.is_empty())
    };
    assert_eq!(merges_strings("utf8mb4_roman_ci").await, Some(true), "this collation takes I for J");

    let is_collation = |word: &&str| word.ends_with("_ci") || word.ends_with("_cs") || word.ends_with("_bin");
    let mut tested = 0;
    for collation in MANUAL.split('`').filter(is_collation) {
        let merges = merges_strings(collation).await;
        assert_ne!(merges, Some(true), "{collation}");
        tested += usize::from(merges.is_some());
    }
    assert!(tested >= 15, "only {tested} collations were tested");
}

#[tokio::test]
async fn mariadb() {
    listed_collations_tell_ascii_apart(Kind::Maria).await;
}

#[tokio::test]
async fn mysql_9() {
    listed_collations_tell_ascii_apart(Kind::MySql).await;
}
