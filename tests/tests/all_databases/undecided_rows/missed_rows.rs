//! A statement never reports that it has found no row when an undecided change, which is then undone, has hidden that row.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;

const TABLES: [&str; 4] = [
    "CREATE TABLE purchase (id int PRIMARY KEY, nr int, state varchar(9))",
    "INSERT INTO purchase VALUES (1, 11, 'open'), (2, 12, 'open'), (3, 13, 'open')",
    "CREATE TABLE line (id int PRIMARY KEY, purchase int, price int, FOREIGN KEY (purchase) REFERENCES purchase (id) ON DELETE CASCADE)",
    "INSERT INTO line VALUES (1, 1, 10), (2, 2, 10)",
];
const CANCEL: &str = "UPDATE purchase SET state = 'void' WHERE id = 1";
const REOPEN: &str = "UPDATE purchase SET state = 'open'";
/// Payments of the first purchase, by its key and by another column.
const PAYMENTS: [&str; 2] = [
    "UPDATE purchase SET state = 'paid' WHERE id = {1} AND state = {'open'}",
    "UPDATE purchase SET state = 'paid' WHERE nr = {11} AND state = {'open'}",
];

/// The code of an error that the client may retry.
fn retryable(kind: Kind) -> &'static str {
    if kind.is_postgres() { "40001" } else { "1213" }
}

pub(crate) async fn no_row_is_missed_while_there_is_no_leader(kind: Kind) {
    let (mut cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    for (payment, second_proxy) in PAYMENTS.into_iter().zip([true, false]) {
        let holder = cluster.holding(CANCEL).await;
        let mut payer =
            cluster.client(Variant { second_proxy, prepared: second_proxy, ..Variant::default() }).await;
        let paid = cluster.through_outage(holder, payer.run(payment)).await.and_then(|paid| paid);
        failures.record(payment, paid.and_then(|answer| same("rows", answer.count, 1)));
        direct.must(REOPEN).await;
    }
    failures.assert_none();
}

/// A price change waits for the deletion of one purchase. Meanwhile a cascade deletes its other line. Both are undone.
async fn cascade_hides_a_reserved_row(cluster: &Cluster, direct: &mut Client) -> Checked {
    let mut first = cluster.holding("DELETE FROM purchase WHERE id = 1").await;
    let mut writer = cluster.client(Variant::default()).await;
    let mut change = std::pin::pin!(writer.run("UPDATE line SET price = 12 WHERE price = 10"));
    // A session that does not wait passes the reservations of others.
    let mut second = cluster.client(Variant { global: true, ..Variant::default() }).await;
    second
        .must(if cluster.kind.is_postgres() {
            "SET atone.lock_wait = '0'"
        } else {
            "SET @atone_lock_wait_ms = 0"
        })
        .await;
    let hide = cluster.once_waiting(&first, async {}, second.run("DELETE FROM purchase WHERE id = 2"));
    tokio::select! {
        early = &mut change => return Err(format!("it did not wait: {early:?}")),
        ((), hidden) = hide => hidden?,
    };
    first.decide(false).await?;
    let (answer, _) = cluster.beside(second, false, change).await?;
    same("rows", answer.count, 2)?;
    same("prices", direct.must("SELECT price FROM line").await.concat(), vec!["12".to_owned(); 2])
}

pub(crate) async fn no_row_is_missed_without_a_reservation(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &TABLES).await;
    let mut failures = Failures::default();
    failures.record("a cascade", cascade_hides_a_reserved_row(&cluster, &mut direct).await);

    let mut holder = cluster.holding(CANCEL).await;
    let mut reader = cluster.client(Variant::default()).await;
    let nowait = |id| format!("SELECT id FROM purchase WHERE id = {id} AND state = 'open' FOR UPDATE NOWAIT");
    let code = reader.send(&nowait(1)).await.map_err(|(code, _)| code);
    let timeout = if kind.is_postgres() { "55P03" } else { "1205" };
    failures.record("NOWAIT on the hidden row", same("reply", code, Err(timeout.to_owned())));
    let other = reader.run(&nowait(2)).await.and_then(|answer| same("rows", answer.count, 1));
    failures.record("NOWAIT on another row", other);
    failures.record("the undo", holder.decide(false).await);
    failures.assert_none();
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_kept_snapshot_does_not_miss_a_row_that_was_restored_after_it() {
    let (cluster, _) = Cluster::start(Kind::Pg15, &TABLES).await;
    for (payment, level) in
        PAYMENTS.into_iter().flat_map(|sql| [(sql, "REPEATABLE READ"), (sql, "READ COMMITTED")])
    {
        let mut holder = cluster.holding(CANCEL).await;
        let mut payer = cluster.client(Variant::default()).await;
        payer.must(&format!("BEGIN ISOLATION LEVEL {level}")).await;
        payer.must("SELECT 1 FROM line").await;
        holder.decide(false).await.unwrap();
        // An undo of another row is no reason to fail.
        assert_eq!(
            payer
                .run("UPDATE purchase SET state = 'paid' WHERE nr = 12 AND state = 'open'")
                .await
                .unwrap()
                .count,
            1
        );
        let paid = payer.send(payment).await.map(|answer| answer.count).map_err(|(code, _)| code);
        let expected = if level == "READ COMMITTED" { Ok(1) } else { Err(retryable(Kind::Pg15).to_owned()) };
        assert_eq!(paid, expected, "{level}: {payment}");
        payer.must("ROLLBACK").await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_trigger_does_not_miss_a_hidden_row() {
    let trigger = [
        "CREATE TABLE payment (id int PRIMARY KEY, purchase int)",
        "CREATE FUNCTION paid() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
         UPDATE purchase SET state = 'paid' WHERE id = NEW.purchase AND state = 'open'; RETURN NEW; END $$",
        "CREATE TRIGGER paid AFTER INSERT ON payment FOR EACH ROW EXECUTE FUNCTION paid()",
    ];
    let (cluster, mut direct) = Cluster::start(Kind::Pg15, &[&TABLES[..], &trigger].concat()).await;
    let holder = cluster.holding(CANCEL).await;
    let mut payer = cluster.client(Variant::default()).await;
    let (_, waited) =
        cluster.beside(holder, false, payer.run("INSERT INTO payment VALUES (1, 1)")).await.unwrap();
    assert!(waited);
    assert_eq!(direct.must("SELECT state FROM purchase WHERE id = 1").await.concat(), ["paid"]);
}

#[tokio::test]
#[ignore = "extended tier"]
async fn kill_query_and_a_statement_timeout_end_a_wait_without_any_effect() {
    const WRITE: &str = "UPDATE purchase SET nr = 99 WHERE id = 1";
    let (cluster, mut direct) = Cluster::start(Kind::Maria, &TABLES).await;
    let mut holder = cluster.holding(CANCEL).await;
    let mut writer = cluster.client(Variant::default()).await;
    let kill = format!("KILL QUERY {}", writer.must("SELECT CONNECTION_ID()").await.concat().concat());
    // A driver's cancel request opens a new connection, which a load balancer may give to any proxy.
    for second_proxy in [false, true] {
        let mut killer = cluster.client(Variant { second_proxy, ..Variant::default() }).await;
        let (written, _) = cluster.once_waiting(&holder, writer.send(WRITE), killer.must(&kill)).await;
        assert_eq!(written.unwrap_err().0, "1317", "second proxy: {second_proxy}");
        // While the coordinator lists the cancelled wait, the next KILL QUERY would be sent before its statement.
        cluster.no_wait().await;
    }
    writer.must("SET max_statement_time = 0.5").await;
    assert_eq!(writer.send(WRITE).await.unwrap_err().0, "1969");
    holder.decide(true).await.unwrap();
    assert_eq!(direct.must("SELECT nr FROM purchase WHERE id = 1").await.concat(), ["11"]);
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_local_transaction_waits_for_a_parent_before_its_foreign_key_locks_it() {
    let (cluster, _) = Cluster::start(Kind::Maria, &TABLES).await;
    let holder = cluster.holding(CANCEL).await;
    let mut writer = cluster.client(Variant::default()).await;
    let work =
        writer.transaction("INSERT INTO line VALUES (3, 1, 5) | UPDATE purchase SET nr = 21 WHERE id = 1");
    let (answer, waited) = cluster.beside(holder, false, work).await.unwrap();
    assert_eq!((answer.count, waited), (1, true));
}
