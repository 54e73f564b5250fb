//! What a local transaction has done earlier holds up nobody once it no longer matters, and fails nothing.

use super::client::Variant;
use super::cluster::Cluster;
use super::same;
use atone_tests::servers::Kind;
use atone_tests::wait;

const TABLES: [&str; 4] = [
    "CREATE TABLE stock (id int PRIMARY KEY, n int, old int)",
    "INSERT INTO stock VALUES (1, 50, 0), (2, 50, 0)",
    "CREATE TABLE visit (id int PRIMARY KEY)",
    "INSERT INTO visit VALUES (1)",
];
const TAKE: &str = "UPDATE stock SET n = n - 1 WHERE id = 1";
const GLOBAL: Variant = Variant { global: true, prepared: false, block: false, second_proxy: false };

/// After each script the session is in a transaction again, and has no lock. A global write must not wait for it.
async fn holds_up_nobody(cluster: &Cluster, scripts: &[&str]) {
    cluster.holding(TAKE).await.decide(true).await.unwrap();
    for script in scripts {
        let mut local = cluster.client(Variant::default()).await;
        local.run(script).await.unwrap();
        let mut global = cluster.client(GLOBAL).await;
        let written = tokio::select! {
            written = global.run(TAKE) => written.map(drop),
            () = cluster.any_wait() => Err("it waited".to_owned()),
        };
        written.expect(script);
        global.decide(true).await.unwrap();
        local.must("ROLLBACK").await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_fence_ends_with_its_transaction_although_the_next_has_begun() {
    let (cluster, _) = Cluster::start(Kind::Pg15, &TABLES).await;
    let scripts = [
        "BEGIN | ALTER TABLE stock ALTER n SET NOT NULL | COMMIT AND CHAIN",
        "BEGIN | TRUNCATE stock | ROLLBACK AND CHAIN",
        "BEGIN | ALTER TABLE stock DROP old | COMMIT; BEGIN",
    ];
    holds_up_nobody(&cluster, &scripts).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_reservation_ends_when_a_procedure_commits() {
    let procedure = "CREATE PROCEDURE next_batch() BEGIN COMMIT; START TRANSACTION; END";
    let (cluster, _) = Cluster::start(Kind::Maria, &[&TABLES[..], &[procedure]].concat()).await;
    holds_up_nobody(&cluster, &[&format!("BEGIN | {TAKE} | CALL next_batch()")]).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_function_that_only_computes_opens_no_branch_and_reads_no_other_rows() {
    let (cluster, mut direct) = Cluster::start(Kind::Pg15, &TABLES).await;
    direct.must("CREATE EXTENSION pg_trgm").await;
    direct.must("CREATE FUNCTION gross(n int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT n * 2'").await;
    direct.must("CREATE FUNCTION total(n int) RETURNS bigint LANGUAGE sql IMMUTABLE AS 'SELECT sum(n) FROM shop.stock'").await;
    let mut holder = cluster.holding(TAKE).await;
    let mut reader = cluster.client(Variant::default()).await;
    reader.must("SET atone.isolation = 'read_committed'").await;
    let read = reader.run("SELECT gross(n), similarity('a', 'a') FROM stock WHERE id = 2");
    assert_eq!(cluster.without_wait(read).await.unwrap().rows, [["100", "1"]]);

    // The commit would wait for an open branch.
    let mut member = cluster.client(Variant::default()).await;
    member.xid.clone_from(&holder.xid);
    member.run("BEGIN | SELECT gross(n) FROM stock").await.unwrap();
    holder.decide(true).await.unwrap();
    member.must("ROLLBACK").await;

    // A function that is declared IMMUTABLE may still read a table.
    let read = reader.run("SELECT total(n) FROM stock WHERE id = 2");
    let (answer, waited) = cluster.beside(cluster.holding(TAKE).await, false, read).await.unwrap();
    assert_eq!((answer.rows.concat(), waited), (vec!["99".to_owned()], true));
}

/// The transaction's snapshot comes after its wait, so the undo that has ended that wait cannot have spoiled it.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_read_after_a_wait_for_an_undo_succeeds_on_mariadb() {
    let (cluster, _) = Cluster::start(Kind::Maria, &TABLES).await;
    let mut reader = cluster.client(Variant::default()).await;
    reader.must("SET @atone_isolation = 'read_committed'").await;
    let work = reader.transaction("SELECT n FROM stock WHERE id = 1 FOR UPDATE | SELECT SUM(n) FROM stock");
    let (answer, waited) = cluster.beside(cluster.holding(TAKE).await, false, work).await.unwrap();
    assert_eq!((answer.rows.concat(), waited), (vec!["100".to_owned()], true));
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_write_behind_a_dropped_column_succeeds_on_mariadb() {
    const WAITING: &str =
        "SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE '%metadata lock'";
    let (cluster, mut direct) = Cluster::start(Kind::Maria, &TABLES).await;
    cluster.holding(TAKE).await.decide(true).await.unwrap();
    let mut request = cluster.client(GLOBAL).await;
    let mut report = cluster.client(Variant::default()).await;
    let mut migration = cluster.client(Variant::default()).await;
    // The proxy cannot tell whether the request has a metadata lock on the migration's table.
    request.set_level("READ COMMITTED").await;
    request.run("BEGIN | SELECT id FROM visit").await.unwrap();
    report.run("BEGIN | SELECT n FROM stock").await.unwrap();

    let mut await_waiting = async |count: &str| {
        wait::until("statements wait for the table", async || {
            same("waiting", direct.must(WAITING).await.concat().concat(), count.to_owned())
        })
        .await;
    };
    let write_behind = async {
        await_waiting("1").await;
        let end_report = async {
            await_waiting("2").await;
            report.must("COMMIT").await
        };
        let script = format!("{TAKE} | COMMIT");
        tokio::join!(request.run(&script), end_report).0
    };
    let (migrated, written) = tokio::join!(migration.run("ALTER TABLE stock DROP old"), write_behind);
    migrated.and(written).unwrap();
    request.decide(false).await.unwrap();
    assert_eq!(direct.must("SELECT * FROM stock WHERE id = 1").await, [["1", "49"]]);
}
