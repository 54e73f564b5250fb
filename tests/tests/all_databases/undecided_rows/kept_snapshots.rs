//! At MySQL's REPEATABLE READ, a transaction that has written cannot take a new snapshot. Its reads still return committed rows,
//! whenever a change comes and goes.

use super::client::Variant;
use super::cluster::Cluster;
use super::{Failures, same};
use atone_tests::servers::Kind;

const TABLES: [&str; 4] = [
    "CREATE TABLE stock (id INT PRIMARY KEY, n INT)",
    "CREATE TABLE visit (id INT AUTO_INCREMENT PRIMARY KEY)",
    "CREATE TABLE shelf (id INT PRIMARY KEY)",
    "INSERT INTO stock VALUES (1, 10), (2, 20)",
];

/// Neither reply shows whether the snapshot is taken. The first read takes none, and the second does.
const FIRST_READS: [&str; 2] = ["SELECT id FROM shelf LIMIT 0", "SELECT COUNT(*) FROM shelf"];

const CHANGES: [&str; 4] = [
    "UPDATE stock SET n = 11 WHERE id = 1",
    "INSERT INTO stock VALUES (3, 30)",
    "DELETE FROM stock WHERE id = 2",
    "UPDATE stock SET n = 11 WHERE id = 1 | UPDATE stock SET n = n + 1",
];

const READ: &str = "SELECT COUNT(*), SUM(n) FROM stock WHERE id > {0}";

async fn a_change_within_the_window_of_a_snapshot_is_hidden(kind: Kind) {
    let (cluster, _) = Cluster::start_with(kind, &TABLES, "read_wait_ms = 0").await;
    let mut failures = Failures::default();
    let cases = FIRST_READS.into_iter().flat_map(|first| CHANGES.map(|change| (first, change)));
    for (number, (first, change)) in cases.enumerate() {
        for (variant, is_undone_first) in Variant::of_case(number).flat_map(|one| [(one, false), (one, true)])
        {
            let mut reader = cluster.client(variant).await;
            reader.set_lock_wait(atone_tests::wait::SHORT_LOCK_WAIT_MS).await;
            reader.run(&format!("BEGIN | INSERT INTO visit VALUES (NULL) | {first}")).await.unwrap();
            let mut holder = cluster.holding(change).await;
            if is_undone_first {
                holder.decide(false).await.unwrap();
            }
            let early = reader.run(READ).await;
            holder.decide(false).await.unwrap();
            let late = reader.run(READ).await;
            reader.must("ROLLBACK").await;
            reader.decide(false).await.unwrap();

            let totals = early.and_then(|early| Ok([early.rows.concat(), late?.rows.concat()].concat()));
            let result = totals.and_then(|totals| same("the totals", totals.join(" ").as_str(), "2 30 2 30"));
            failures
                .record(format!("{first}; {change}; undone first: {is_undone_first}; {variant:?}"), result);
        }
    }
    failures.assert_none();
}

#[tokio::test]
async fn mariadb() {
    a_change_within_the_window_of_a_snapshot_is_hidden(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mysql_9() {
    a_change_within_the_window_of_a_snapshot_is_hidden(Kind::MySql).await;
}
