//! Makes a [`Sample`] with the programs of any release. It may use only what all releases have.

use super::sample::{KINDS, Sample};
use crate::deployment::{admin, app, run};
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{install, wait};
use std::process::Command;

/// A coordinator takes a snapshot when its log has grown by this many bytes.
const SNAPSHOT_AFTER: usize = 16 << 20;
/// The rows of the table whose lock keys fill the log.
const FILLER_ROWS: usize = 2_000;
/// A much longer key would be hashed.
const FILLER_KEY_BYTES: usize = 240;
/// The log also has this many bytes of each key for display.
const SHOWN_KEY_BYTES: usize = 120;
const TIMEOUT_MS: u64 = 600_000;

/// The version that these programs report.
pub(super) fn release_of(programs: Profile) -> String {
    let text = install::run(Command::new(binaries(programs).unwrap().coordinator).arg("--version")).unwrap();
    text.split_whitespace().last().unwrap().to_owned()
}

/// Leaves one transaction undecided. In each database, it has one branch in the snapshot and one in the log after it.
pub(super) async fn record(programs: Profile, sample: &Sample) {
    let databases = Database::each(KINDS, Database::lease).unwrap();
    for database in &databases {
        create_items(database).await;
    }
    let mut coordinator = Coordinator::start(programs).unwrap();
    let mut proxy = Proxy::start(programs, Some(&coordinator.grpc()), &databases.each_ref()).unwrap();
    let api = coordinator.api();
    let begin = async |name| wait::until("a transaction begins", async || api.begin(name, TIMEOUT_MS)).await;

    let committed = begin("committed").await;
    write(&proxy, &committed, "UPDATE item SET price = 21 WHERE id = 1").await;
    assert_eq!(api.commit(&committed).unwrap().1["status"], "committed");
    let undone = begin("undone").await;
    write(&proxy, &undone, "UPDATE item SET price = 99 WHERE id = 3").await;
    assert_eq!(api.rollback(&undone).unwrap().1["status"], "rolled_back");

    let xid = begin("undecided").await;
    let first = "UPDATE item SET name = 'sold', price = 1.50, photo = NULL, sold = NULL WHERE id = 1; DELETE FROM item WHERE id = 2";
    write(&proxy, &xid, first).await;
    force_snapshot(&coordinator, &proxy, &databases[0]).await;
    // Both branches change row 1, so the order of their undos matters.
    let second = "UPDATE item SET price = price + 1 WHERE id IN (1, 3); INSERT INTO item (id, name, price) VALUES (4, 'new', 4)";
    write(&proxy, &xid, second).await;

    assert_eq!(api.status(&xid).unwrap(), "active");
    assert!(proxy.stop().unwrap().success());
    assert!(coordinator.stop().unwrap().success());
    sample.store(&xid, &coordinator.data(), &databases);
}

async fn create_items(database: &Database) {
    let statements = if database.kind().is_postgres() {
        "CREATE SCHEMA shop AUTHORIZATION app; SET ROLE app; \
         CREATE TABLE shop.item (id INT PRIMARY KEY, name VARCHAR(20) NOT NULL, price DECIMAL(8, 2), photo BYTEA, sold TIMESTAMP(6))"
    } else {
        "CREATE DATABASE shop CHARACTER SET utf8mb4; \
         CREATE TABLE shop.item (id INT PRIMARY KEY, name VARCHAR(20) NOT NULL, price DECIMAL(8, 2), photo BLOB, sold DATETIME(6))"
    };
    let photo = if database.kind().is_postgres() { r"'\x00ff10'" } else { "x'00ff10'" };
    let rows = format!(
        "INSERT INTO shop.item VALUES (1, 'lamp', 19.99, {photo}, '2024-02-29 23:59:59.123456'), \
         (2, 'Stühle 椅子', 0.01, NULL, '1999-12-31 00:00:00.000001'), (3, 'desk', 120, '', NULL)"
    );
    run(&mut admin(database).await, &format!("{statements}; {rows}")).await;
}

/// Runs these statements as one branch in each database.
async fn write(proxy: &Proxy, xid: &str, statements: &str) {
    for kind in KINDS {
        let mut session = app(kind, proxy.port(kind)).await;
        run(
            &mut session,
            &format!("SELECT atone_join('{xid}'); BEGIN; {statements}; COMMIT; SELECT atone_leave()"),
        )
        .await;
    }
}

/// Fills the log until a snapshot covers all entries so far. The same keys recur, so they take little room in the sample.
async fn force_snapshot(coordinator: &Coordinator, proxy: &Proxy, mariadb: &Database) {
    let mut direct = admin(mariadb).await;
    let create = format!(
        "CREATE TABLE shop.filler (k VARBINARY({FILLER_KEY_BYTES}) PRIMARY KEY, n INT); \
         INSERT INTO shop.filler SELECT RPAD(seq, {FILLER_KEY_BYTES}, 'x'), 0 FROM shop.seq_1_to_{FILLER_ROWS}"
    );
    run(&mut direct, &create).await;
    let mut session = app(Kind::Maria, proxy.port(Kind::Maria)).await;
    for _ in 0..SNAPSHOT_AFTER.div_ceil(FILLER_ROWS * (FILLER_KEY_BYTES + SHOWN_KEY_BYTES)) {
        run(&mut session, "SELECT atone_begin(); UPDATE filler SET n = n + 1; SELECT atone_commit()").await;
    }
    wait::until("there is a snapshot", async || coordinator.data().join("snapshot").metadata()).await;

    // Keep the filler out of the dump.
    wait::until("only the undecided branch has an undo record", async || {
        let records = run(&mut direct, "SELECT COUNT(*) FROM atone.undo_log WHERE status = 'NORMAL'").await;
        if records == "1" { Ok(()) } else { Err(records) }
    })
    .await;
    run(&mut direct, "DROP TABLE shop.filler").await;
}
