//! A read whose condition the proxy cannot evaluate depends on every undecided writer of the tables that it names.

use super::cluster::Cluster;
use super::{Failures, same};
use atone_tests::postgres::{message, raw::Raw};
use atone_tests::servers::{Kind, database::APP};
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: [&str; 7] = [
    "CREATE TABLE sale (id INT PRIMARY KEY, paid INT, 中 INT)",
    "CREATE TABLE 中文 (id INT PRIMARY KEY, paid INT)",
    "CREATE TABLE other (id INT PRIMARY KEY, paid INT)",
    "CREATE TABLE report (total INT)",
    "INSERT INTO sale VALUES (1, 0, 0), (2, 0, 0)",
    "INSERT INTO 中文 VALUES (1, 0)",
    "INSERT INTO other VALUES (1, 0)",
];

/// A table, the client's character set, and a read of that table. In GBK, 中文 is D6 D0 CE C4.
fn reads(kind: Kind) -> [(&'static str, &'static str, &'static [u8]); 4] {
    let unparsed: &[u8] = if kind.is_postgres() {
        b"SELECT paid FROM (TABLE sale) s WHERE id = 1"
    } else {
        b"SELECT /*!40001 ALL */ paid FROM sale WHERE id = 1"
    };
    [
        ("sale", "gbk", b"SELECT paid FROM sale WHERE id = 1"),
        ("sale", "gbk", b"SELECT paid FROM sale WHERE \xd6\xd0 = 0"),
        ("中文", "gbk", b"SELECT paid FROM \xd6\xd0\xce\xc4 WHERE id = 1"),
        ("sale", "utf8", unparsed),
    ]
}

/// Runs statements of any encoding in one session, and returns the code of the first error.
async fn first_error(cluster: &Cluster, statements: &[&[u8]]) -> Option<String> {
    if cluster.kind.is_postgres() {
        let parameters = [("search_path", "shop")];
        let mut raw = Raw::connect(cluster.port(), APP, "shop", &parameters).await.unwrap();
        for text in statements {
            raw.send(&message::message(b'Q', &[text, &b"\0"[..]].concat())).await.unwrap();
            if let Some(error) = raw.until(b'Z').await.unwrap().iter().find(|reply| reply.kind == b'E') {
                return Some(error.field('C'));
            }
        }
    } else {
        let mut conn = sql::connect_app(cluster.port(), "shop").await.unwrap();
        for text in statements {
            let result = conn.query_drop(*text).await;
            if result.is_err() {
                return Some(sql::errno(&result).to_string());
            }
        }
    }
    None
}

pub(crate) async fn an_opaque_read_depends_on_the_writers_of_its_tables(kind: Kind) {
    let (cluster, _direct) = Cluster::start(kind, &TABLES).await;
    let undone_read = if kind.is_postgres() { "40001" } else { "1213" };
    let mut failures = Failures::default();
    for (table, charset, read) in reads(kind) {
        let set_names = format!("SET NAMES '{charset}'");
        let script = [set_names.as_bytes(), b"BEGIN", read, b"INSERT INTO report VALUES (1)", b"COMMIT"];
        for (written, commits) in [(table, false), (table, true), ("other", false)] {
            let holder = cluster.holding(&format!("UPDATE {written} SET paid = paid + 1 WHERE id = 1")).await;
            let reader = async { Ok(first_error(&cluster, &script).await) };
            let ended = cluster.beside(holder, commits, reader).await.unwrap();

            let waits = written == table;
            let error = (waits && !commits).then(|| undone_read.to_owned());
            let case = format!("{}; {written}; commits: {commits}", read.escape_ascii());
            failures.record(case, same("the error, and whether it waited", ended, (error, waits)));
        }
    }
    failures.assert_none();
}

/// An ORM loads a row in autocommit, and saves the value that it has read.
pub(crate) async fn a_save_depends_on_an_opaque_autocommit_read(kind: Kind) {
    let (cluster, _direct) = Cluster::start(kind, &TABLES).await;
    let undone_read = if kind.is_postgres() { "40001" } else { "1213" };
    let mut failures = Failures::default();
    for (_, charset, read) in reads(kind).into_iter().filter(|(table, ..)| *table == "sale") {
        let set_names = format!("SET NAMES '{charset}'");
        let script = [set_names.as_bytes(), read, b"UPDATE sale SET paid = 1 WHERE id = 1"];
        for (written, commits) in [("sale", false), ("sale", true), ("other", false)] {
            let holder = cluster.holding(&format!("UPDATE {written} SET paid = paid + 1 WHERE id = 1")).await;
            let saver = async { Ok(first_error(&cluster, &script).await) };
            let ended = cluster.beside(holder, commits, saver).await.unwrap();

            let waits = written == "sale";
            let error = (waits && !commits).then(|| undone_read.to_owned());
            let case = format!("{}; {written}; commits: {commits}", read.escape_ascii());
            failures.record(case, same("the error, and whether it waited", ended, (error, waits)));
        }
    }

    // Only the UPDATE is opaque, and the read is known to have met no undecided row.
    let script: [&[u8]; 2] = [
        b"SELECT paid FROM sale WHERE id = 2",
        b"UPDATE /*!40001 LOW_PRIORITY */ sale SET paid = 1 WHERE id = 2",
    ];
    if !kind.is_postgres() {
        let holder = cluster.holding("UPDATE sale SET paid = paid + 1 WHERE id = 1").await;
        let saver = async { Ok(first_error(&cluster, &script).await) };
        let (error, _) = cluster.beside(holder, false, saver).await.unwrap();
        failures.record("another row", same("the error", error, None));
    }
    failures.assert_none();
}
