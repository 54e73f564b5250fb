//! Many requests share few connections. A third of them roll back, and untagged requests run in between.

use super::{create, insert, run, tag};
use crate::shop::Shop;
use atone_tests::servers::Kind;
use atone_tests::servers::pgbouncer::PgBouncer;
use atone_tests::session::Session;
use atone_tests::tier;
use futures_util::future::join_all;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{Mutex, mpsc};

const WORKERS: usize = 16;
const CONNECTIONS: usize = 4;

/// A pool that resets nothing, as most do.
struct Pool {
    idle: Mutex<mpsc::UnboundedReceiver<Session>>,
    returns: mpsc::UnboundedSender<Session>,
}

impl Pool {
    async fn open(kind: Kind, port: u16, connections: usize) -> Self {
        let (returns, idle) = mpsc::unbounded_channel();
        for _ in 0..connections {
            assert!(returns.send(Session::open(kind, port, "shop").await.unwrap()).is_ok());
        }
        Self { idle: Mutex::new(idle), returns }
    }

    async fn with<T>(&self, work: impl AsyncFnOnce(&mut Session) -> T) -> T {
        let mut session = self.idle.lock().await.recv().await.unwrap();
        let result = work(&mut session).await;
        assert!(self.returns.send(session).is_ok());
        result
    }
}

/// Request `n` writes row `10n` with a tag, and every fourth also `10n + 1` on a second connection. Row `10n + 2` is
/// an untagged request's. Returns the rows that must remain.
async fn request(pool: &Pool, n: usize) -> Vec<usize> {
    let xid = pool.with(create).await;
    let (tagged, mut rows) = (insert(10 * n) + &tag(&xid), vec![10 * n]);
    match n % 2 {
        0 => pool.with(async |session| run(session, &[&tagged]).await).await,
        _ => pool.with(async |session| run(session, &["BEGIN", &tagged, "COMMIT"]).await).await,
    }
    if n.is_multiple_of(4) {
        let join = format!("SELECT atone_join_local('{xid}')");
        pool.with(async |session| run(session, &["BEGIN", &join, &insert(10 * n + 1), "COMMIT"]).await).await;
        rows.push(10 * n + 1);
    }
    pool.with(async |session| run(session, &[&insert(10 * n + 2)]).await).await;
    let (decide, expected) =
        if n.is_multiple_of(3) { ("rollback", "rolled_back") } else { ("commit", "committed") };
    let decide = format!("SELECT atone_{decide}('{xid}')");
    assert_eq!(pool.with(async |session| session.query(&decide).await).await.unwrap(), [[expected]]);
    rows.retain(|_| expected == "committed");
    rows.push(10 * n + 2);
    rows
}

async fn load(shop: &Shop, pool: &Pool) {
    let next = AtomicUsize::new(1);
    let worker = async |_| {
        let mut rows = Vec::new();
        while let n = next.fetch_add(1, Relaxed)
            && n <= tier::pick(300, 1000)
        {
            rows.extend(request(pool, n).await);
        }
        rows
    };
    let mut expected = join_all((0..WORKERS).map(worker)).await.concat();
    expected.sort_unstable();
    let found =
        shop.direct().await.query("SELECT id FROM t WHERE id > 2 ORDER BY id").await.unwrap().concat();
    assert_eq!(found, expected.iter().map(usize::to_string).collect::<Vec<_>>());
}

async fn on(kind: Kind) {
    let shop = Shop::start(kind).await;
    load(&shop, &Pool::open(kind, shop.proxy.port(kind), CONNECTIONS).await).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mysql() {
    on(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgres() {
    on(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_mariadb() {
    on(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn behind_pgbouncer_in_transaction_mode() {
    let shop = Shop::start(Kind::Pg15).await;
    run(&mut shop.admin().await, &["ALTER ROLE app SET search_path = shop"]).await;
    let settings = format!(
        "pool_mode = transaction\ndefault_pool_size = {CONNECTIONS}\nignore_startup_parameters = options, search_path"
    );
    let pooler = PgBouncer::start(shop.proxy.port(shop.kind), &settings).unwrap();
    load(&shop, &Pool::open(shop.kind, pooler.port(), WORKERS).await).await;
}
