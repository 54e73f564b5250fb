//! The undo of tables whose own expressions depend on the session. `histories::exact_undo` generates such tables. These are the
//! cases that it does not reach.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::api::atone;
use atone_tests::form::tagged;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;

const PAYMENTS: &str = "SET time_zone = '+08:00'; CREATE TABLE payment (id INT PRIMARY KEY, paid TIMESTAMP NULL); \
    INSERT INTO payment VALUES (1, '2025-04-01 06:30')";
const ADD_DAY: &str = "ALTER TABLE payment ADD day DATE AS (DATE(paid)) STORED";

/// Runs statements in a global transaction, and rolls it back. The error is the message of a refusal.
async fn try_and_undo(app: &mut Session, statements: &str) -> Result<(), String> {
    let xid = run(app, "SELECT atone_create()").await;
    let mut result = Ok(());
    for statement in statements.split("; ") {
        if let Err((code, message)) = app.query(&tagged(statement, &xid)).await {
            assert!(["1235", "0A000"].contains(&&*code), "{statement}: {code} {message}");
            result = Err(message);
            break;
        }
    }
    assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{statements}");
    result
}

#[tokio::test]
async fn a_zone_that_changes_after_a_write_is_refused() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let (table, set) = match kind.is_postgres() {
            true => ("ALTER TABLE t ADD at timestamptz CHECK (at::date > '2000-01-01')", "SET TimeZone"),
            false => {
                ("ALTER TABLE t ADD at TIMESTAMP NULL, ADD day DATE AS (DATE(at)) STORED", "SET time_zone")
            }
        };
        run(&mut shop.direct().await, table).await;
        let app = &mut pooled(&shop).await;
        let refusal =
            try_and_undo(app, &format!("BEGIN; DELETE FROM t; {set} = '+03:00'; COMMIT")).await.unwrap_err();
        assert!(refusal.contains("after a write"), "{refusal}");
        try_and_undo(app, &format!("BEGIN; {set} = '+04:00'; DELETE FROM t; COMMIT")).await.unwrap();
        assert_eq!(shop.totals().await, "2 30");
    }
}

#[tokio::test]
async fn a_row_that_could_not_be_restored_is_refused_or_written_by_xa() {
    for kind in kinds() {
        let options: &[&str] = if kind.is_postgres() { &["max_prepared_transactions=10"] } else { &[] };
        let mut shop = Shop::on(Database::start_with_options(kind, options).unwrap()).await;
        let expired = "CREATE TABLE payment (id int PRIMARY KEY, paid timestamptz CHECK (paid >= now())); INSERT INTO payment VALUES (1, now())";
        let table = if kind.is_postgres() { expired.to_owned() } else { format!("{PAYMENTS}; {ADD_DAY}") };
        let direct = &mut shop.direct().await;
        let before = run(direct, &format!("{table}; SELECT * FROM payment")).await;
        for mode in ["at", "auto"] {
            shop.restart_with(&format!("mode = \"{mode}\""));
            let app = &mut pooled(&shop).await;
            run(app, if kind.is_postgres() { "SET TimeZone = 'UTC'" } else { "SET time_zone = '+00:00'" })
                .await;
            for writes in ["DELETE FROM payment WHERE id = 1", "BEGIN; DELETE FROM payment; COMMIT"] {
                match try_and_undo(app, writes).await {
                    Ok(()) => assert_eq!(mode, "auto", "{kind:?}: {writes}"),
                    Err(why) => {
                        assert!(mode == "at" && why.contains("an old row"), "{kind:?}, {mode}: {why}")
                    }
                }
                assert_eq!(run(direct, "SELECT * FROM payment").await, before);
            }
        }
    }
}

/// The record of a table without expressions does not have the writer's zone.
#[tokio::test]
async fn a_record_without_the_zone_is_blocked_until_an_operator_chooses_the_servers() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::on(Database::start(kind).unwrap()).await;
        run(&mut shop.admin().await, "SET GLOBAL time_zone = '+08:00'").await;
        let direct = &mut shop.direct().await;
        run(direct, PAYMENTS).await;
        let xid = Tagged::holding(&shop, "DELETE FROM payment").await.xid;
        run(direct, ADD_DAY).await;
        assert_eq!(
            run(&mut pooled(&shop).await, &format!("SELECT atone_rollback('{xid}')")).await,
            "blocked"
        );
        let api = shop.proxy.coordinator_api();
        let shown = api.transaction(&xid).unwrap().1;
        let branch = shown["branches"][0]["branch"].as_str().unwrap();
        assert!(shown.to_string().contains("`day` of shop.payment depends on the time zone"), "{shown}");

        let (code, _, errors) = atone(
            api.url(),
            &["tx", "resolve", &xid, "--branch", branch, "--restore", "--reason", "one zone", "--by", "dba"],
        )
        .unwrap();
        assert_eq!(code, 0, "{errors}");
        assert_eq!(run(direct, "SELECT * FROM payment").await, "1 2025-04-01 06:30:00 2025-04-01");
    }
}

#[tokio::test]
async fn an_undo_whose_zone_has_got_other_rules_is_blocked() {
    const ZONE: &str = "INSERT INTO time_zone VALUES (1, 'N'); INSERT INTO time_zone_name VALUES ('Test/East', 1); \
        INSERT INTO time_zone_transition_type VALUES (1, 0, 28800, 0, 'E')";
    let mut shop = Shop::on(Database::start(Kind::Maria).unwrap()).await;
    run(&mut shop.admin().await, ZONE).await;
    run(&mut shop.direct().await, &format!("{PAYMENTS}; {ADD_DAY}")).await;
    let xid = Tagged::holding(&shop, "SET time_zone = 'Test/East' | DELETE FROM payment").await.xid;
    run(&mut shop.admin().await, "UPDATE time_zone_transition_type SET `Offset` = 0; FLUSH TABLES").await;
    shop.restart_server();
    let api = shop.proxy.coordinator_api();
    api.rollback(&xid).unwrap();
    atone_tests::wait::until("the rollback is blocked", async || {
        let shown = api.transaction(&xid).unwrap().1.to_string();
        if shown.contains("would get another value than it had") { Ok(()) } else { Err(shown) }
    })
    .await;
    assert_eq!(run(&mut shop.direct().await, "SELECT COUNT(*) FROM payment").await, "0");
}

#[tokio::test]
async fn an_owners_code_finds_functions_only_where_no_other_role_may_create() {
    const CODE: &str = "CREATE FUNCTION lib.helper(int) RETURNS bool LANGUAGE sql AS 'SELECT true'; SET search_path = lib, shop; \
        CREATE FUNCTION shop.valid(int) RETURNS bool LANGUAGE sql AS 'SELECT helper($1)'; ALTER TABLE t ADD CHECK (valid(v))";
    let openings = [
        ("GRANT CREATE ON SCHEMA lib TO clerk", "REVOKE ALL ON SCHEMA lib FROM clerk"),
        ("GRANT CREATE ON SCHEMA lib TO PUBLIC", "REVOKE CREATE ON SCHEMA lib FROM PUBLIC"),
        ("ALTER SCHEMA lib OWNER TO clerk", "ALTER SCHEMA lib OWNER TO app"),
        ("ALTER FUNCTION lib.helper OWNER TO clerk", "ALTER FUNCTION lib.helper OWNER TO app"),
    ];
    for kind in Kind::postgres_versions() {
        let mut shop = Shop::start(kind).await;
        let admin = &mut shop.admin().await;
        run(
            admin,
            "CREATE ROLE clerk; CREATE SCHEMA lib AUTHORIZATION app; GRANT USAGE ON SCHEMA lib TO PUBLIC",
        )
        .await;
        run(&mut shop.direct().await, CODE).await;
        for keys in ["", "trusted_owners = [\"app\"]"] {
            shop.restart_with(keys);
            let app = &mut pooled(&shop).await;
            run(app, "SET search_path = lib, shop").await;
            for (open, close) in openings {
                run(admin, open).await;
                let refusal = try_and_undo(app, "UPDATE t SET v = 1").await.expect_err(open);
                assert!(
                    refusal.contains("helper(integer) does not exist") && refusal.contains("SET search_path"),
                    "{refusal}"
                );
                run(admin, close).await;
                try_and_undo(app, "UPDATE t SET v = 1").await.expect(close);
                assert_eq!(shop.totals().await, "2 30");
            }
        }
    }
}

#[tokio::test]
async fn an_upsert_finds_its_row_by_the_value_that_the_column_stores() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        run(app, "SET sql_mode = ''").await;
        for (column, value) in [
            ("VARCHAR(4)", "'abcd-long'"),
            ("CHAR(2)", "'äöü'"),
            ("VARBINARY(2)", "x'010203'"),
            ("TINYINT", "300"),
            ("INT UNSIGNED", "-1"),
        ] {
            let table = format!(
                "DROP TABLE IF EXISTS ware; CREATE TABLE ware (id INT PRIMARY KEY, code {column} UNIQUE, n INT)"
            );
            run(app, &format!("{table}; INSERT INTO ware VALUES (1, {value}, 5)")).await;
            for (verb, tail, stored) in
                [("INSERT", "ON DUPLICATE KEY UPDATE n = 9", "1 9"), ("REPLACE", "", "2 7")]
            {
                let write = format!(
                    "SELECT atone_begin(); {verb} INTO ware VALUES (2, {value}, 7) {tail}; SELECT id, n FROM ware"
                );
                assert_eq!(run(app, &write).await, stored, "{kind:?}, {column}");
                assert_eq!(
                    run(app, "SELECT atone_rollback(); SELECT id, n FROM ware").await,
                    "1 5",
                    "{kind:?}, {column}"
                );
            }
        }
    }
}

#[tokio::test]
async fn an_undo_after_the_snapshot_gives_the_error_that_applications_retry() {
    let shop = Shop::start(Kind::Maria).await;
    for begin in ["BEGIN", "SELECT atone_begin(); BEGIN"] {
        for statement in [
            "UPDATE t SET v = v + 1 WHERE id = 1",
            "DELETE FROM t WHERE v = 10",
            "SELECT v FROM t WHERE id = 1 FOR UPDATE",
        ] {
            let mut holder = Tagged::holding(&shop, "UPDATE t SET v = 0 WHERE id = 1").await;
            let app = &mut pooled(&shop).await;
            run(app, &format!("SET innodb_snapshot_isolation = ON; {begin}; SELECT v FROM t WHERE id = 2"))
                .await;
            holder.decide("rollback").await;
            assert_eq!(app.query(statement).await.unwrap_err().0, "1213", "{begin}; {statement}");
            run(app, &format!("ROLLBACK; BEGIN; {statement}; ROLLBACK")).await;
        }
    }
}

#[tokio::test]
async fn a_copy_gets_the_local_time_of_its_own_season() {
    const ZONE: &str = "INSERT INTO time_zone VALUES (1, 'N'); INSERT INTO time_zone_name VALUES ('Test/Berlin', 1); \
        INSERT INTO time_zone_transition_type VALUES (1, 0, 3600, 0, 'CET'), (1, 1, 7200, 1, 'CEST'); \
        INSERT INTO time_zone_transition VALUES (1, 1711846800, 1), (1, 1729990800, 0)";
    const TABLES: &str = "SET time_zone = 'Test/Berlin'; CREATE TABLE visit (id INT PRIMARY KEY, seen TIMESTAMP NULL); \
        CREATE TABLE copy (id INT PRIMARY KEY, seen DATETIME); \
        CREATE TRIGGER i AFTER INSERT ON visit FOR EACH ROW INSERT INTO copy VALUES (NEW.id, NEW.seen); \
        CREATE TRIGGER u AFTER UPDATE ON visit FOR EACH ROW UPDATE copy SET seen = NEW.seen WHERE id = OLD.id; \
        INSERT INTO visit VALUES (1, '2024-01-15 12:00'), (2, '2024-07-01 12:00')";
    let mut shop = Shop::on(Database::start(Kind::Maria).unwrap()).await;
    run(&mut shop.admin().await, ZONE).await;
    shop.restart_with("exclude_tables = [\"copy\"]");
    let app = &mut pooled(&shop).await;
    run(app, TABLES).await;
    try_and_undo(app, "UPDATE visit SET seen = NULL").await.unwrap();
    assert_eq!(run(app, "SELECT TIME(seen) FROM copy").await, "12:00:00 12:00:00");
}

#[tokio::test]
async fn an_insert_is_refused_if_its_undo_could_not_be_planned() {
    let shop = Shop::start(Kind::Pg15).await;
    let tables = "GRANT CREATE ON SCHEMA shop TO PUBLIC; CREATE TABLE keyless (id int, v int); \
        CREATE FUNCTION helper(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1'; \
        CREATE FUNCTION wrapper(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT helper($1)'; \
        CREATE INDEX ON t (wrapper(v)); CREATE INDEX ON keyless (wrapper(v))";
    run(&mut shop.direct().await, tables).await;
    for table in ["t", "keyless"] {
        let refusal = try_and_undo(&mut pooled(&shop).await, &format!("INSERT INTO {table} VALUES (9, 9)"))
            .await
            .unwrap_err();
        assert!(refusal.contains("SET search_path"), "{refusal}");
    }
}

#[tokio::test]
async fn a_history_whose_values_the_proxy_cannot_read_is_refused() {
    let mut shop = Shop::start(Kind::Maria).await;
    shop.restart_with("exclude_tables = [\"history\"]");
    let app = &mut pooled(&shop).await;
    run(app, "CREATE TABLE history (s TEXT NOT NULL)").await;
    for rows in ["SELECT NEW.s", "VALUES ('changed'), (NEW.s)"] {
        run(
            app,
            &format!("CREATE OR REPLACE TRIGGER u AFTER UPDATE ON t FOR EACH ROW INSERT INTO history {rows}"),
        )
        .await;
        let refusal = try_and_undo(app, "UPDATE t SET s = 'new' WHERE id = 1").await.expect_err(rows);
        assert!(refusal.contains("atone check --sql"), "{refusal}");
    }
}

/// MariaDB's purge threads compute an indexed virtual column in the system's zone. Even without a proxy, they corrupt the index if a
/// session in another zone deletes rows and inserts them again, as an undo does.
#[tokio::test]
async fn an_indexed_virtual_column_is_written_only_in_the_systems_zone_on_mariadb() {
    let shop = Shop::start(Kind::Maria).await;
    let index = "ALTER TABLE payment ADD hour INT AS (HOUR(paid)) VIRTUAL, ADD KEY (hour)";
    run(&mut shop.direct().await, &format!("{PAYMENTS}; SET time_zone = SYSTEM; {index}")).await;
    let app = &mut pooled(&shop).await;
    for write in ["DELETE FROM payment", "INSERT INTO payment (id, paid) VALUES (2, NOW())"] {
        run(app, "SET time_zone = '+05:13'").await;
        let refusal = try_and_undo(app, write).await.unwrap_err();
        assert!(refusal.contains("Make the column STORED"), "{write}: {refusal}");
        run(app, "SET time_zone = SYSTEM").await;
        try_and_undo(app, write).await.unwrap();
    }
}
