//! Each proxy knows the undecided rows, so work that meets none of them does not wait, and pays little for them.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::{Checked, same};
use atone_tests::servers::Kind;

const STOCK: &str = "CREATE TABLE stock (id int PRIMARY KEY, nr int, n int)";

fn fill(rows: u32) -> String {
    let values = Vec::from_iter((0..rows).map(|id| format!("({id}, {id}, 50)")));
    format!("INSERT INTO stock VALUES {}", values.join(", "))
}

async fn read_committed(cluster: &Cluster) -> Client {
    let mut reader = cluster.client(Variant::default()).await;
    let setting = if cluster.kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
    reader.must(&format!("SET {setting} = 'read_committed'")).await;
    reader
}

pub(crate) async fn statements_by_value_pass_a_large_batch(kind: Kind) {
    let tables = [STOCK, &fill(25_000), "CREATE INDEX by_nr ON stock (nr)"];
    let (cluster, _) = Cluster::start(kind, &tables).await;
    // The server evaluates a condition on at most 10,000 images.
    let mut holder = cluster
        .holding(
            &Vec::from_iter((0..7).map(|part| {
                format!("UPDATE stock SET n = 0 WHERE id >= {} AND id < {}", part * 1_500, (part + 1) * 1_500)
            }))
            .join(" | "),
        )
        .await;
    let mut reader = read_committed(&cluster).await;
    let mut writer = cluster.client(Variant { prepared: true, ..Variant::default() }).await;
    let work = async {
        same("rows read", reader.run("SELECT n FROM stock WHERE id = 24000").await?.count, 1)?;
        same(
            "rows written",
            writer.run("UPDATE stock SET n = 1 WHERE nr = {24000} AND n = {50}").await?.count,
            1,
        )
    };
    let passed: Checked = cluster.without_wait(work).await;
    holder.decide(true).await.unwrap();
    passed.unwrap();
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_claim_skips_all_undecided_jobs_at_once_on_mariadb() {
    let (cluster, mut direct) =
        Cluster::start(Kind::Maria, &[STOCK, "INSERT INTO stock VALUES (9000, 0, 50)"]).await;
    let mut holder = cluster.holding(&fill(300)).await;
    let mut statements =
        async || -> u64 { direct.must("SHOW GLOBAL STATUS LIKE 'Questions'").await[0][1].parse().unwrap() };
    let claim = "SELECT id FROM stock ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
    // After another statement, the claim cannot give its row locks back.
    for script in [claim.to_owned(), format!("SELECT 1 FROM stock WHERE id = 9000 | {claim}")] {
        let mut worker = cluster.client(Variant::default()).await;
        let before = statements().await;
        assert_eq!(worker.transaction(&script).await.unwrap().rows, [["9000"]]);
        let sent = statements().await - before;
        assert!(sent < 100, "{sent} statements for {script}");
    }
    holder.decide(false).await.unwrap();
}
