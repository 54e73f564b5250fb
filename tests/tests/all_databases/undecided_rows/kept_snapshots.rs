//! At MySQL's REPEATABLE READ, a transaction that has written cannot take a new snapshot. Its reads still return committed rows,
//! whenever a change comes and goes. And on all servers, the reads of one snapshot see all or none of a transaction.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::loads::fixture::{Fixture, await_deletions, service_client};
use super::{Failures, same};
use atone_tests::servers::Kind;
use std::time::Duration;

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

const ACCOUNTS: [&str; 6] = [
    "CREATE TABLE checking (id INT PRIMARY KEY, owner INT, n INT)",
    "CREATE TABLE savings (id INT PRIMARY KEY, owner INT, n INT)",
    "CREATE TABLE bank (id INT PRIMARY KEY)",
    "INSERT INTO checking VALUES (1, 1, 10), (2, 2, 10)",
    "INSERT INTO savings VALUES (1, 1, 10), (2, 2, 10)",
    "INSERT INTO bank VALUES (1)",
];

/// The two branches of a transfer between the accounts of owner 1.
const TRANSFER: [&str; 2] =
    ["UPDATE checking SET n = n - 3 WHERE id = 1", "UPDATE savings SET n = n + 3 WHERE id = 1"];

/// When a transfer is completed and committed, whose first branch precedes the reader's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commit {
    /// While the reader's first statement waits for it.
    DuringFirstStatement,
    /// While a later statement waits for it.
    DuringLaterStatement,
    /// Between two statements, before any has met it.
    BetweenStatements,
}

/// The writer's proxy deletes the undo records of commits only in [`delete_records`].
async fn start_with_held_deletions(kind: Kind) -> Fixture {
    let (mut fixture, _) = Fixture::start(kind, &ACCOUNTS).await;
    fixture.proxies[0].restart_with_hold_at("proxy.before_progress").unwrap();
    fixture.proxies[0].hold();
    fixture
}

async fn delete_records(fixture: &Fixture) {
    // Time enough for the reader's proxy to read the records of the last commit.
    tokio::time::sleep(Duration::from_millis(500)).await;
    fixture.proxies[0].release();
    await_deletions(&mut service_client(fixture).await).await;
    fixture.proxies[0].hold();
}

/// Each statement reads only one of the transfer's tables, so none alone shows that the snapshot has half of it.
async fn a_snapshot_has_all_or_none_of_a_transaction(kind: Kind) {
    let fixture = start_with_held_deletions(kind).await;
    let begin = if kind.is_postgres() { "BEGIN ISOLATION LEVEL REPEATABLE READ" } else { "BEGIN" };
    let mut failures = Failures::default();
    let commits = [Commit::DuringFirstStatement, Commit::DuringLaterStatement, Commit::BetweenStatements];
    for (commit, column) in commits.into_iter().flat_map(|commit| [(commit, "id"), (commit, "owner")]) {
        let balance = |table: &str, owner: u32| format!("SELECT n FROM {table} WHERE {column} = {owner}");
        let mut writer = fixture.writer(TRANSFER[0]).await;
        let mut reader = fixture.client(1).await;
        reader.must(begin).await;
        if commit != Commit::DuringFirstStatement {
            reader.must("SELECT id FROM bank").await;
        }

        let finish = async |writer: &mut Client| {
            writer.run(TRANSFER[1]).await?;
            writer.decide(true).await
        };
        let read_checking = balance("checking", 1);
        let checking = if commit == Commit::BetweenStatements {
            finish(&mut writer).await.unwrap();
            delete_records(&fixture).await;
            reader.run(&read_checking).await
        } else {
            fixture.once_waiting(&mut writer, reader.run(&read_checking), finish).await.unwrap()
        };

        // PostgreSQL cannot hide a change from a kept snapshot. Only its first statement can get a new one.
        let may_fail = kind.is_postgres() && commit != Commit::DuringFirstStatement;
        let result = match checking {
            Err(error) if may_fail && error.starts_with("error 40001") => Ok(()),
            Err(error) => Err(error),
            Ok(checking) => reader.run(&balance("savings", 1)).await.and_then(|savings| {
                let balances = [checking.rows, savings.rows].concat().concat();
                same("the total", balances.iter().map(|n| n.parse::<i32>().unwrap()).sum::<i32>(), 20)
            }),
        };
        failures.record(format!("{commit:?}, by {column}"), result);
        reader.must("ROLLBACK").await;
    }
    failures.assert_none();
}

/// A transfer that the snapshot may have in part fails no read of other rows, and nor does one that begins after the snapshot.
async fn a_commit_fails_no_read_that_it_does_not_concern(kind: Kind) {
    let fixture = start_with_held_deletions(kind).await;
    let begin = if kind.is_postgres() { "BEGIN ISOLATION LEVEL REPEATABLE READ" } else { "BEGIN" };
    for (branches_before_snapshot, owner) in [(1, 2), (0, 2), (0, 1)] {
        let mut writer = fixture.client(0).await;
        writer.begin_global().await;
        let (early, late) = TRANSFER.split_at(branches_before_snapshot);
        let mut reader = fixture.client(1).await;
        let read = format!("SELECT n FROM checking WHERE owner = {owner}");
        let expected = reader.must(&read).await;
        for write in early {
            writer.run(write).await.unwrap();
        }
        reader.run(&format!("{begin} | SELECT id FROM bank | SELECT id FROM bank")).await.unwrap();
        for write in late {
            writer.run(write).await.unwrap();
        }
        writer.decide(true).await.unwrap();
        delete_records(&fixture).await;
        assert_eq!(reader.must(&read).await, expected, "{branches_before_snapshot} early, owner {owner}");
    }
}

#[tokio::test]
async fn whole_transactions_on_mariadb() {
    a_snapshot_has_all_or_none_of_a_transaction(Kind::Maria).await;
    a_commit_fails_no_read_that_it_does_not_concern(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn whole_transactions_on_mysql_9() {
    a_snapshot_has_all_or_none_of_a_transaction(Kind::MySql).await;
    a_commit_fails_no_read_that_it_does_not_concern(Kind::MySql).await;
}

#[tokio::test]
async fn whole_transactions_on_postgresql_15() {
    a_snapshot_has_all_or_none_of_a_transaction(Kind::Pg15).await;
    a_commit_fails_no_read_that_it_does_not_concern(Kind::Pg15).await;
}
