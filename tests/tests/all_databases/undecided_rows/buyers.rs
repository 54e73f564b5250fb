//! Many buyers each load one product and then decrement its stock, while some of their orders are cancelled.
//!
//! No order may load the version of a cancelled one, and so none fails because of a rollback.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use atone_tests::servers::Kind;
use atone_tests::tier;
use futures_util::future::join_all;
use rand::prelude::*;
use std::time::Duration;

/// `last_order` is the xid that has written this version of the row.
const TABLE: &str = "CREATE TABLE product (id INT PRIMARY KEY, stock INT, last_order VARCHAR(26))";
const BUYERS: u64 = 16;
const STOCK: usize = 100_000;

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
    outcome: Outcome,
}

async fn place_order(client: &mut Client, cancels: bool) -> Order {
    client.begin_global().await;
    let xid = client.xid.clone().expect("it is global");
    client.must("BEGIN").await;
    let loaded = client.run("SELECT last_order, stock FROM product WHERE id = 1").await.unwrap();

    let mut stored =
        client.run(&format!("UPDATE product SET stock = stock - 1, last_order = '{xid}' WHERE id = 1")).await;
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
    client.decide(outcome == Outcome::Committed).await.unwrap();
    Order { xid, loaded_from: loaded.rows[0][0].clone(), outcome }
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

pub(crate) async fn rollbacks_fail_no_other_buyer(kind: Kind) {
    let (cluster, mut direct) = Cluster::start_with(kind, &[TABLE], "").await;
    for cancelled_share in [0.0, 0.1] {
        let orders = buy(&cluster, &mut direct, cancelled_share).await;
        for order in &orders {
            assert!(!matches!(order.outcome, Outcome::Failed(_)), "{order:?}");
            let writer = orders.iter().find(|writer| writer.xid == order.loaded_from);
            assert!(
                writer.is_none_or(|writer| writer.outcome == Outcome::Committed),
                "{order:?} has loaded {writer:?}"
            );
        }
    }
}
