//! Rollbacks of more rows than one reverse statement holds.

use crate::case::check;

#[tokio::test]
async fn they_are_restored_in_any_order_of_keys() {
    let tables = "CREATE TABLE t (a int, b text COLLATE \"C\", v int, n int UNIQUE, column1 json, t int[],
            serial int GENERATED ALWAYS AS IDENTITY, PRIMARY KEY (a, b));
        INSERT INTO t SELECT i, 'é', i, i, to_json(i), ARRAY[i] FROM generate_series(1, 500) i";
    let statements = [
        "UPDATE t SET v = NULLIF(v % 3, 0), column1 = NULL, t = '{}'",
        "UPDATE t SET n = -n WHERE a <= 20",
        "UPDATE t SET n = 21 + n WHERE a <= 20",
        "INSERT INTO t (a, b) SELECT a, 'new' FROM t ORDER BY a",
        "DELETE FROM t WHERE a > 100 AND b = 'é'",
    ];
    check("merged_undo", tables, &statements).await;
}
