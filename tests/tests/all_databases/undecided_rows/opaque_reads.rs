//! A read whose condition the proxy cannot evaluate waits for every undecided writer of the tables that it names.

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

pub(crate) async fn an_opaque_read_waits_for_the_writers_of_its_tables(kind: Kind) {
    let (cluster, _direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    for (table, charset, read) in reads(kind) {
        let set_names = format!("SET NAMES '{charset}'");
        let script = [set_names.as_bytes(), b"BEGIN", read, b"INSERT INTO report VALUES (1)", b"COMMIT"];
        for (written, commits) in [(table, false), (table, true), ("other", false)] {
            let holder = cluster.holding(&format!("UPDATE {written} SET paid = paid + 1 WHERE id = 1")).await;
            let reader = async { Ok(first_error(&cluster, &script).await) };
            let ended = cluster.beside(holder, commits, reader).await.unwrap();

            // With other than ASCII in another encoding, a read may concern any table, and cannot be repeated in its snapshot.
            let (error, waited) = ended;
            let is_legible = read.is_ascii();
            let may_fail = !is_legible && !commits && waited && !kind.is_postgres();
            let case = format!("{}; {written}; commits: {commits}", read.escape_ascii());
            let is_right = (waited == (written == table) || waited && !is_legible)
                && error.as_deref().is_none_or(|code| may_fail && code == "1213");
            failures
                .record(format!("{case}: {error:?}, waited: {waited}"), same("it is right", is_right, true));
        }
    }
    failures.assert_none();
}
