//! Local writes are relayed until a global transaction writes their table, and checked from then on.

use crate::{lock_waits::Tagged, shop::Shop};
use atone_tests::servers::{Kind, RoundTripCounter};
use atone_tests::session::Session;
use atone_tests::wait;

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mysql() {
    on(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn on_mariadb() {
    on(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgres() {
    for kind in Kind::postgres_versions() {
        on(kind).await;
    }
}

/// A session whose round trips to the database are counted.
struct Counted<'c> {
    app: Session,
    counter: &'c RoundTripCounter,
    connection: usize,
}

impl<'c> Counted<'c> {
    async fn open(shop: &Shop, counter: &'c RoundTripCounter) -> Self {
        // The proxy may open a service connection at the same time.
        loop {
            let connection = counter.connections();
            let app = shop.app().await;
            if counter.connections() == connection + 1 {
                return Self { app, counter, connection };
            }
        }
    }

    async fn trips(&mut self, sql: &str) -> usize {
        let before = self.counter.of_connection(self.connection);
        self.app.query(sql).await.unwrap();
        self.counter.of_connection(self.connection) - before
    }

    /// Repeats a write until it takes one round trip.
    async fn until_relayed(&mut self, sql: &str) {
        let relayed = async || Some(self.trips(sql).await).filter(|trips| *trips == 1).ok_or("it is checked");
        wait::until(&format!("{sql} is relayed"), relayed).await;
    }
}

async fn on(kind: Kind) {
    let mut shop = Shop::start(kind).await;
    let counter = RoundTripCounter::to(shop.database().port()).unwrap();
    shop.restart_at(counter.port(), "");
    shop.proxy.shorten_lock_wait().unwrap();
    let mut direct = shop.direct().await;
    let trigger: &[&str] = match kind.is_postgres() {
        true => &[
            "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE t SET v = 0; RETURN NULL; END'",
            "CREATE TRIGGER f AFTER INSERT ON firing FOR EACH ROW EXECUTE FUNCTION f()",
        ],
        false => &["CREATE TRIGGER f AFTER INSERT ON firing FOR EACH ROW UPDATE t SET v = 0"],
    };
    let tables = [
        "CREATE TABLE free (v INT)",
        "CREATE TABLE firing (id INT PRIMARY KEY)",
        "CREATE TABLE child (t_id INT, FOREIGN KEY (t_id) REFERENCES t (id))",
    ];
    for sql in tables.iter().chain(trigger) {
        direct.query(sql).await.unwrap();
    }
    let mut local = Counted::open(&shop, &counter).await;
    for sql in ["INSERT INTO child VALUES (2)", "UPDATE t SET s = 'local' WHERE id = 2"] {
        local.until_relayed(sql).await;
    }
    local.app.query("BEGIN").await.unwrap();
    local.app.execute("UPDATE t SET s = 'local' WHERE id = 2").await.unwrap();
    let (_, why) = local.app.query("SELECT atone_begin()").await.unwrap_err();
    assert!(why.contains("already written"), "{kind:?}: {why}");
    local.app.query("ROLLBACK").await.unwrap();

    if kind != Kind::Maria {
        a_running_write_delays_the_first_lock(&shop, &mut local).await;
    }

    let (mut global, _) = shop.global().await;
    for sql in ["UPDATE t SET v = 11 WHERE id = 1", "INSERT INTO t (id, v) VALUES (3, 30)"] {
        global.query(sql).await.unwrap();
    }
    for sql in
        ["UPDATE t SET v = 0 WHERE id = 1", "INSERT INTO child VALUES (3)", "INSERT INTO firing VALUES (1)"]
    {
        // The lease is in use, and the table has been looked up.
        for _ in 0..3 {
            local.until_relayed("INSERT INTO free VALUES (1)").await;
            for result in [local.app.query(sql).await.map(drop), local.app.execute(sql).await] {
                let (code, why) = result.expect_err(sql);
                assert!(["1205", "55P03"].contains(&code.as_str()), "{kind:?}: {sql}: {code} {why}");
            }
        }
    }
    assert_eq!(global.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
    assert_eq!(shop.totals().await, "2 30");
}

/// The local write waits in the database, unchecked. It could overwrite any row that a global transaction locked now.
async fn a_running_write_delays_the_first_lock(shop: &Shop, local: &mut Counted<'_>) {
    let (mut holder, mut admin, write) =
        (shop.direct().await, shop.admin().await, "UPDATE t SET s = 'late' WHERE id = 2");
    let waiting = match shop.kind.is_postgres() {
        true => "SELECT count(*) FROM pg_locks WHERE NOT granted",
        false => "SELECT count(*) FROM performance_schema.data_lock_waits",
    };
    local.until_relayed(write).await;
    for sql in ["BEGIN", "SELECT v FROM t WHERE id = 2 FOR UPDATE"] {
        holder.query(sql).await.unwrap();
    }
    let first_lock = async {
        let waits = async || {
            Some(admin.query(waiting).await.unwrap()).filter(|n| *n != [["0"]]).ok_or("nobody waits")
        };
        wait::until("the local write waits", waits).await;
        let (mut global, _) = shop.global().await;
        let result = global.query("UPDATE t SET v = 11 WHERE id = 1").await;
        global.query("SELECT atone_rollback()").await.unwrap();
        holder.query("COMMIT").await.unwrap();
        result
    };
    let (trips, result) = tokio::join!(local.trips(write), first_lock);
    // On a stalled machine the lease may have lapsed, and then the write was checked.
    if trips == 1 {
        let (_, why) = result.unwrap_err();
        assert!(why.contains("table t gets its first global lock"), "{why}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_table_that_a_join_or_trigger_reaches_is_enlisted_before_its_rows_are_locked() {
    for kind in atone_tests::tier::sample(&[Kind::MySql], &Kind::MYSQL_FAMILY)
        .into_iter()
        .chain(Kind::postgres_versions())
    {
        let mut shop = Shop::start(kind).await;
        let counter = RoundTripCounter::to(shop.database().port()).unwrap();
        let mut direct = Tagged { session: shop.direct().await, xid: String::new() };
        direct
            .run("CREATE TABLE stats (id INT PRIMARY KEY, n INT) | INSERT INTO stats VALUES (1, 0)")
            .await
            .unwrap();
        let write = if kind.is_postgres() {
            direct.run("CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE stats SET n = 100; RETURN NULL; END'").await.unwrap();
            direct.run("CREATE TRIGGER f AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION f()").await.unwrap();
            "BEGIN | UPDATE t SET v = 0 WHERE id = 1"
        } else {
            "BEGIN | UPDATE t JOIN stats USING (id) SET v = 0, n = 100"
        };
        shop.restart_at(counter.port(), "");
        let mut local = Counted::open(&shop, &counter).await;
        local.until_relayed("UPDATE stats SET n = 0 WHERE id = 1").await;
        let mut global = Tagged::holding(&shop, write).await;
        let commit = async {
            let waits = if kind.is_postgres() {
                "SELECT 1 FROM pg_locks WHERE NOT granted"
            } else {
                "SELECT 1 FROM information_schema.processlist WHERE user = 'app' AND info LIKE '%n + 1%'"
            };
            wait::until("the local write waits", async || {
                shop.admin().await.query(waits).await.unwrap().pop().ok_or("no wait")
            })
            .await;
            global.run("COMMIT").await.unwrap();
        };
        let (code, why) =
            tokio::join!(local.app.query("UPDATE stats SET n = n + 1 WHERE id = 1"), commit).0.unwrap_err();
        assert!(["1205", "55P03"].contains(&code.as_str()), "{kind:?}: {why}");
    }
}
