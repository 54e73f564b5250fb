//! Keys that are given in another type than their column's, or by a built-in function.

use super::after_rollback;
use crate::lock_waits::Tagged;
use crate::shop::{Shop, pooled, run};
use atone_tests::servers::{Kind, RoundTripCounter};

const KINDS: [Kind; 3] = [Kind::Maria, Kind::MySql, Kind::Pg15];
const UUID: &str = "'0a1b2c3d-4e5f-4000-8000-00000000000#'";

/// A key's type, how a row gets its key, and how a condition gives it. `#` is the row's number, and `~` its UUID.
type Form = [&'static str; 3];

/// The forms that the proxy compares without a query.
fn converted_forms(kind: Kind) -> Vec<Form> {
    let mut forms =
        vec![["int", "#", "'#'"], ["bigint", "-#", "-#"], ["date", "'2024-01-0#'", "'2024-01-0#'"]];
    if kind.is_postgres() {
        forms.extend([
            ["uuid", "~", "~::uuid"],
            ["uuid", "~", "CAST(~ AS uuid)"],
            ["int", "#", "('#'::int8)"],
        ]);
        return forms;
    }
    forms.extend([
        ["int", "#", "#.0"],
        ["int", "#", "#e0"],
        ["decimal(6,2)", "0.#", "0.#000"],
        ["datetime(3)", "'2024-01-0#'", "'2024-01-0#'"],
        ["char(36)", "UPPER(~)", "~"],
        ["binary(16)", "UNHEX(REPLACE(~, '-', ''))", "x'0a1b2c3d4e5f4000800000000000000#'"],
        ["binary(16)", "UNHEX(REPLACE(~, '-', ''))", "UNHEX(REPLACE(~, '-', ''))"],
    ]);
    if kind == Kind::Maria {
        forms.push(["uuid", "~", "'0A1B2C3D4E5F4000800000000000000#'"]);
    } else {
        forms.extend([
            ["binary(16)", "UUID_TO_BIN(~)", "UUID_TO_BIN(~)"],
            ["binary(16)", "UUID_TO_BIN(~, 1)", "UUID_TO_BIN(~, 1)"],
        ]);
    }
    forms
}

/// The forms that only the server can compare. The write waits for any hidden row.
fn inexact_forms(kind: Kind) -> Vec<Form> {
    let mut forms = Vec::new();
    if kind != Kind::MySql {
        forms.push(["char(32)", "MD5('#')", "MD5('#')"]);
    }
    if !kind.is_postgres() {
        forms.extend([
            ["varchar(9)", "'0#'", "#"],
            ["varchar(9)", "'a#'", "x'613#'"],
            ["date", "'2024-01-0#'", "2024010#"],
            ["int(4) zerofill", "#", "#"],
            ["enum('a2', 'a1')", "'a#'", "'a#'"],
            ["binary(32)", "UNHEX(SHA2('#', 256))", "UNHEX(SHA2('#', 256))"],
        ]);
    }
    forms
}

/// Constants of the key's own kind that are spelled in another way than the stored value.
fn own_forms(kind: Kind) -> Vec<Form> {
    if kind.is_postgres() {
        return vec![
            ["numeric", "#.5", "#.50"],
            ["numeric(19, 0)", "#0000", "#0000"],
            ["timestamp", "'2024-01-0# 10:00:00.25'", "'2024-01-0#T10:00:00.250'::timestamp"],
            ["timestamptz", "'2024-01-0# 10:00+02'", "'2024-01-0# 08:00Z'"],
        ];
    }
    vec![["varchar(9)", "'é#'", "'É#'"]]
}

fn key(form: &str, row: u8) -> String {
    form.replace('~', UUID).replace('#', &row.to_string())
}

/// Creates a table with the rows 1 and 2, and returns a transaction that has deleted the first.
async fn hide_first_row(shop: &Shop, table: &str, [column, stored, _]: Form) -> Tagged {
    let rows = format!("({}, 1), ({}, 2)", key(stored, 1), key(stored, 2));
    let definition =
        format!("CREATE TABLE {table} (id {column} PRIMARY KEY, n int); INSERT INTO {table} VALUES {rows}");
    run(&mut shop.direct().await, &definition).await;
    Tagged::holding(shop, &format!("DELETE FROM {table} WHERE n = 1")).await
}

#[tokio::test]
async fn a_write_waits_for_the_row_of_its_key_and_for_no_other() {
    for kind in KINDS {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        let exact = [converted_forms(kind), own_forms(kind)].concat();
        for (at, form) in exact.iter().copied().chain(inexact_forms(kind)).enumerate() {
            let holder = hide_first_row(&shop, &format!("k{at}"), form).await;
            let update = |row| format!("UPDATE k{at} SET n = n + 10 WHERE id = {}", key(form[2], row));
            if at < exact.len() {
                run(app, &update(2)).await;
            }
            after_rollback(&shop, holder, &update(1), app.query(&update(1))).await;
            if at >= exact.len() {
                run(app, &update(2)).await;
            }
            let rows = run(&mut shop.direct().await, &format!("SELECT n FROM k{at} ORDER BY n")).await;
            assert_eq!(rows, "11 12", "{kind:?}, {form:?}");
        }
    }
}

#[tokio::test]
async fn a_read_rules_out_other_keys_without_a_query() {
    /// Background queries can only raise a count, so the lowest of several is exact. The catalog sends a burst of them after DDL.
    const RUNS: usize = 40;
    for kind in KINDS {
        let mut shop = Shop::start(kind).await;
        let counter = RoundTripCounter::to(shop.database().port()).unwrap();
        shop.restart_at(counter.port(), "isolation = \"read_committed\"\nread_wait_ms = 600000");
        let app = &mut pooled(&shop).await;
        let other = &mut pooled(&shop).await;
        for (at, form) in converted_forms(kind).into_iter().enumerate() {
            let holder = hide_first_row(&shop, &format!("k{at}"), form).await;
            let read = |row| format!("SELECT n FROM k{at} WHERE id = {}", key(form[2], row));
            let mut round_trips = async || {
                let mut lowest = usize::MAX;
                for _ in 0..RUNS {
                    let before = counter.total();
                    assert_eq!(run(app, &read(2)).await, "2");
                    lowest = lowest.min(counter.total() - before);
                }
                lowest
            };
            let beside = round_trips().await;
            assert_eq!(after_rollback(&shop, holder, &read(1), other.query(&read(1))).await, [["1"]]);
            assert_eq!(beside, round_trips().await, "{kind:?}, {form:?}");
        }
    }
}

#[tokio::test]
async fn the_current_date_is_that_of_the_sessions_time_zone() {
    for kind in KINDS {
        let shop = Shop::start(kind).await;
        // This zone has another date than UTC, and keeps it for an hour at least.
        let hour = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 % 24;
        let offset = if hour < 11 { "-12:00" } else { "+13:00" };
        let (zone, conflict) = if kind.is_postgres() {
            (format!("SET TIME ZONE INTERVAL '{offset}'"), "ON CONFLICT (day) DO UPDATE SET")
        } else {
            (format!("SET time_zone = '{offset}'"), "ON DUPLICATE KEY UPDATE")
        };
        run(&mut shop.direct().await, "CREATE TABLE daily (day date PRIMARY KEY, n int)").await;
        let upsert = format!("INSERT INTO daily VALUES (CURRENT_DATE, 1) {conflict} n = daily.n + 1");
        for sql in [upsert.as_str(), "UPDATE daily SET n = n + 1 WHERE day = CURRENT_DATE"] {
            let holder = Tagged::holding(&shop, &format!("{zone} | {upsert}")).await;
            let app = &mut pooled(&shop).await;
            run(app, &format!("{zone}; BEGIN; UPDATE t SET v = 0 WHERE id = 1")).await;
            after_rollback(&shop, holder, sql, app.query(sql)).await;
            run(app, "COMMIT").await;
        }
        assert_eq!(run(&mut shop.direct().await, "SELECT n FROM daily").await, "2", "{kind:?}");
    }
}

#[tokio::test]
async fn a_stored_function_does_not_pass_for_the_built_in_of_another_server() {
    let shop = Shop::start(Kind::Maria).await;
    let function = "CREATE FUNCTION shop.UUID_TO_BIN(id char(36)) RETURNS binary(16) DETERMINISTIC RETURN UNHEX(MD5(id))";
    run(&mut shop.direct().await, function).await;
    let holder = hide_first_row(&shop, "k", ["binary(16)", "UUID_TO_BIN(~)", ""]).await;
    let sql = key("UPDATE k SET n = 7 WHERE id = UUID_TO_BIN(~)", 1);
    after_rollback(&shop, holder, &sql, pooled(&shop).await.query(&sql)).await;
    assert_eq!(run(&mut shop.direct().await, "SELECT n FROM k ORDER BY n").await, "2 7");
}
