//! Plain reads wait only for the changes that concern them, and get the rows that the decision leaves.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;

const TABLES: [&str; 4] = [
    "CREATE TABLE sale (id INT PRIMARY KEY, customer INT, paid INT, note INT, code VARCHAR(9))",
    "CREATE INDEX sale_customer ON sale (customer)",
    // No global transaction writes this table, unless a reader is one.
    "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
    "CREATE TABLE product (id INT PRIMARY KEY, stock INT)",
];
const PAY: &str = "UPDATE sale SET paid = 1 WHERE id = 1";
const READ_PAID: &str = "SELECT paid FROM sale WHERE id = {1}";
const STORE: &str = "INSERT INTO report VALUES (1, 1)";

/// An undecided write, and a read whose result it changes.
const MEETING: [(&str, &str); 8] = [
    (PAY, READ_PAID),
    (PAY, "SELECT * FROM sale WHERE customer = {7}"),
    (PAY, "SELECT id FROM sale WHERE paid > {0}"),
    (PAY, "SELECT id FROM sale WHERE paid = {0} AND id IN (1, 2)"),
    (PAY, "SELECT paid FROM sale WHERE code = {'a'}"),
    ("INSERT INTO sale VALUES (3, 7, 0, 0, 'c')", "SELECT id FROM sale WHERE customer = {7}"),
    ("DELETE FROM sale WHERE id = 1", "SELECT id FROM sale WHERE id = {1}"),
    ("UPDATE sale SET customer = 9 WHERE id = 1", "SELECT id FROM sale WHERE customer = {7}"),
];
/// An undecided write, and a read of the same table whose result it does not change.
const PASSING: [(&str, &str); 5] = [
    (PAY, "SELECT paid FROM sale WHERE id = {2}"),
    (PAY, "SELECT note FROM sale WHERE id = {1}"),
    (PAY, "SELECT * FROM sale WHERE customer = {8}"),
    (PAY, "SELECT paid FROM sale WHERE code = {'b'}"),
    ("INSERT INTO sale VALUES (3, 7, 0, 0, 'c')", "SELECT id FROM sale WHERE customer = {8}"),
];

async fn reset(direct: &mut Client) {
    let rows = "INSERT INTO sale VALUES (1, 7, 0, 0, 'a'), (2, 8, 0, 0, 'b')";
    direct.run(&format!("DELETE FROM sale | DELETE FROM report | {rows}")).await.unwrap();
}

/// Ends the reader's local transaction, and its global one if it has one.
async fn commit(reader: &mut Client) -> Checked {
    reader.run("COMMIT").await?;
    let Some(xid) = reader.xid.take() else { return Ok(()) };
    reader.run(&format!("SELECT atone_commit('{xid}')")).await.map(drop)
}

pub(crate) async fn a_read_follows_the_decision_of_its_rows(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    for (number, (write, read)) in MEETING.into_iter().enumerate() {
        for (variant, commits) in
            Variant::of_case(number).flat_map(|variant| [(variant, true), (variant, false)])
        {
            reset(&mut direct).await;
            direct.prepared = variant.prepared;
            let holder = cluster.holding(write).await;
            let mut reader = cluster.client(variant).await;
            let case = async {
                reader.must("BEGIN").await;
                let (answer, waited) = cluster.beside(holder, commits, reader.run(read)).await?;
                reader.run(STORE).await?;
                commit(&mut reader).await?;
                same("it waited", waited, true)?;
                same("its rows", answer.rows, direct.run(read).await?.rows)
            };
            failures.record(format!("{write}; {read}; {variant:?}; commits: {commits}"), case.await);
        }
    }
    failures.assert_none();
}

pub(crate) async fn other_rows_and_columns_cause_no_wait(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    for (number, (write, read)) in PASSING.into_iter().enumerate() {
        let script = format!("{read} | {STORE}");
        for variant in Variant::of_case(number) {
            reset(&mut direct).await;
            let mut holder = cluster.holding(write).await;
            let mut reader = cluster.client(variant).await;
            reader.must("BEGIN").await;
            let work = async {
                reader.run(&script).await?;
                commit(&mut reader).await
            };
            failures.record(format!("{write}; {script}; {variant:?}"), cluster.without_wait(work).await);
            holder.decide(false).await.unwrap();
        }
    }
    failures.assert_none();
}

/// Before images cannot answer these reads, so they wait for the decision while their transaction holds a row lock.
pub(crate) async fn a_read_after_a_write_is_repeated_after_an_undo(kind: Kind) {
    let tables = [
        "CREATE TABLE item (id INT PRIMARY KEY, price INT, taxed INT GENERATED ALWAYS AS (price * 2) STORED)",
        "CREATE TABLE visit (page INT)",
        "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
        "INSERT INTO item (id, price) VALUES (1, 10)",
        "INSERT INTO visit VALUES (20)",
    ];
    let cases = [
        ("UPDATE item SET price = 11 WHERE id = 1", "SELECT taxed FROM item WHERE id = {1}"),
        ("DELETE FROM item WHERE id = 1", "SELECT taxed FROM item WHERE taxed > {1}"),
        ("INSERT INTO visit VALUES (21)", "SELECT page FROM visit WHERE page > {1}"),
    ];
    let (cluster, mut direct) = Cluster::start_with(kind, &tables, "").await;
    let mut failures = Failures::default();
    for (number, (write, read)) in cases.into_iter().enumerate() {
        for variant in Variant::of_case(number) {
            direct.must("DELETE FROM report").await;
            let holder = cluster.holding(write).await;
            let mut reader = cluster.client(variant).await;
            reader.set_level("READ COMMITTED").await;
            let case = async {
                reader.run(&format!("BEGIN | {STORE}")).await?;
                let (answer, _) = cluster.beside(holder, false, reader.run(read)).await?;
                commit(&mut reader).await?;
                same("its rows", answer.rows.concat().concat(), "20".to_owned())?;
                same("its write", direct.must("SELECT id FROM report").await.len(), 1)
            };
            failures.record(format!("{write}; {read}; {variant:?}"), case.await);
        }
    }
    failures.assert_none();

    // The reader gives way to an undo that needs one of its locks.
    if kind.is_postgres() {
        let (write, read) = cases[0];
        let holder = cluster.holding(write).await;
        let mut reader = cluster.client(Variant::default()).await;
        reader.run("BEGIN | DELETE FROM report | LOCK TABLE item IN SHARE MODE").await.unwrap();
        let error = cluster.beside(holder, false, reader.run(read)).await.unwrap_err();
        assert!(error.starts_with("error 40001"), "{error}");
        assert_eq!(direct.must("SELECT price FROM item").await, [["10"]]);
    }
}

/// Each read locks a product, and its result depends on a sale, which it does not lock. The reader then changes the product.
pub(crate) async fn a_locking_read_returns_no_undone_value_of_another_table(kind: Kind) {
    let mut reads = vec![
        "SELECT stock - 5 FROM product WHERE id = {1} AND NOT EXISTS (SELECT 1 FROM sale WHERE paid = 1) FOR UPDATE",
        "SELECT stock - 5 FROM product WHERE id = {1} AND stock - 5 IN (SELECT paid FROM sale WHERE id = 1) FOR UPDATE",
    ];
    if kind != Kind::Maria {
        reads
            .push("SELECT s.paid FROM product p JOIN sale s ON s.id = p.id WHERE p.id = {1} FOR UPDATE OF p");
    }
    let (cluster, mut direct) = Cluster::start_with(kind, &TABLES, "").await;
    direct.must("INSERT INTO product VALUES (1, 5)").await;
    let mut failures = Failures::default();
    for (number, read) in reads.into_iter().enumerate() {
        for variant in Variant::of_case(number) {
            for block in [false, true] {
                reset(&mut direct).await;
                let holder = cluster.holding(PAY).await;
                let mut reader = cluster.client(Variant { global: true, ..variant }).await;
                let case = async {
                    let script = if block { format!("BEGIN | {read}") } else { read.to_owned() };
                    let (answer, _) = cluster.beside(holder, false, reader.run(&script)).await?;
                    reader.run("UPDATE product SET stock = 6 WHERE id = 1 | COMMIT").await?;
                    same("its value", answer.rows.concat().concat(), "0".to_owned())
                };
                let played = case.await;
                let undone = reader.decide(false).await;
                let stock = direct.must("SELECT stock FROM product").await.concat().concat();
                let checked = played.and(undone).and(same("the stock", stock.as_str(), "5"));
                failures.record(format!("{read}; {variant:?}; in a block: {block}"), checked);
            }
        }
    }
    failures.assert_none();
}

/// These reads begin with WITH and have the word UPDATE or DELETE, as a write may.
pub(crate) async fn a_read_that_resembles_a_write_returns_no_undone_value(kind: Kind) {
    const SALE: &str = "WITH s AS (SELECT id, paid FROM sale WHERE id = {1})";
    let quote = if kind.is_postgres() { '"' } else { '`' };
    let reads = ["update", "delete"]
        .map(|name| format!("{SALE} SELECT r.{name} FROM (SELECT paid AS {quote}{name}{quote} FROM s) r"));
    let (cluster, mut direct) = Cluster::start_with(kind, &TABLES, "").await;
    let mut failures = Failures::default();
    for (number, read) in reads.iter().enumerate() {
        for variant in Variant::of_case(number) {
            reset(&mut direct).await;
            let holder = cluster.holding(PAY).await;
            let mut reader = cluster.client(variant).await;
            let script = if variant.block { format!("BEGIN | {read}") } else { read.clone() };
            let answer = cluster.beside(holder, false, reader.run(&script)).await;
            reader.must("ROLLBACK").await;
            let checked =
                answer.and_then(|(answer, _)| same("its rows", answer.rows.concat(), vec!["0".to_owned()]));
            failures.record(format!("{read}; {variant:?}"), checked);
        }
    }
    failures.assert_none();
}

/// The snapshot dates from the first read, and still has the change after its undo. MySQL can hide it, and PostgreSQL cannot.
pub(crate) async fn an_old_snapshot_does_not_show_an_undone_change(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;

    // On PostgreSQL, a write can set the level too.
    let level = "length(set_config('default_transaction_isolation', {'repeatable read'}, false))";
    let mut ways_to_set = vec![None];
    if kind.is_postgres() {
        ways_to_set.push(Some(format!("INSERT INTO report VALUES (1, {level})")));
        ways_to_set.push(Some(format!("UPDATE sale SET note = {level} WHERE id = 2")));
    }
    for (setting_write, prepared) in ways_to_set.iter().flat_map(|way| [(way, false), (way, true)]) {
        reset(&mut direct).await;
        let mut holder = cluster.holding(PAY).await;
        let mut reader = cluster.client(Variant { prepared, ..Variant::default() }).await;
        match setting_write {
            Some(write) => drop(reader.run(write).await.unwrap()),
            None => reader.set_level("REPEATABLE READ").await,
        }
        reader.run("BEGIN | SELECT note FROM sale WHERE id = {2}").await.unwrap();
        holder.decide(false).await.unwrap();
        if kind.is_postgres() {
            let error = reader.run(READ_PAID).await.unwrap_err();
            assert!(error.starts_with("error 40001"), "{error}");
        }
        assert_eq!(reader.run(READ_PAID).await.unwrap().rows, [["0"]]);
    }
}

pub(crate) async fn a_session_chooses_its_level(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let setting = if kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
    let mut reader = cluster.client(Variant::default()).await;
    for (isolation, paid) in [("read_uncommitted", "1"), ("read_speculative", "0"), ("read_checked", "0")] {
        reset(&mut direct).await;
        reader.must(&format!("SET {setting} = '{isolation}'")).await;
        let holder = cluster.holding(PAY).await;
        let (answer, _) = cluster.beside(holder, false, reader.run(READ_PAID)).await.unwrap();
        assert_eq!(answer.rows, [[paid]], "{isolation}");
    }
}

/// A pool may give the connection to another request afterwards, and a job may keep the trace of a request that has ended.
pub(crate) async fn a_tagged_read_sees_its_own_branches_and_joins_nothing(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    for prepared in [false, true] {
        reset(&mut direct).await;
        let mut holder = cluster.holding(PAY).await;
        let mut reader = cluster.client(Variant { prepared, second_proxy: true, ..Variant::default() }).await;
        reader.xid = holder.xid.clone();
        assert_eq!(cluster.without_wait(reader.run(READ_PAID)).await.unwrap().rows, [["1"]]);
        holder.decide(true).await.unwrap();

        let other = cluster.holding("UPDATE sale SET paid = 2 WHERE id = 1").await;
        let late = reader.run("SELECT paid FROM sale WHERE id = {1} AND paid IN (SELECT paid FROM sale)");
        let rolled_back = other.xid.clone();
        let (answer, _) = cluster.beside(other, false, late).await.unwrap();
        assert_eq!(answer.rows, [["1"]]);

        reader.xid = rolled_back;
        assert_eq!(reader.run(READ_PAID).await.unwrap().rows, [["1"]]);
    }
}
