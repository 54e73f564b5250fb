//! The statements that a server runs while no client sends any, counted in the server's own log.

use crate::shop::{Shop, pooled, run};
use atone_tests::form::tagged;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;
use atone_tests::wait;
use futures_util::future::join_all;
use std::time::{Duration, Instant};

const ADD_ONE: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

/// A shop whose server logs every statement.
struct LoggedShop {
    shop: Shop,
    admin: Session,
}

impl LoggedShop {
    async fn start(kind: Kind) -> Self {
        let options: &[&str] = if kind.is_postgres() {
            &["log_statement=all"]
        } else {
            &["--general-log=1", "--general-log-file=general.log"]
        };
        let shop = Shop::on(Database::start_with_options(kind, options).unwrap()).await;
        let admin = shop.admin().await;
        Self { shop, admin }
    }

    /// The lines of the log so far.
    fn log(&self) -> Vec<String> {
        let file = if self.shop.kind.is_postgres() { "log" } else { "data/general.log" };
        let bytes = std::fs::read(self.shop.database().dir().join(file)).unwrap();
        String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
    }

    async fn await_deletions(&mut self) {
        wait::until("the undo records are deleted", async || {
            let left = run(&mut self.admin, "SELECT COUNT(*) FROM atone.undo_log").await;
            if left == "0" { Ok(()) } else { Err(left) }
        })
        .await;
    }
}

fn count(lines: &[String], text: &str) -> usize {
    lines.iter().filter(|line| line.contains(text)).count()
}

#[tokio::test]
#[ignore = "extended tier"]
async fn undo_records_are_deleted_in_batches_with_one_write_of_the_progress() {
    const DELETE: &str = "DELETE FROM atone.undo_log WHERE status = 'NORMAL'";
    // Both the first INSERT into `atone.progress` and the later UPDATEs have this.
    const PROGRESS: &str = " time_ms = ";
    for kind in [Kind::Maria, Kind::Pg15] {
        let mut logged = LoggedShop::start(kind).await;
        let session = &mut pooled(&logged.shop).await;
        let begun = Instant::now();
        for _ in 0..40 {
            let xid = run(session, "SELECT atone_create()").await;
            run(session, &tagged(ADD_ONE, &xid)).await;
            assert_eq!(run(session, &format!("SELECT atone_commit('{xid}')")).await, "committed");
        }
        logged.await_deletions().await;

        // A slow machine only raises this limit.
        let max_batches = 1 + begun.elapsed().as_millis() as usize / 100;
        let log = logged.log();
        let batches = count(&log, DELETE);
        assert!((1..=max_batches).contains(&batches), "{kind:?}: {batches} batches, at most {max_batches}");
        // The first use of the database writes the progress too, and so do two seconds without a batch.
        let max_others = 1 + begun.elapsed().as_secs() as usize / 2;
        let writes = count(&log, PROGRESS);
        assert!(
            (batches..=batches + max_others).contains(&writes),
            "{kind:?}: {writes} writes for {batches} batches"
        );

        // A batch does not check again that the server is writable. A probe of the primary may fall into one, but not into all.
        let steps = log
            .iter()
            .filter(|line| [PROGRESS, "@@global.read_only", DELETE].iter().any(|step| line.contains(step)));
        let steps: Vec<&String> = steps.collect();
        assert!(
            steps.windows(2).any(|pair| pair[0].contains(PROGRESS) && pair[1].contains(DELETE)),
            "{steps:#?}"
        );
    }
}

/// Adds one in a global transaction of its own.
async fn add_one(shop: &Shop) {
    let session = &mut pooled(shop).await;
    let xid = run(session, "SELECT atone_create()").await;
    run(session, &tagged(ADD_ONE, &xid)).await;
    assert_eq!(run(session, &format!("SELECT atone_commit('{xid}')")).await, "committed");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn queued_sessions_cause_queries_only_if_a_cycle_is_possible() {
    const WAITERS: usize = 4;
    /// A proxy that watches its database queries it at least three times in this period.
    const PERIOD: Duration = Duration::from_millis(700);
    for (kind, lock_wait_query) in [(Kind::Maria, "innodb_lock_waits"), (Kind::Pg15, "pg_blocking_pids")] {
        let logged = LoggedShop::start(kind).await;
        let shop = &logged.shop;
        let holder = &mut pooled(shop).await;
        let waiters = async || join_all((0..WAITERS).map(|_| add_one(shop))).await;

        // Behind a global transaction, the coordinator knows every wait that could close a cycle.
        let xid = run(holder, "SELECT atone_create()").await;
        run(holder, &tagged(ADD_ONE, &xid)).await;
        tokio::join!(waiters(), async {
            shop.proxy.coordinator_api().await_waiters("", WAITERS).await;
            // Each waiter reads its timeouts once, at the start of its wait.
            wait::until("the waiters cause no statement", async || {
                let before = logged.log().len();
                tokio::time::sleep(PERIOD).await;
                let lines = logged.log().split_off(before);
                let caused =
                    [lock_wait_query, "lock_wait", "UPDATE t", "FOR UPDATE"].map(|text| count(&lines, text));
                if caused == [0; 4] { Ok(()) } else { Err(lines) }
            })
            .await;
            shop.proxy.coordinator_api().await_waiters("", WAITERS).await;
            run(holder, &format!("SELECT atone_commit('{xid}')")).await;
        });

        // A local transaction may itself wait in the database, for a row lock of one of the waiters.
        run(holder, &format!("BEGIN; {ADD_ONE}")).await;
        tokio::join!(waiters(), async {
            shop.proxy.coordinator_api().await_waiters("", WAITERS).await;
            let before = count(&logged.log(), lock_wait_query);
            wait::until("the proxy looks for row-lock waits", async || {
                let queries = count(&logged.log(), lock_wait_query) - before;
                if queries >= 2 { Ok(()) } else { Err(queries) }
            })
            .await;
            run(holder, "COMMIT").await;
        });
        assert_eq!(run(holder, "SELECT v FROM t WHERE id = 1").await, (10 + 2 * (1 + WAITERS)).to_string());
    }
}
