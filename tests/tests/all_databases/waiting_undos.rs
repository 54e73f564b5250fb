//! Undos that wait for a row, and rollbacks of many branches, hold up no other work.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::session::Session;
use atone_tests::wait;
use futures_util::future::join_all;

/// More than a proxy runs and queues together.
const WAITING: usize = 130;

/// Creates the table `line` with this many rows, whose ids start at 0.
async fn create_lines(direct: &mut Session, count: usize) {
    let values = Vec::from_iter((0..count).map(|id| format!("({id}, 0)"))).join(", ");
    run(direct, "CREATE TABLE line (id INT PRIMARY KEY, v INT)").await;
    run(direct, &format!("INSERT INTO line VALUES {values}")).await;
}

#[tokio::test]
async fn an_unrelated_rollback_ends_while_many_undos_wait() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let mut direct = shop.direct().await;
        let mut app = pooled(&shop).await;
        create_lines(&mut direct, WAITING).await;
        let mut write = async |sql: String| {
            let xid = run(&mut app, "SELECT atone_create('undo', 600000)").await;
            run(&mut app, &format!("{sql} /*atone_xid='{xid}'*/")).await;
            xid
        };
        let mut waiting = Vec::new();
        for id in 0..WAITING {
            waiting.push(write(format!("UPDATE line SET v = 1 WHERE id = {id}")).await);
        }
        let unrelated = write("UPDATE t SET v = 0".to_owned()).await;

        // A direct session locks the rows of all but one transaction.
        run(&mut direct, "BEGIN; SELECT id FROM line FOR UPDATE").await;
        let api = shop.proxy.coordinator_api();
        let roll_back = |xid: &String| {
            let (api, xid) = (shop.proxy.coordinator_api(), xid.clone());
            tokio::task::spawn_blocking(move || api.rollback(&xid).unwrap())
        };
        let mut requests = Vec::from_iter(waiting.iter().map(roll_back));
        let await_count = async |status: &str, count: usize| {
            wait::until(&format!("{kind:?}: {count} transactions are {status}"), async || {
                let page = api.get(&format!("/v1/transactions?status={status}&limit=1000")).unwrap().1;
                let found = page["transactions"].as_array().unwrap().len();
                if found == count { Ok(()) } else { Err(found) }
            })
            .await;
        };
        await_count("rolling_back", WAITING).await;
        requests.push(roll_back(&unrelated));
        await_count("rolled_back", 1).await;
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");

        // If it had queued behind them, most would have run into their lock timeout first.
        let metrics = shop.proxy.http().get_text("/metrics").unwrap().1;
        let timeouts = metrics
            .lines()
            .filter(|line| line.contains("retries_total") && line.contains("reason=\"database\""));
        let timeouts: usize =
            timeouts.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum();
        assert!(timeouts < WAITING / 2, "{kind:?}: {timeouts} undos have timed out before it");

        run(&mut direct, "COMMIT").await;
        await_count("rolled_back", WAITING + 1).await;
        assert_eq!(run(&mut direct, "SELECT SUM(v) FROM line").await, "0", "{kind:?}");
        assert!(join_all(requests).await.iter().all(Result::is_ok));
    }
}

/// The coordinator follows such a rollback by an index, which a blocked branch drops.
#[tokio::test]
async fn a_rollback_of_many_branches_frees_each_row_with_its_oldest_branch() {
    const ROWS: usize = 30;
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let mut direct = shop.direct().await;
        let mut app = pooled(&shop).await;
        create_lines(&mut direct, ROWS).await;
        let xid = run(&mut app, "SELECT atone_create('import', 600000)").await;
        for branch in 0..3 * ROWS {
            run(
                &mut app,
                &format!("UPDATE line SET v = v + 1 WHERE id = {} /*atone_xid='{xid}'*/", branch / 3),
            )
            .await;
        }
        run(&mut direct, "UPDATE line SET v = 77 WHERE id = 9").await;
        let api = shop.proxy.coordinator_api();
        let roll_back_until = async |status: &str| {
            api.rollback(&xid).unwrap();
            wait::until(status, async || api.status(&xid).ok().filter(|now| now == status).ok_or(())).await;
        };
        roll_back_until("blocked").await;
        assert_eq!(api.locks("").unwrap().len(), 10, "{kind:?}");
        // The proxy's own view knows which rows are free.
        run(&mut app, "UPDATE line SET v = v + 1 WHERE id >= 10").await;
        assert_eq!(run(&mut app, "SELECT SUM(v) FROM line WHERE id <> 9").await, "20", "{kind:?}");

        run(&mut direct, "UPDATE line SET v = 3 WHERE id = 9").await;
        roll_back_until("rolled_back").await;
        run(&mut app, "UPDATE line SET v = v + 1 WHERE id < 10").await;
        assert_eq!(run(&mut direct, "SELECT CONCAT(MIN(v), MAX(v)) FROM line").await, "11", "{kind:?}");
    }
}
