//! Session settings that pools and drivers send inside a global transaction.

use crate::case::{Mode, check_modes, schema};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE t (k VARCHAR(9) PRIMARY KEY, v VARCHAR(9)) CHARACTER SET utf8mb4;
INSERT INTO t VALUES ('中文', 'a'), ('誠', 'b');
";

#[tokio::test]
async fn autocommit_among_other_variables() {
    let statements = [
        "SET autocommit = 0, sql_mode = CONCAT(@@sql_mode, ',ANSI_QUOTES')",
        "UPDATE \"t\" SET v = 'x'",
        // This commits.
        "SET sql_mode = 'NO_BACKSLASH_ESCAPES', autocommit = 1",
        "INSERT INTO t VALUES ('\\', 'c')",
        "SET autocommit = 1, sql_mode = ''",
    ];
    check_modes("autocommit_among", TABLES, &statements, &[Mode::Autocommit, Mode::Local]).await;
}

/// In gbk the second byte of 誠 is a backslash.
#[tokio::test]
async fn text_from_a_gbk_client() {
    let schema = schema("gbk_client", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (before, mut app) = (schema.dump(kind).await, schema.app(kind).await);
        app.query_drop("SET NAMES gbk").await.unwrap();
        for commits in [false, true] {
            let xid = sql::one(&mut app, "SELECT atone_create()").await.unwrap().unwrap();
            let tag = format!(" /*atone_xid='{xid}'*/");
            for text in [
                &b"UPDATE t SET v = '\xd5\\' WHERE k = '\xd6\xd0\xce\xc4'"[..],
                b"SELECT v FROM t WHERE k = '\xd5\\' FOR UPDATE",
                b"DELETE FROM t WHERE k = '\xd5\\'",
                b"INSERT INTO t VALUES ('\xd6\xd0\\'', '\xce\xc4')",
            ] {
                app.query_drop([text, tag.as_bytes()].concat()).await.unwrap();
            }
            let upsert =
                "INSERT INTO t VALUES (?, 'new') ON DUPLICATE KEY UPDATE v = 'again'".to_owned() + &tag;
            app.exec_drop(upsert, (b"\xd6\xd0'".to_vec(),)).await.unwrap();
            let api = schema.fixture.api();
            if commits { api.commit(&xid) } else { api.rollback(&xid) }.unwrap();
            schema.wait_until_idle(&xid).await;
            assert_eq!(schema.dump(kind).await == before, !commits, "{kind:?}");
        }
        let rows: Vec<String> =
            schema.direct(kind).await.query("SELECT CONCAT(k, v) FROM t ORDER BY k").await.unwrap();
        assert_eq!(rows, ["中'again", "中文誠"], "{kind:?}");
    }
}
