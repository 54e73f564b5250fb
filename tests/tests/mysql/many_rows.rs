//! Rollbacks of more rows than one reverse statement holds.

use crate::case::check;

#[tokio::test]
async fn they_are_restored_in_any_order_of_keys() {
    let tables =
        "CREATE TABLE t (a INT, b VARCHAR(9), v INT, n INT UNIQUE, up INT, j JSON, f FLOAT, bits BIT(9),
            kind ENUM('x', 'y'), raw VARBINARY(4), PRIMARY KEY (a, b), FOREIGN KEY (up) REFERENCES t (n),
            at TIMESTAMP(6) NOT NULL DEFAULT '2020-01-01' ON UPDATE CURRENT_TIMESTAMP(6));
        INSERT INTO t (a, b, v, n, j, f, bits, kind, raw)
            WITH RECURSIVE r AS (SELECT 1 AS i UNION ALL SELECT i + 1 FROM r WHERE i < 400)
            SELECT i, 'é', i, i, JSON_ARRAY(i), i / 7, i, 1 + i % 2, x'00ff' FROM r";
    let statements = [
        "UPDATE t SET v = NULLIF(v % 3, 0), j = NULL, f = 0, bits = 0, kind = 'x', raw = '', at = at",
        "UPDATE t SET n = n + 1, at = at ORDER BY n DESC",
        "INSERT INTO t (a, b, n, up) VALUES (0, 'a', 900, NULL), (0, 'b', 901, 900), (0, 'c', 902, 901)",
        "INSERT INTO t (a, b) SELECT a, 'new' FROM t WHERE a > 0",
        "DELETE FROM t WHERE a > 100 AND b = 'é'",
    ];
    check("merged_undo", tables, &statements).await;
}
