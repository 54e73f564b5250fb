//! Rollbacks of more rows than one reverse statement holds.

use crate::case::{Mode, check, check_modes};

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

/// Each type whose values travel in arrays, with an expression that gives the row `i` its own value.
const ARRAY_TYPES: [(&str, &str); 19] = [
    ("bool", "i % 2 = 0"),
    ("char(9)", "i || ' '"),
    ("bytea", "int4send(-i)"),
    ("date", "CASE i WHEN 1 THEN 'infinity' ELSE date '0001-01-01' - i END"),
    ("real", "CASE i WHEN 1 THEN 'NaN' WHEN 2 THEN '-0' ELSE i / 7::real END"),
    ("float8", "CASE i WHEN 1 THEN '-Infinity' ELSE 1e-300::float8 / i END"),
    ("inet", "inet '::1/64' + i"),
    ("int2", "-i"),
    ("int4", "i * 1000"),
    ("int8", "9223372036854775807 - i"),
    ("json", "('{ \"a\": 1,  \"a\": ' || i || '.0 }')::json"),
    ("jsonb", "jsonb_build_array(i, 1.50, NULL)"),
    ("numeric", "CASE i WHEN 1 THEN 'NaN' ELSE i * 1.500 END"),
    ("text COLLATE \"C\"", "'{\"é\", NULL} ' || i"),
    ("time(3)", "time '23:59:59.999' - i * interval '1 ms'"),
    ("timestamp", "timestamp '1999-12-31 23:59:59.999999' - i * interval '1 day'"),
    ("timestamptz", "timestamptz '2024-03-31 02:30+02' + i * interval '1 minute'"),
    ("uuid", "md5(i::text)::uuid"),
    ("varchar(12)", "i || ' \\ '"),
];

/// The columns `c0`, `c1` and so on of a table with all those types.
fn columns() -> String {
    Vec::from_iter(ARRAY_TYPES.iter().enumerate().map(|(at, (kind, _))| format!("c{at} {kind}"))).join(", ")
}

/// Their values for the row `i`. Each is NULL in other rows.
fn values() -> String {
    let value =
        |(at, (_, value)): (usize, &(&str, &str))| format!("CASE WHEN i % 23 <> {} THEN {value} END", at + 3);
    Vec::from_iter(ARRAY_TYPES.iter().enumerate().map(value)).join(", ")
}

#[tokio::test]
async fn values_of_each_type_come_back_from_arrays() {
    let tables = format!(
        "CREATE TABLE t (id int PRIMARY KEY, {}); INSERT INTO t SELECT i, {} FROM generate_series(1, 60) i",
        columns(),
        values()
    );
    let cleared = Vec::from_iter((0..ARRAY_TYPES.len()).map(|at| format!("c{at} = NULL"))).join(", ");
    let statements = [&format!("UPDATE t SET {cleared} WHERE id % 2 = 1"), "DELETE FROM t WHERE id % 2 = 0"];
    check("array_values", &tables, &statements).await;
}

#[tokio::test]
async fn keys_of_each_type_are_found_in_arrays() {
    let mut tables = Vec::new();
    let mut statements = Vec::new();
    let can_be_key = |(_, (kind, _)): &(usize, &(&str, &str))| !["bool", "json"].contains(kind);
    for (at, (kind, value)) in ARRAY_TYPES.iter().enumerate().filter(can_be_key) {
        let key = if at % 2 == 0 { "k" } else { "part, k" };
        tables.push(format!(
            "CREATE TABLE t{at} (k {kind}, part int, v int, PRIMARY KEY ({key}));
             INSERT INTO t{at} SELECT {value}, i % 2, i FROM generate_series(1, 9) i"
        ));
        statements.push(format!("UPDATE t{at} SET v = -v WHERE v < 6"));
        statements.push(format!("DELETE FROM t{at} WHERE v > 6"));
    }
    check("array_keys", &tables.join("; "), &Vec::from_iter(statements.iter().map(String::as_str))).await;
}

#[tokio::test]
async fn more_rows_than_one_array_holds_are_restored() {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT i, i FROM generate_series(1, 2501) i";
    check_modes("long_arrays", tables, &["UPDATE t SET v = 0"], &[Mode::Autocommit]).await;
}

/// Each row has several copies, and a column is NULL in only some rows of a statement.
#[tokio::test]
async fn copies_without_a_key_are_restored() {
    let tables = format!(
        "CREATE TABLE t (id int, {}); CREATE INDEX ON t (id);
         INSERT INTO t SELECT i, {} FROM generate_series(1, 40) i, generate_series(1, 3) copy",
        columns(),
        values()
    );
    let statements = [
        "INSERT INTO t SELECT * FROM t WHERE id <= 10",
        "UPDATE t SET id = id + 1 WHERE id BETWEEN 8 AND 30",
        "DELETE FROM t WHERE id > 28",
    ];
    check("many_copies", &tables, &statements).await;
    // With this type, each value is a parameter.
    check(
        "many_copies_of_points",
        &format!("{tables}; ALTER TABLE t ADD p point DEFAULT '(1,2)'"),
        &statements,
    )
    .await;
}
