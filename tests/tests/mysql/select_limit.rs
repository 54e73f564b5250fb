//! `sql_select_limit`, which JDBC sets for `setMaxRows`, limits the client's reads and none of the proxy's.

use crate::case::{check, inside, schema};
use atone_tests::servers::Kind;

const TABLES: &str = "CREATE TABLE bin (id INT PRIMARY KEY, n INT);
INSERT INTO bin VALUES (1, 0), (2, 0), (3, 0);
CREATE TABLE item (id INT PRIMARY KEY, bin INT, FOREIGN KEY (bin) REFERENCES bin (id) ON DELETE CASCADE);
INSERT INTO item VALUES (1, 1), (2, 1);
";

#[tokio::test]
async fn writes_are_captured_whole() {
    for limit in [0, 1] {
        let statements = [
            "SET sql_select_limit = DEFAULT",
            "UPDATE bin SET n = 1",
            &format!("SET sql_select_limit = {limit}"),
            "SELECT id FROM bin ORDER BY id",
            "SELECT id FROM bin ORDER BY id FOR UPDATE",
            "SELECT id FROM bin ORDER BY id LIMIT 2 FOR UPDATE",
            "SELECT COUNT(*) FROM bin FOR UPDATE",
            "UPDATE bin SET n = 2 WHERE id > 1",
            "INSERT INTO bin VALUES (2 + 2, 0), (5, 0)",
            "INSERT INTO bin VALUES (2, 0), (3, 0) ON DUPLICATE KEY UPDATE n = 3",
            "INSERT INTO bin SELECT id + 10, 0 FROM item",
            "UPDATE bin JOIN item USING (id) SET n = 4",
            "DELETE FROM bin WHERE id = 1",
        ];
        check("select_limit", TABLES, &statements).await;
    }
}

#[tokio::test]
async fn a_locking_read_locks_only_the_rows_that_it_returns() {
    let schema = schema("select_limit_locks", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut app =
            inside(&schema, kind, "SET sql_select_limit = 1 | SELECT id FROM bin ORDER BY id FOR UPDATE")
                .await;
        let xid = app.xid().unwrap();
        assert_eq!(schema.fixture.api().locks(&format!("xid={xid}")).unwrap().len(), 1, "{kind:?}");
        assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
    }
}
