//! `LOAD DATA LOCAL` copies no undecided change, even one that is made while the client sends its file.
//!
//! Some of these statements wait for every undecided row of their server, so each test has its own.

use atone_tests::fixture::Fixture;
use atone_tests::servers::Kind;
use atone_tests::{sql, wait};
use mysql_async::InfileData;
use mysql_async::prelude::Queryable;
use tokio::sync::oneshot;

const TABLES: &str = "CREATE TABLE prices (id INT PRIMARY KEY, price INT);
INSERT INTO prices VALUES (1, 10);
CREATE TABLE items (id INT PRIMARY KEY, price INT);
CREATE TABLE priced_items (id INT PRIMARY KEY, price INT);
CREATE FUNCTION price() RETURNS INT READS SQL DATA BEGIN DECLARE p INT; SELECT price INTO p FROM prices WHERE id = 1; RETURN p; END;
CREATE TRIGGER set_price BEFORE INSERT ON priced_items FOR EACH ROW SET NEW.price = price();
";

/// Each load reads the price once it has its file.
const LOADS: [&str; 4] = [
    "/*!50000 LOAD DATA LOCAL INFILE 'any' INTO TABLE priced_items (id) */",
    "LOAD DATA LOCAL INFILE 'any' INTO TABLE items (id) SET price = price()",
    "LOAD DATA LOCAL INFILE 'any' INTO TABLE priced_items (id)",
    "DO 1; LOAD DATA LOCAL INFILE 'any' INTO TABLE priced_items (id)",
];

const LOCK_WAIT_TIMEOUT: u16 = 1205;
const TRANSACTION_ROLLED_BACK: u16 = 1213;

#[tokio::test]
async fn a_load_keeps_a_change_of_its_sources_only_if_that_commits() {
    let fixture = Fixture::private();
    let schema = fixture.schema("load_sources", TABLES).await.impatient();
    let cases = LOADS.into_iter().flat_map(|load| [(load, "BEGIN"), (load, "DO 0")]);
    for kind in Kind::mysql_servers() {
        let mut direct = schema.direct(kind).await;
        for ((load, begin), commits) in cases.clone().flat_map(|case| [(case, false), (case, true)]) {
            let place = format!("{kind:?}, {begin}, commits: {commits}: {load}");
            direct
                .query_drop("DELETE FROM items; DELETE FROM priced_items; UPDATE prices SET price = 10")
                .await
                .unwrap();
            let mut loader = schema.app(kind).await;
            // At this level the load takes no lock on the price, so the writer does not wait for it.
            loader.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await.unwrap();
            loader.query_drop(begin).await.unwrap();

            // Change the price between the server's request for the file and the client's answer.
            let (request, requested) = oneshot::channel();
            let (change, changed) = oneshot::channel();
            loader.set_infile_handler(async move {
                request.send(()).unwrap();
                changed.await.unwrap();
                Ok(Box::pin(futures_util::stream::iter([Ok("1\n".into())])) as InfileData)
            });
            let mut writer = schema.app(kind).await;
            let mut loading = Box::pin(tokio::time::timeout(wait::TIMEOUT, sql::error_of(&mut loader, load)));
            tokio::select! {
                _ = requested => {}
                ended = &mut loading => panic!("{place}: no request for the file: {ended:?}"),
            }
            let xid = sql::begin(&mut writer).await.unwrap();
            writer.query_drop("UPDATE prices SET price = 11 WHERE id = 1").await.unwrap();
            if commits {
                sql::commit(&mut writer).await.unwrap();
            }
            change.send(()).unwrap();
            let (code, message) = loading.await.expect(&place);
            loader.query_drop("COMMIT").await.expect(&place);
            if !commits {
                sql::rollback(&mut writer).await.unwrap();
            }
            schema.wait_until_idle(&xid).await;

            let copies = "SELECT price FROM items UNION ALL SELECT price FROM priced_items";
            let copies: Vec<i32> = direct.query(copies).await.unwrap();
            let expected = match (commits, begin) {
                (true, _) => (0, vec![11]),
                (false, "BEGIN") => (TRANSACTION_ROLLED_BACK, vec![]),
                (false, _) => (LOCK_WAIT_TIMEOUT, vec![]),
            };
            assert_eq!((code, copies), expected, "{place}: {message}");
        }
    }
}

#[tokio::test]
async fn a_load_does_not_wait_for_other_rows_of_its_table() {
    let fixture = Fixture::private();
    let schema = fixture.schema("load_beside", TABLES).await.impatient();
    for kind in Kind::mysql_servers() {
        let mut writer = schema.app(kind).await;
        let mut loader = schema.app(kind).await;
        for table in ["items", "priced_items"] {
            sql::begin(&mut writer).await.unwrap();
            writer.query_drop(format!("INSERT INTO {table} (id) VALUES (100)")).await.unwrap();
            for (begin, file) in [("BEGIN", "1\n"), ("DO 0", "2\n")] {
                loader.set_infile_handler(async move {
                    Ok(Box::pin(futures_util::stream::iter([Ok(file.into())])) as InfileData)
                });
                for statement in
                    [begin, &format!("LOAD DATA LOCAL INFILE 'any' INTO TABLE {table} (id)"), "COMMIT"]
                {
                    let (code, message) = sql::error_of(&mut loader, statement).await;
                    assert_eq!(code, 0, "{kind:?}: {begin}; {statement}: {message}");
                }
            }
            sql::rollback(&mut writer).await.unwrap();
        }
    }
}
