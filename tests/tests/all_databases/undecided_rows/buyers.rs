//! Many buyers each load one product and then decrement its stock, while some of their orders are cancelled.
//!
//! A rollback fails the orders that have loaded its version of the row. How many those are depends on how long the undo takes. So the
//! test does not count them, but checks the cause of each. A failed order must not store a version, which would fail further readers.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::dependencies::UNDONE;
use atone_tests::servers::Kind;
use atone_tests::tier;
use futures_util::future::join_all;
use rand::prelude::*;
use std::ops::Range;
use std::time::{Duration, Instant};

/// `last_order` is the xid that has written this version of the row.
const TABLE: &str = "CREATE TABLE product (id INT PRIMARY KEY, stock INT, last_order VARCHAR(26))";
const BUYERS: u64 = 16;
const STOCK: usize = 100_000;
/// How much of another transaction's xid an error shows.
const XID_PREFIX: usize = 14;

#[derive(Debug, PartialEq)]
enum Outcome {
    Committed,
    /// The buyer has rolled it back after its local commit.
    Cancelled,
    /// Its local transaction has failed with this error.
    Failed(String),
}

#[derive(Debug)]
struct Order {
    xid: String,
    /// The writer of the version that it has loaded.
    loaded_from: String,
    loading: Range<Instant>,
    /// From before its local commit until after its decision or undo.
    undecided: Range<Instant>,
    outcome: Outcome,
}

async fn place_order(client: &mut Client, cancels: bool) -> Order {
    client.begin_global().await;
    let xid = client.xid.clone().expect("it is global");
    let begun = Instant::now();
    client.must("BEGIN").await;
    let loaded = client.run("SELECT last_order, stock FROM product WHERE id = 1").await.unwrap();
    let loading = begun..Instant::now();

    let mut stored =
        client.run(&format!("UPDATE product SET stock = stock - 1, last_order = '{xid}' WHERE id = 1")).await;
    let before_commit = Instant::now();
    if stored.is_ok() {
        stored = client.run("COMMIT").await;
        // The call to another service.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let outcome = match stored {
        Ok(_) if cancels => Outcome::Cancelled,
        Ok(_) => Outcome::Committed,
        Err(why) => Outcome::Failed(why),
    };
    // A refused commit would be a cascade, because others may have loaded this version.
    client.decide(outcome == Outcome::Committed).await.unwrap();
    Order {
        xid,
        loaded_from: loaded.rows[0][0].clone(),
        loading,
        undecided: before_commit..Instant::now(),
        outcome,
    }
}

async fn buy(cluster: &Cluster, direct: &mut Client, cancelled_share: f64) -> Vec<Order> {
    direct.run(&format!("DELETE FROM product | INSERT INTO product VALUES (1, {STOCK}, '')")).await.unwrap();
    let buyer = async |seed: u64| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut client =
            cluster.client(Variant { second_proxy: seed.is_multiple_of(2), ..Variant::default() }).await;
        let mut orders = Vec::new();
        for _ in 0..tier::pick(8, 100) {
            orders.push(place_order(&mut client, rng.random_bool(cancelled_share)).await);
        }
        orders
    };
    let orders = Vec::from_iter(join_all((0..BUYERS).map(buyer)).await.into_iter().flatten());
    let sold = orders.iter().filter(|order| order.outcome == Outcome::Committed).count();
    assert_eq!(direct.must("SELECT stock FROM product").await, [[(STOCK - sold).to_string()]]);
    orders
}

pub(crate) async fn rollbacks_do_not_cascade_among_buyers(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &[TABLE]).await;
    for order in buy(&cluster, &mut direct, 0.0).await {
        assert_eq!(order.outcome, Outcome::Committed, "an order fails without any rollback");
    }

    let orders = buy(&cluster, &mut direct, 0.1).await;
    let cancelled = Vec::from_iter(orders.iter().filter(|order| order.outcome == Outcome::Cancelled));
    let mut failed = 0;
    let mut have_loaded_undone = 0;
    for order in &orders {
        // Only a cancelled order's version is undone, and each of its readers fails.
        let writer = orders.iter().find(|writer| writer.xid == order.loaded_from);
        if let Some(writer) = writer.filter(|writer| writer.outcome != Outcome::Committed) {
            assert_eq!(writer.outcome, Outcome::Cancelled, "a failed order has stored a version");
            assert!(
                matches!(order.outcome, Outcome::Failed(_)),
                "it has loaded an undone version: {order:?}"
            );
            have_loaded_undone += 1;
        }

        // Each error names a cancelled order that was undecided during the load. The proxy cannot know which version such a load got.
        let Outcome::Failed(why) = &order.outcome else { continue };
        assert!(why.contains(UNDONE), "{why}");
        let cause = cancelled.iter().find(|cause| why.contains(&cause.xid[..XID_PREFIX])).expect(why);
        let overlaps = cause.undecided.start < order.loading.end && order.loading.start < cause.undecided.end;
        assert!(overlaps, "{order:?}\ncannot have loaded the version of\n{cause:?}");
        failed += 1;
    }
    println!(
        "{kind:?}: of {} orders, {} are cancelled, {failed} fail, and {have_loaded_undone} have loaded an undone version",
        orders.len(),
        cancelled.len()
    );
}
