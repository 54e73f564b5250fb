//! Speculative reads. A plain read never waits. A transaction that has read an undecided row and also writes commits only after that
//! row's decision, and fails only if the row is undone.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;
use atone_tests::servers::atone::READ_SPECULATIVE;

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
/// Is part of the error of a transaction whose read was undone.
pub(crate) const UNDONE: &str = "which has rolled back. The read was: SELECT";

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

async fn reports(direct: &mut Client) -> usize {
    direct.must("SELECT id FROM report").await.len()
}

/// Ends the reader's local transaction, and its global one if it has one.
async fn commit(reader: &mut Client) -> Checked {
    reader.run("COMMIT").await?;
    let Some(xid) = reader.xid.take() else { return Ok(()) };
    let committed = reader.run(&format!("SELECT atone_commit('{xid}')")).await;
    if committed.is_err() {
        reader.xid = Some(xid);
    }
    committed.map(drop)
}

fn is_undone_read<T: std::fmt::Debug>(kind: Kind, result: Checked<T>) -> Checked {
    let code = if kind.is_postgres() { "error 40001" } else { "error 1213" };
    match result {
        Err(why) if why.starts_with(code) && why.contains(UNDONE) => Ok(()),
        other => Err(format!("expected {code} for an undone read, got {other:?}")),
    }
}

pub(crate) async fn a_commit_follows_the_decision_of_the_rows_that_it_has_read(kind: Kind) {
    let (cluster, mut direct) = Cluster::start_with(kind, &TABLES, READ_SPECULATIVE).await;
    let mut failures = Failures::default();
    for (number, (write, read)) in MEETING.into_iter().enumerate() {
        for (variant, commits) in
            Variant::of_case(number).flat_map(|variant| [(variant, true), (variant, false)])
        {
            reset(&mut direct).await;
            let holder = cluster.holding(write).await;
            let mut reader = cluster.client(variant).await;
            let case = async {
                reader.must("BEGIN").await;
                cluster.without_wait(reader.run(&format!("{read} | {STORE}"))).await?;
                let ended = cluster.beside(holder, commits, commit(&mut reader)).await;
                reader.decide(false).await?;
                if commits {
                    same("it waited", ended?.1, true)?;
                } else {
                    is_undone_read(kind, ended)?;
                }
                same("the stored rows", reports(&mut direct).await, usize::from(commits))
            };
            failures.record(format!("{write}; {read}; {variant:?}; commits: {commits}"), case.await);
        }
    }
    failures.assert_none();
}

pub(crate) async fn other_rows_and_columns_make_no_dependency(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    let writing = PASSING.map(|(write, read)| (write, format!("{read} | {STORE}")));
    // A transaction that only reads never waits or fails.
    let reading = [(PAY, READ_PAID.to_owned()), (PAY, READ_PAID.to_owned())];
    for (number, (write, script)) in writing.into_iter().chain(reading).enumerate() {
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

/// If it wrote on, its own readers would fail too.
pub(crate) async fn a_reader_of_an_undone_row_commits_no_local_transaction(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    for global in [false, true] {
        reset(&mut direct).await;
        let mut holder = cluster.holding(PAY).await;
        let writer = holder.xid.clone().unwrap();
        let mut reader = cluster.client(Variant { global, second_proxy: true, ..Variant::default() }).await;
        reader.must("BEGIN").await;
        reader.run(READ_PAID).await.unwrap();
        holder.decide(false).await.unwrap();
        let stored = reader.run(&format!("{STORE} | COMMIT")).await;
        assert!(stored.as_ref().is_err_and(|why| why.contains(&writer[..12])), "{stored:?}");
        is_undone_read(kind, stored).unwrap();
        reader.decide(false).await.unwrap();
        // The retry reads the restored row.
        reader.transaction(&format!("{READ_PAID} | {STORE}")).await.unwrap();
    }
}

/// The snapshot dates from the first read, and still has the change after its undo.
pub(crate) async fn a_later_read_of_an_old_snapshot_depends_too(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    for prepared in [false, true] {
        reset(&mut direct).await;
        let mut holder = cluster.holding(PAY).await;
        let mut reader = cluster.client(Variant { prepared, ..Variant::default() }).await;
        reader.set_level("REPEATABLE READ").await;
        reader.run("BEGIN | SELECT stock FROM product WHERE id = {1}").await.unwrap();
        holder.decide(false).await.unwrap();
        assert_eq!(reader.run(READ_PAID).await.unwrap().rows, [["1"]]);
        is_undone_read(kind, reader.run(&format!("{STORE} | COMMIT")).await).unwrap();
    }
}

pub(crate) async fn a_save_depends_on_the_load_of_its_row(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let load = "SELECT id, paid, note FROM sale WHERE id = {1}";
    let save_all = "UPDATE sale SET paid = {1}, note = {5} WHERE id = {1}";
    for prepared in [false, true] {
        for (script, fails) in [
            (save_all.to_owned(), true),
            ("UPDATE sale SET note = {5} WHERE id = {1}".to_owned(), false),
            ("UPDATE sale SET paid = {1}, note = {5} WHERE id = {2}".to_owned(), false),
            (format!("{load} | {save_all}"), false),
        ] {
            reset(&mut direct).await;
            let mut holder = cluster.holding(PAY).await;
            let mut orm = cluster.client(Variant { prepared, ..Variant::default() }).await;
            orm.run(load).await.unwrap();
            holder.decide(false).await.unwrap();
            if fails {
                is_undone_read(kind, orm.run(&script).await).unwrap();
                assert_eq!(direct.must("SELECT paid, note FROM sale WHERE id = 1").await, [["0", "0"]]);
            }
            // One failure clears the dependency.
            orm.run(&script).await.unwrap();
        }
    }
}

pub(crate) async fn read_uncommitted_makes_no_dependency(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let setting = if kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
    for global in [false, true] {
        let mut reader = cluster.client(Variant::default()).await;
        for (isolation, fails) in [("read_uncommitted", false), ("read_speculative", true)] {
            reset(&mut direct).await;
            reader.must(&format!("SET {setting} = '{isolation}'")).await;
            if global {
                reader.begin_global().await;
            }
            let mut holder = cluster.holding(PAY).await;
            reader.must("BEGIN").await;
            reader.run(READ_PAID).await.unwrap();
            holder.decide(false).await.unwrap();
            let stored = reader.run(&format!("{STORE} | COMMIT")).await;
            assert_eq!(stored.is_err(), fails, "{isolation}, global: {global}: {stored:?}");
            reader.decide(!fails).await.unwrap();
        }
    }
}

/// The reader's two local transactions use different proxies, and the coordinator restarts between them.
pub(crate) async fn a_dependency_is_shown_and_outlasts_a_restart(kind: Kind) {
    let (mut cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    reset(&mut direct).await;
    let mut holder = cluster.holding(PAY).await;
    let mut reader = cluster.client(Variant { global: true, ..Variant::default() }).await;
    reader.run(READ_PAID).await.unwrap();
    cluster.restart_coordinator();

    let xid = reader.xid.clone().unwrap();
    let shown = cluster.command(&["tx", "show", &xid]);
    let line = shown.split_once("its commit waits for").and_then(|(_, rest)| rest.lines().nth(2));
    let names =
        |line: &str| line.contains(holder.xid.as_ref().unwrap()) && line.contains("FROM sale WHERE id = ?");
    assert!(line.is_some_and(names), "{shown}");

    let mut other = cluster.client(Variant { second_proxy: true, ..Variant::default() }).await;
    other.xid = Some(xid);
    other.run(&format!("BEGIN | {STORE}")).await.unwrap();
    other.run("COMMIT").await.unwrap();
    holder.decide(false).await.unwrap();
    let xid = other.xid.take().unwrap();
    is_undone_read(kind, other.run(&format!("SELECT atone_commit('{xid}')")).await).unwrap();
    reader.decide(false).await.unwrap();
    assert_eq!(reports(&mut direct).await, 0);
}

pub(crate) async fn commits_in_a_cycle_go_on_and_are_counted(kind: Kind) {
    let (cluster, mut direct) = Cluster::start_with(kind, &TABLES, READ_SPECULATIVE).await;
    reset(&mut direct).await;
    let mut first = cluster.holding(PAY).await;
    let mut second = cluster.holding("UPDATE sale SET paid = 1 WHERE id = 2").await;
    first.run("SELECT paid FROM sale WHERE id = 2").await.unwrap();
    second.run(READ_PAID).await.unwrap();
    let (one, other) = tokio::join!(first.decide(true), second.decide(true));
    one.and(other).unwrap();
    assert_eq!(cluster.metric("atone_dependent_commits_total{outcome=\"cycle\"}"), 1);
    assert_eq!(cluster.metric("atone_dependent_commits_total{outcome=\"timeout\"}"), 0);

    // A writer that stays undecided holds a commit up only for a limited time.
    let mut slow = cluster.holding("UPDATE sale SET paid = 2 WHERE id = 1").await;
    let mut reader = cluster.client(Variant::default()).await;
    reader.transaction(&format!("{READ_PAID} | {STORE}")).await.unwrap();
    assert_eq!(cluster.metric("atone_dependent_commits_total{outcome=\"timeout\"}"), 1);
    slow.decide(true).await.unwrap();
}
