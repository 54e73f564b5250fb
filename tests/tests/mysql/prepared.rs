//! Prepared statements with bound values, and Atone's own functions in them.

use super::case::{both, schema};
use atone_tests::servers::{Forwarder, Kind};
use atone_tests::sql;
use mysql_async::Value;
use mysql_async::prelude::Queryable;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

const TABLES: &str = "CREATE TABLE p (id BIGINT UNSIGNED PRIMARY KEY, n INT, s VARCHAR(50), b BLOB, d DOUBLE, at DATETIME(6));
INSERT INTO p VALUES (1, 1, 'one', x'00FF', 0.5, '2020-01-02 03:04:05.678901'), (2, 2, NULL, NULL, NULL, NULL);
";

#[tokio::test]
async fn bound_values_of_every_kind() {
    let schema = schema("bound", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        let xid = sql::begin(&mut conn).await.unwrap();
        let insert = "INSERT INTO p VALUES (?, ?, ?, ?, ?, ?), (?, DEFAULT, 'lit', NULL, ?, NULL)";
        let at = Value::Date(2024, 5, 30, 18, 51, 50, 148_381);
        let values =
            (u64::MAX, -5, "q'uo\"te\\ 😀", vec![0_u8, 39, 92, 255], 1e300, at, 77, f64::MIN_POSITIVE);
        conn.exec_drop(insert, values).await.unwrap();
        assert_eq!(conn.affected_rows(), 2);
        conn.exec_drop("UPDATE p SET n = n + ?, s = ? WHERE id = ? OR s = ?", (5, None::<String>, 1, "lit"))
            .await
            .unwrap();
        assert_eq!(conn.affected_rows(), 2);
        conn.exec_drop("UPDATE p SET n = ? WHERE id IN (?, ?) ORDER BY id LIMIT ?", (8, 1, 2, 1))
            .await
            .unwrap();
        conn.exec_drop("DELETE FROM p WHERE id = ? AND n IS NOT NULL", (u64::MAX,)).await.unwrap();
        assert_eq!(conn.affected_rows(), 1);
        let left: Vec<u64> = conn.query("SELECT id FROM p ORDER BY id").await.unwrap();
        assert_eq!(left, [1, 2, 77]);
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

/// Drivers bind bytes as strings, even if they are invalid in the connection's character set.
#[tokio::test]
async fn bytes_bound_as_strings() {
    let tables = "CREATE TABLE k (id VARBINARY(16) PRIMARY KEY, b BINARY(4), v INT);
        INSERT INTO k VALUES (x'FF27225C', x'FF', 1), (x'C328', x'00', 2), ('plain', 'p', 3);\n";
    let schema = schema("bytes", tables).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        for names in ["SET NAMES utf8mb4", "SET NAMES utf8mb3"] {
            conn.query_drop(names).await.unwrap();
            sql::begin(&mut conn).await.unwrap();
            let update = "UPDATE k SET v = v + 1 WHERE id IN (?, ?, ?)";
            let keys = (vec![0xff_u8, 0x27, 0x22, 0x5c], vec![0xc3_u8, 0x28], b"plain".to_vec());
            conn.exec_drop(update, keys).await.unwrap();
            assert_eq!(conn.affected_rows(), 3, "{kind:?}, {names}");
            conn.exec_drop("DELETE FROM k WHERE b > ?", (vec![0xf0_u8, 0x9f, 0x98, 0x80],)).await.unwrap();
            assert_eq!(conn.affected_rows(), 1, "{kind:?}, {names}");
            let key = vec![0xf0_u8, 0x9f, 0x98, 0x80];
            conn.exec_drop("INSERT INTO k VALUES (?, ?, ?)", (key, vec![0xfe_u8], 9)).await.unwrap();
            conn.exec_drop("INSERT INTO k VALUES (?, ?, ?)", (vec![0xfd_u8], vec![0xfe_u8], 9))
                .await
                .unwrap();
            assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back", "{kind:?}, {names}");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}, {names}");
        }
    }
}

const CONVERTIBLE: &str = "CREATE TABLE y (id INT PRIMARY KEY, made YEAR, at DATETIME, day DATE, f FLOAT, s TEXT, v INT);
    INSERT INTO y VALUES (1, 2025, '2025-04-01 00:45', '2025-04-01', 0.1, 'é', 0), (2, 1999, '2025-04-01 06:30', NULL, NULL, '', 0), \
    (25, 2030, NULL, '2025-04-02', 1e30, NULL, 0);
    CREATE TABLE one (k INT PRIMARY KEY); INSERT INTO one VALUES (1);\n";

/// Conditions on that table, each with the value of its parameter.
///
/// MySQL 8.0 takes a parameter 25 for the year 25, and its literal for 2025. It also treats their zones and types differently.
fn converting_conditions() -> Vec<(&'static str, Value)> {
    let years = ["made = ?", "? <> made", "made < ?", "id = ? AND made = 2030"];
    let years =
        years.into_iter().flat_map(|condition| [(condition, Value::from(25)), (condition, "25".into())]);
    let times = ["at = ?", "(at, v) IN ((?, 0), ('2025-04-01', 1))", "COALESCE(day, ?) = 20250401"];
    let times = times.map(|condition| (condition, "2025-04-01 06:30:00+05:45".into()));
    Vec::from_iter(years.chain(times))
}

#[tokio::test]
async fn a_locking_read_with_a_converted_parameter_returns_the_same_rows_as_directly() {
    let schema = schema("converted_reads", CONVERTIBLE).await;
    // The first parameter is not the condition's, and the last may belong to the LIMIT.
    let reads = [
        "SELECT id + ? FROM y WHERE # ORDER BY id LIMIT ? FOR UPDATE",
        "SELECT id + ? FROM y WHERE # AND id > ? - 9 ORDER BY id FOR UPDATE",
        "SELECT id + ? FROM y WHERE # ORDER BY id LIMIT ? FOR UPDATE SKIP LOCKED",
        "SELECT k + ? FROM one WHERE EXISTS (SELECT 1 FROM y WHERE #) ORDER BY k LIMIT ? FOR UPDATE",
    ];
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        let mut direct = schema.direct(kind).await;
        for conn in [&mut conn, &mut direct] {
            conn.query_drop("SET time_zone = '+00:00', sql_mode = ''").await.unwrap();
        }
        for read in reads {
            for (condition, value) in converting_conditions() {
                let read = read.replace('#', condition);
                let values = (100, value, 2);
                let place = format!("{kind:?}: {read}, {values:?}");
                let expected: Vec<u32> = direct.exec(&read, values.clone()).await.expect(&place);

                sql::begin(&mut conn).await.unwrap();
                let global: Vec<u32> = conn.exec(&read, values.clone()).await.expect(&place);
                assert_eq!(global, expected, "{place}");
                assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back", "{place}");
                let local: Vec<u32> = conn.exec(&read, values).await.expect(&place);
                assert_eq!(local, expected, "outside a global transaction, {place}");
            }
        }
    }
}

#[tokio::test]
async fn a_converted_parameter_chooses_the_same_rows_as_directly() {
    let schema = schema("converted", CONVERTIBLE).await;
    let conditions = converting_conditions();
    // The first two parameters are not the condition's, and one of them is NULL.
    let writes = [
        "UPDATE y SET s = ?, v = ? WHERE #",
        "UPDATE y, one SET s = ?, v = ? WHERE #",
        "UPDATE y SET s = ?, v = ? WHERE # ORDER BY id LIMIT 2",
        "UPDATE y SET s = ?, v = ? WHERE id IN (SELECT id FROM (SELECT * FROM y LIMIT 9) z WHERE #)",
        "UPDATE one JOIN y ON ? IS NULL AND k = ? AND # SET v = 1",
        "UPDATE y SET s = ?, v = 1, id = id + 100 * ? WHERE # ORDER BY id LIMIT 2",
    ];
    const WRITTEN: &str = "SELECT id FROM y WHERE v = 1 ORDER BY id";
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        let mut direct = schema.direct(kind).await;
        for level in ["REPEATABLE READ", "READ COMMITTED"] {
            for conn in [&mut conn, &mut direct] {
                let settings = format!(
                    "SET time_zone = '+00:00', sql_mode = ''; SET SESSION TRANSACTION ISOLATION LEVEL {level}"
                );
                conn.query_drop(settings).await.unwrap();
            }
            for (write, (condition, value)) in
                writes.iter().flat_map(|write| conditions.iter().map(move |one| (write, one)))
            {
                let write = write.replace('#', condition);
                let values = (Value::NULL, 1, value);
                let place = format!("{kind:?}, {level}: {write}, {value:?}");
                direct.query_drop("BEGIN").await.unwrap();
                direct.exec_drop(&write, values.clone()).await.expect(&place);
                let expected: Vec<u32> = direct.query(WRITTEN).await.unwrap();
                direct.query_drop("ROLLBACK").await.unwrap();

                sql::begin(&mut conn).await.unwrap();
                conn.exec_drop(&write, values).await.expect(&place);
                assert_eq!(conn.query::<u32, _>(WRITTEN).await.unwrap(), expected, "{place}");
                assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back", "{place}");
                assert_eq!(schema.dump(kind).await, before, "{place}");
            }
        }
    }
}

/// Each server evaluates one of these conditions differently in the write and in a query with literals.
#[tokio::test]
async fn a_mismatch_that_no_retry_can_cure_is_refused() {
    let tables = "CREATE TABLE m (id INT PRIMARY KEY, at DATETIME, bits BIT(2), v INT);
        INSERT INTO m VALUES (1, '2025-04-01', 1, 0), (2, '2025-04-02', 1, 0);\n";
    let schema = schema("mismatch", tables).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        let mut refusals = 0;
        for condition in ["at NOT IN (?, ?)", "(bits, id) IN ((NULL, 1), (0x01, 2)) AND ? <> LENGTH(?)"] {
            sql::begin(&mut conn).await.unwrap();
            let written = conn
                .exec_drop(format!("UPDATE m SET v = 1 WHERE {condition}"), (20_250_401, "0000-00-00"))
                .await;
            assert!(matches!(sql::errno(&written), 0 | 1235 | 1292), "{kind:?} {condition}: {written:?}");
            refusals += usize::from(sql::errno(&written) == 1235);
            assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
            assert_eq!(schema.dump(kind).await, before, "{kind:?} {condition}");
        }
        assert!(refusals > 0, "{kind:?}");
    }
}

/// MySQL 8.0 compares a time with a fraction differently as a parameter and as a literal.
#[tokio::test]
async fn a_locking_read_with_a_converted_parameter_asks_for_no_retry() {
    let schema = schema(
        "converted_read",
        "CREATE TABLE m (id INT PRIMARY KEY, at TIME); INSERT INTO m VALUES (1, '06:30');\n",
    )
    .await;
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        sql::begin(&mut conn).await.unwrap();
        let read =
            conn.exec_drop("SELECT x.id FROM m x, m y WHERE x.at <=> ? FOR UPDATE", ("06:30:00.4",)).await;
        assert!(matches!(sql::errno(&read), 0 | 1235), "{kind:?}: {read:?}");
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
    }
}

/// MySQL compares it with a date as a parameter, but not as a literal.
#[tokio::test]
async fn invalid_dates() {
    let tables = "CREATE TABLE d (at DATE PRIMARY KEY, v INT);
        INSERT INTO d VALUES ('2024-02-29', 1);\n";
    let schema = schema("dates", tables).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let (mut conn, mut direct) = (schema.app(kind).await, schema.direct(kind).await);
        for date in ["0000-00-00", "2024-00-10", "2024-02-31"] {
            for statement in ["UPDATE d SET v = 2 WHERE at = ?", "DELETE FROM d WHERE at = ? LIMIT 1"] {
                sql::begin(&mut conn).await.unwrap();
                let through = conn.exec_drop(statement, (date,)).await;
                let right = direct.exec_drop(statement, (date,)).await;
                assert_eq!(
                    sql::errno(&through),
                    sql::errno(&right),
                    "{kind:?} {statement} {date}: {through:?}"
                );
                let text = statement.replace('?', &format!("'{date}'"));
                let (through, right) =
                    (sql::error_of(&mut conn, &text).await, sql::error_of(&mut direct, &text).await);
                assert_eq!(through, right, "{kind:?} {text}");
                conn.exec_drop("UPDATE d SET v = v + 1 WHERE at = ?", ("2024-02-29",)).await.unwrap();
                assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
                assert_eq!(schema.dump(kind).await, before, "{kind:?} {statement}");
            }
        }
    }
}

#[tokio::test]
async fn one_statement_inside_and_outside() {
    let schema = schema("inside_outside", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut conn = schema.app(kind).await;
        let statement = conn.prep("UPDATE p SET n = ? WHERE id = ?").await.unwrap();
        conn.exec_drop(&statement, (10, 1)).await.unwrap();
        let before = schema.dump(kind).await;
        for round in 0..3 {
            let xid = sql::begin(&mut conn).await.unwrap();
            conn.exec_drop(&statement, (20 + round, 1)).await.unwrap();
            conn.exec_drop(&statement, (30 + round, 2)).await.unwrap();
            assert_ne!(schema.dump(kind).await, before);
            assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}, round {round}");
            schema.wait_until_idle(&xid).await;
        }
        conn.exec_drop(&statement, (99, 2)).await.unwrap();
        let n: Option<i32> = conn.query_first("SELECT n FROM p WHERE id = 2").await.unwrap();
        assert_eq!(n, Some(99));
    }
}

#[tokio::test]
async fn a_batch_in_one_local_transaction() {
    let schema = schema("batch", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        sql::begin(&mut conn).await.unwrap();
        conn.query_drop("START TRANSACTION").await.unwrap();
        let insert = conn.prep("INSERT INTO p (id, n) VALUES (?, ?)").await.unwrap();
        for id in 100_u64..160 {
            conn.exec_drop(&insert, (id, id * 2)).await.unwrap();
        }
        conn.query_drop("COMMIT").await.unwrap();
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

#[tokio::test]
async fn a_batch_of_inserts_is_captured() {
    let schema = schema("prepared_batch", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        sql::begin(&mut conn).await.unwrap();
        // The driver sends MariaDB one command with all the rows, and MySQL one command for each.
        let rows = (100_u64..160).map(|id| (id, id * 2));
        conn.exec_batch("INSERT INTO p (id, n) VALUES (?, ?)", rows.clone()).await.unwrap();
        assert_eq!(conn.query_first("SELECT COUNT(*) FROM p").await.unwrap(), Some(62), "{kind:?}");
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
        conn.exec_batch("INSERT INTO p (id, n) VALUES (?, ?)", rows).await.unwrap();
        let count: Option<u64> = conn.query_first("SELECT COUNT(*) FROM p").await.unwrap();
        assert_eq!(count, Some(62), "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn atones_functions_work_prepared() {
    let schema = schema("prepared_functions", TABLES).await;
    let before = schema.dump_both().await;
    let (mut orders, mut accounts) = both(&schema).await;
    let xid: Option<String> =
        orders.exec_first("SELECT atone_begin(?, ?)", ("prepared", 30_000)).await.unwrap();
    let xid = xid.unwrap();
    let joined: Option<String> = accounts.exec_first("SELECT atone_join(?)", (&xid,)).await.unwrap();
    assert_eq!(joined.as_ref(), Some(&xid));
    let bound: Option<Option<String>> = accounts.exec_first("SELECT atone_xid()", ()).await.unwrap();
    assert_eq!(bound, Some(Some(xid.clone())));
    for conn in [&mut orders, &mut accounts] {
        conn.exec_drop("UPDATE p SET n = ?", (5,)).await.unwrap();
    }
    let left: Option<String> = accounts.exec_first("SELECT atone_leave()", ()).await.unwrap();
    assert_eq!(left.as_ref(), Some(&xid));
    let status: Option<String> = accounts.exec_first("SELECT atone_rollback(?)", (&xid,)).await.unwrap();
    assert_eq!(status.as_deref(), Some("rolled_back"));
    assert_eq!(schema.dump_both().await, before);
}

/// Removes the parameter types from all but the first execution of statements with `count` parameters, as the
/// C library and PHP do. Records the affected statements.
fn types_once(
    count: usize,
    taken: Arc<Mutex<Vec<u32>>>,
) -> impl Fn(Vec<u8>) -> Vec<u8> + Send + Sync + 'static {
    let known = Mutex::new(BTreeSet::new());
    move |mut frame| {
        // COM_STMT_EXECUTE, id, flags, iterations, NULL bitmap, new-types flag, types, values.
        let bound = 4 + 10 + count.div_ceil(8);
        if frame[3] != 0 || frame[4] != 0x17 || frame.get(bound) != Some(&1) {
            return frame;
        }
        let id = u32::from_le_bytes(frame[5..9].try_into().expect("four bytes"));
        if known.lock().expect("no panic").insert(id) {
            return frame;
        }
        taken.lock().expect("no panic").push(id);
        frame[bound] = 0;
        frame.drain(bound + 1..bound + 1 + 2 * count);
        let length = u32::try_from(frame.len() - 4).expect("a short frame").to_le_bytes();
        frame[..3].copy_from_slice(&length[..3]);
        frame
    }
}

#[tokio::test]
async fn types_that_were_bound_before_may_be_left_out() {
    let schema = schema("types_once", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let taken = Arc::new(Mutex::new(Vec::new()));
        let edit = Arc::new(types_once(4, taken.clone()));
        let forwarder = Forwarder::editing(schema.fixture.proxy.port(kind), edit).unwrap();
        let mut conn = sql::connect_app(forwarder.port(), &schema.name).await.unwrap();
        let outside = conn.prep("UPDATE p SET n = ?, s = ?, d = ? WHERE id = ?").await.unwrap();
        let inside = conn.prep("UPDATE p SET n = ? + 1, s = ?, d = ? WHERE id = ?").await.unwrap();
        let read = conn.prep("SELECT ? + n, ?, ?, ? FROM p").await.unwrap();
        // The types are bound outside a global transaction and used inside one.
        conn.exec_drop(&outside, (-7, "free", 0.25, 9)).await.unwrap();
        sql::begin(&mut conn).await.unwrap();
        conn.exec_drop(&outside, (-1, "one", 1e100, 1)).await.unwrap();
        assert_eq!(conn.affected_rows(), 1);
        conn.exec_drop(&inside, (300, "two", -0.5, 2)).await.unwrap();
        conn.exec_drop(&inside, (400, None::<String>, 2.5, 2)).await.unwrap();
        assert_eq!(conn.affected_rows(), 1);
        for n in [1, 2] {
            let rows: Vec<(i64, String, f64, i64)> = conn.exec(&read, (n, "x", 0.5, 3)).await.unwrap();
            assert_eq!(rows, [(n - 1, "x".into(), 0.5, 3), (n + 401, "x".into(), 0.5, 3)]);
        }
        assert_eq!(*taken.lock().unwrap(), [outside.id(), inside.id(), read.id()], "{kind:?}");
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}
