//! An autocommit write that waits for a holder who then rolls back is run again, and does not fail.

use crate::shop::Shop;
use atone_tests::servers::Kind;
use atone_tests::wait;

#[tokio::test]
async fn a_write_outlasts_the_rollback_of_its_locks_holder() {
    for kind in Kind::MYSQL_FAMILY.into_iter().chain(Kind::postgres_versions()) {
        let shop = Shop::start(kind).await;
        for (done, prepared) in [false, true].into_iter().enumerate() {
            // On a stalled machine the undo can outlast the lock wait.
            wait::until("the waiter succeeds", async || contend(&shop, prepared).await).await;
            assert_eq!(shop.totals().await, format!("2 {}", 31 + done), "{kind:?}");
        }
    }
}

async fn contend(shop: &Shop, prepared: bool) -> Result<(), String> {
    let ((mut holder, _), (mut waiter, _)) = (shop.global().await, shop.global().await);
    let patient =
        if shop.kind.is_postgres() { "SET atone.lock_wait = 3000" } else { "SET @atone_lock_wait_ms = 3000" };
    waiter.query(patient).await.unwrap();
    holder.query("UPDATE t SET v = v + 100 WHERE id = 1").await.unwrap();
    let sql = "UPDATE t SET v = v + 1 WHERE id = 1";
    let write =
        async { if prepared { waiter.execute(sql).await } else { waiter.query(sql).await.map(drop) } };
    let roll_back = async {
        let api = shop.proxy.coordinator_api();
        let waiters = async || {
            api.locks("").unwrap().first().filter(|lock| lock["waiting"] == 1).map(drop).ok_or("none")
        };
        wait::until("the write waits", waiters).await;
        holder.query("SELECT atone_rollback()").await.unwrap();
    };
    let (written, ()) = tokio::join!(write, roll_back);
    waiter
        .query(if written.is_ok() { "SELECT atone_commit()" } else { "SELECT atone_rollback()" })
        .await
        .unwrap();
    written.map_err(|(_, why)| why)
}
