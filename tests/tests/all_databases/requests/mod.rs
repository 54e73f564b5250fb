//! A request commits whole or not at all, and its framework notices nothing.

mod coverage;
mod failed_writes;
mod shared_statements;

use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;

#[tokio::test]
#[ignore = "extended tier"]
async fn a_swallowed_error_prevents_the_commit() {
    for kind in kinds() {
        failed_writes::check(&mut Shop::start(kind).await).await;
    }
}

#[tokio::test]
async fn writes_that_a_commit_has_silently_lost_prevent_the_global_commit() {
    for kind in Kind::postgres_versions() {
        failed_writes::check_aborted_commits(&Shop::start(kind).await).await;
    }
}

#[tokio::test]
async fn only_the_same_values_clear_a_refusal() {
    for kind in Kind::postgres_versions() {
        failed_writes::check_refusals_by_value(&Shop::start(kind).await).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn tags_cost_no_prepared_statements() {
    for kind in kinds() {
        shared_statements::check(&Shop::start(kind).await).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn untagged_writes_are_shown_and_can_be_refused() {
    for kind in kinds() {
        coverage::check(&mut Shop::start(kind).await).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn coverage_has_one_line_for_each_statement_that_may_have_lost_its_tag() {
    for kind in kinds() {
        coverage::check_lines(&Shop::start(kind).await).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_commit_waits_for_a_registered_branch() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        shop.proxy.restart_with_hold_at("proxy.before_local_commit").unwrap();
        let (mut job, mut request) = (Tagged::open(&shop, true).await, pooled(&shop).await);
        let commit = format!("SELECT atone_commit('{}')", job.xid);
        shop.proxy.hold();
        let commit = async {
            shop.proxy.await_held(1).await;
            let release = async {
                // Time enough for a guard insert.
                tokio::time::sleep(std::time::Duration::from_millis(500)).await;
                shop.proxy.release();
            };
            tokio::join!(request.query(&commit), release).0
        };
        let (written, committed) = tokio::join!(job.run("UPDATE t SET v = 11 WHERE id = 1"), commit);
        assert_eq!((written.map(drop), committed), (Ok(()), Ok(vec![vec!["committed".into()]])), "{kind:?}");
        assert_eq!(shop.totals().await, "2 31");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_local_transaction_may_notify_or_only_read() {
    for kind in Kind::postgres_versions() {
        let shop = Shop::start(kind).await;
        let mut job = Tagged::open(&shop, true).await;
        job.run("BEGIN | INSERT INTO t VALUES (3, 1) | NOTIFY jobs | SELECT pg_notify('jobs', 'x') | COMMIT")
            .await
            .unwrap();
        job.decide("rollback").await;
        assert_eq!(shop.totals().await, "2 30");

        // A volatile function might write, so its caller opens a branch.
        run(
            &mut shop.admin().await,
            "CREATE FUNCTION shop.shout(s text) RETURNS text LANGUAGE sql AS 'SELECT s'",
        )
        .await;
        let mut reader = Tagged::holding(&shop, "UPDATE t SET v = 11 WHERE id = 1").await;
        reader.run("BEGIN | SELECT shout(s) FROM t").await.unwrap();
        let (api, xid) = (shop.proxy.coordinator_api(), reader.xid.clone());
        let commit = tokio::task::spawn_blocking(move || api.commit(&xid).unwrap());
        atone_tests::wait::until("the commit waits", async || {
            let page = shop.proxy.coordinator_api().transaction(&reader.xid).unwrap().1;
            if page["open_branches"][0]["awaited"] == true { Ok(()) } else { Err(page) }
        })
        .await;
        reader.run("ROLLBACK").await.unwrap();
        assert_eq!(commit.await.unwrap().1["status"], "committed", "{kind:?}");
    }
}
