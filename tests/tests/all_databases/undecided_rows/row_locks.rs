//! Atone follows the server's row locks: it keeps none that the server does not, and sees the implicit ones.

use super::client::{Client, Variant};
use super::cluster::{Cluster, create_schema};
use super::{Failures, same};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::Release;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::wait;

const TABLE: [&str; 2] = ["CREATE TABLE t (id INT PRIMARY KEY, v INT)", "INSERT INTO t VALUES (1, 0)"];
const BUMP: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

/// The first session stays in its transaction until the write has ended.
pub(crate) async fn a_row_that_the_server_leaves_free_can_be_written(kind: Kind) {
    let mut scripts = vec![vec!["SAVEPOINT s", BUMP, "ROLLBACK TO SAVEPOINT s"]];
    if kind.is_postgres() {
        scripts.push(vec!["SAVEPOINT s", BUMP, "SELECT 1 / 0"]);
        scripts.push(vec!["SELECT v FROM t WHERE id = 1 FOR KEY SHARE"]);
    }
    let (cluster, mut direct) = Cluster::start(kind, &TABLE).await;
    // Local writes reserve keys only in enlisted tables.
    cluster.holding(BUMP).await.decide(true).await.unwrap();
    let mut failures = Failures::default();
    for script in scripts {
        // In a global transaction on MySQL, the proxy has statements of its own before the savepoint, and InnoDB then keeps the lock.
        for global in [false, true].into_iter().filter(|global| !global || kind.is_postgres()) {
            let mut first = cluster.client(Variant { global, ..Variant::default() }).await;
            first.set_level("READ COMMITTED").await;
            first.must("BEGIN").await;
            for sql in &script {
                assert_eq!(first.send(sql).await.is_err(), sql.contains("/ 0"), "{sql}");
            }
            let probe = if kind.is_postgres() { "NO KEY UPDATE" } else { "UPDATE" };
            direct.must(&format!("SELECT v FROM t WHERE id = 1 FOR {probe} NOWAIT")).await;
            let mut writer = cluster.client(Variant { global: true, ..Variant::default() }).await;
            let written = cluster.without_wait(writer.run(BUMP)).await.map(drop);
            let decided = writer.decide(written.is_ok()).await;
            first.must("ROLLBACK").await;
            failures.record(
                format!("{script:?}, global {global}"),
                written.and(decided).and(first.decide(false).await),
            );
        }
    }
    failures.assert_none();
}

/// The lock of a new row is implicit. When a waiter makes it explicit, MySQL names the waiter's thread as its owner.
async fn deadlock_through_a_new_row(mysql: Database) {
    let databases = [mysql, Database::lease(Kind::Pg15).unwrap()];
    for database in &databases {
        create_schema(database, &TABLE).await;
    }
    let proxy = Proxy::start(Profile::Debug, None, &[&databases[0], &databases[1]]).unwrap();
    let begin = async || {
        let open =
            async |at: usize| Client::open(databases[at].kind(), proxy.port(databases[at].kind())).await;
        let (mut mysql, mut postgres) = (open(0).await, open(1).await);
        mysql.begin_global().await;
        postgres.xid.clone_from(&mysql.xid);
        (mysql, postgres)
    };
    let ((mut inserter, first_waiter), (second_waiter, mut updater)) = (begin().await, begin().await);
    inserter.run("BEGIN | INSERT INTO t VALUES (6, 0)").await.unwrap();
    updater.run(&format!("BEGIN | {BUMP}")).await.unwrap();
    let close = async |mut waiter: Client, sql, mut holder: Client| {
        waiter.must("BEGIN").await;
        let code = waiter.send(sql).await.err().map(|(code, _)| code);
        waiter.must("ROLLBACK").await;
        holder.must("ROLLBACK").await;
        code
    };
    let (first, second) = tokio::join!(
        close(first_waiter, BUMP, inserter),
        close(second_waiter, "UPDATE t SET v = v + 1 WHERE id BETWEEN 1 AND 9", updater)
    );
    let codes = (first.as_deref(), second.as_deref());
    assert!(
        matches!(codes, (Some("40P01"), None) | (None, Some("1213"))),
        "not one deadlock victim: {codes:?}"
    );
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_deadlock_through_a_new_row_is_found_on_mysql_9() {
    deadlock_through_a_new_row(Database::lease(Kind::MySql).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_deadlock_through_a_new_row_is_found_on_mysql_8_and_mariadb() {
    deadlock_through_a_new_row(Database::lease(Kind::Maria).unwrap()).await;
    deadlock_through_a_new_row(Database::start_release(Release::MySql80, &[]).unwrap()).await;
}

/// The images of a branch are read by key. In a small table of key columns only, MySQL would rather scan and lock all rows.
pub(crate) async fn a_commit_locks_no_other_rows(kind: Kind) {
    let table = [
        "CREATE TABLE link (a INT, b INT, PRIMARY KEY (a, b))",
        "INSERT INTO link VALUES (1, 1), (1, 2), (2, 1), (2, 2), (3, 1), (4, 1)",
    ];
    let (cluster, mut direct) = Cluster::start(kind, &table).await;
    direct.run("BEGIN | SELECT a FROM link WHERE a = 4 AND b = 1 FOR UPDATE").await.unwrap();
    let mut writer = cluster.client(Variant { global: true, ..Variant::default() }).await;
    writer
        .must(if kind.is_postgres() { "SET lock_timeout = '5s'" } else { "SET innodb_lock_wait_timeout = 5" })
        .await;
    let delete = |(a, b)| format!("DELETE FROM link WHERE a = {a} AND b = {b}");
    let deletes = [(1, 1), (1, 2), (2, 1), (2, 2)].map(delete).join(" | ");
    writer.run(&format!("BEGIN | {deletes} | COMMIT")).await.unwrap();
    direct.must("ROLLBACK").await;
    writer.decide(false).await.unwrap();
    assert_eq!(direct.must("SELECT COUNT(*) FROM link").await, [["6"]]);
}

/// The read reserves row 2 and waits for row 1 in the server. The holder then overtakes it on row 2, and is rolled back.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_first_locking_read_runs_again_after_an_undo_on_mariadb() {
    let tables = ["CREATE TABLE c (id INT PRIMARY KEY, n INT)", "INSERT INTO c VALUES (1, 0), (2, 1)"];
    let (cluster, mut direct) = Cluster::start(Kind::Maria, &tables).await;
    for global in [false, true] {
        let mut holder = cluster.client(Variant { global: true, ..Variant::default() }).await;
        let mut reader = cluster.client(Variant { global, ..Variant::default() }).await;
        holder.run("BEGIN | DELETE FROM c WHERE id = 1").await.unwrap();
        let answer = {
            let mut read = std::pin::pin!(reader.transaction("SELECT n FROM c WHERE n > 0 FOR UPDATE"));
            let overtake = async {
                let running = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE 'SELECT%FOR UPDATE%' AND ID <> CONNECTION_ID()";
                wait::until("the read runs", async || {
                    same("readers", direct.must(running).await.concat().concat(), "1".into())
                })
                .await;
                holder.run("UPDATE c SET n = 2 WHERE id = 2 | COMMIT").await.unwrap();
            };
            tokio::select! {
                () = overtake => {}
                early = &mut read => panic!("the read did not wait: {early:?}"),
            }
            cluster.beside(holder, false, read).await
        };
        assert_eq!(
            answer.map(|(answer, _)| answer.rows.concat()),
            Ok(vec!["1".to_owned()]),
            "global: {global}"
        );
        reader.decide(true).await.unwrap();
    }
}
