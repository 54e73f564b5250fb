//! Buyers of one item must not fill the pool that the holder of its row needs.

use super::service::{FLASK, GO, Package, SEQUELIZE, SPRING, Stack, block, call, leaf};
use atone_tests::load;
use atone_tests::servers::{Kind, pgbouncer::PgBouncer};

const BUYERS: usize = 16;
const ORDERS: usize = 2 * BUYERS;
const POOL_SIZE: u16 = 10;

/// Each order updates the item twice, so the holder needs a second connection while the others wait for its lock.
async fn buyers_finish(package: &'static Package) {
    let _alone = load::run_alone();
    let kind = Kind::Pg18;
    let mut stack = Stack::start(&[kind]).await;
    let proxy = stack.proxy_port(kind);
    let settings = format!(
        "pool_mode = transaction\ndefault_pool_size = {POOL_SIZE}\nignore_startup_parameters = extra_float_digits"
    );
    let pooler = PgBouncer::start(proxy, &settings).unwrap();
    for port in [proxy, pooler.port()] {
        let variables = [
            ("PROXY_PORT", port),
            ("DECISION_PORT", proxy),
            ("POOL_SIZE", POOL_SIZE),
            ("MAX_CONCURRENCY", 8),
        ];
        let [shop, stock] = [(); 2].map(|()| stack.serve_with(package, kind, &variables));
        let take = call(package.clients[0], &stock.url(), vec![leaf("add", "", 1)]);
        let order = (None, vec![block(0, vec![take.clone(), leaf("sleep", "", 50), take])]);
        let replies = shop.run_all(BUYERS, vec![order; ORDERS]);
        assert_eq!(replies.iter().find(|(status, _)| *status != 200), None, "PgBouncer: {}", port != proxy);
        assert_eq!(stack.take_books(kind).await.total, 2 * ORDERS);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn java() {
    buyers_finish(&SPRING).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn python() {
    buyers_finish(&FLASK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn node() {
    buyers_finish(&SEQUELIZE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn go() {
    buyers_finish(&GO).await;
}
