//! What a tagged branch and its undo cost the database: round trips, plans and scans.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::{Database, Durability, Kind, RoundTripCounter};
use atone_tests::session::Session;
use atone_tests::tier;
use std::time::Duration;
use tokio_postgres::types::Type;

const BRANCH: [&str; 5] = [
    "BEGIN",
    "SELECT v FROM t WHERE id = 1",
    "UPDATE t SET v = v + 1 WHERE id = 1",
    "INSERT INTO entry (amount) VALUES (1)",
    "COMMIT",
];

/// Runs the branch with prepared statements, and rolls it back. Returns the round trips of the proxy on the session's
/// `connection`, of the service account in phase one, and of the undo.
async fn round_trips(counter: &RoundTripCounter, connection: usize, session: &mut Session) -> [usize; 3] {
    let count = || (counter.of_connection(connection), counter.total() - counter.of_connection(connection));
    let xid = run(session, "SELECT atone_create()").await;
    let (begun, mut commands) = (count(), 0);
    for statement in BRANCH {
        if statement.contains(' ') {
            session.execute(&format!("/*atone_xid='{xid}'*/ {statement}")).await.unwrap();
            // The proxy answers MySQL's prepare of a text that it knows under another tag.
            commands += if matches!(session, Session::Postgres(_)) { 2 } else { 1 };
        } else {
            run(session, statement).await;
            commands += 1;
        }
    }
    let committed = count();
    assert_eq!(run(session, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
    [committed.0 - begun.0 - commands, committed.1 - begun.1, count().1 - committed.1]
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_order_takes_few_round_trips() {
    // The driver for PostgreSQL also closes its three statements.
    const AS_SERVICE: &str = "trusted_owners = ['app']";
    for (kind, keys, own, service, undo) in [
        (Kind::MySql, "", 2, 0, 4),
        (Kind::Maria, "", 2, 0, 4),
        (Kind::Pg18, AS_SERVICE, 3, 0, 4),
        (Kind::Pg15, AS_SERVICE, 3, 1, 4),
        (Kind::Pg18, "", 3, 0, 4),
        (Kind::Pg15, "", 3, 1, 4),
    ] {
        // MySQL spreads connections over 16 table caches. While the proxy's new connections still fill those, the count of opened
        // tables keeps changing, and each change costs a query.
        let mut shop = match kind {
            Kind::MySql => {
                Shop::on(Database::start_with_options(kind, &["--table-open-cache-instances=1"]).unwrap())
                    .await
            }
            _ => Shop::start(kind).await,
        };
        run(&mut shop.direct().await, "CREATE TABLE entry (id SERIAL PRIMARY KEY, amount INT)").await;
        let counter = RoundTripCounter::to(shop.database().port()).unwrap();
        shop.restart_at(counter.port(), keys);
        let (connection, mut session) = counter.open_session(async || pooled(&shop).await).await;
        for (pause, attempts, limits) in [(0, 100, [own, service, undo]), (2_100, 10, [own, 2, undo])] {
            // Background queries can only raise a count.
            let mut least = [usize::MAX; 3];
            let holds = |least: [usize; 3]| least.iter().zip(&limits).all(|(count, limit)| count <= limit);
            for _ in 0..attempts {
                tokio::time::sleep(Duration::from_millis(pause)).await;
                let counts = round_trips(&counter, connection, &mut session).await;
                least = std::array::from_fn(|at| least[at].min(counts[at]));
                if holds(least) {
                    break;
                }
            }
            assert!(holds(least), "{kind:?}, after {pause} ms: {least:?} exceeds {limits:?}");
        }
    }
}

async fn tagged_write(session: &mut Session, sql: &str) {
    let xid = run(session, "SELECT atone_create()").await;
    let Session::Postgres(client) = session else { unreachable!() };
    let statement =
        client.prepare_typed(&format!("/*atone_xid='{xid}'*/ {sql}"), &[Type::INT4]).await.unwrap();
    client.execute(&statement, &[&1]).await.unwrap();
    run(session, &format!("SELECT atone_commit('{xid}')")).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn postgres_plans_a_tagged_write_once_and_reuses_its_statement() {
    for kind in Kind::postgres_versions() {
        let shop = Shop::start(kind).await;
        let session = &mut pooled(&shop).await;
        for _ in 0..11 {
            tagged_write(session, "UPDATE t SET v = v + 1 WHERE id = $1").await;
        }
        assert_eq!(run(session, "SELECT generic_plans + custom_plans FROM pg_prepared_statements WHERE ltrim(statement) LIKE 'UPDATE t%'").await, "10");
        // The planner evaluates an immutable function.
        run(session, "CREATE SEQUENCE plans; CREATE FUNCTION planned() RETURNS int IMMUTABLE LANGUAGE sql AS $$SELECT nextval('plans')$$").await;
        tagged_write(session, "UPDATE t SET v = planned() WHERE id = $1").await;
        assert_eq!(run(session, "SELECT last_value FROM plans").await, "1", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_select_after_a_write_does_not_scan_pg_class() {
    let shop = Shop::start(Kind::Pg15).await;
    let (session, write) = (&mut pooled(&shop).await, "UPDATE t SET v = 0 WHERE id = 1");
    let scans = "SELECT seq_scan FROM pg_stat_xact_sys_tables WHERE relid = 1259";
    let xid = run(session, "SELECT atone_create()").await;
    let before = run(session, &format!("{write} /*atone_xid='{xid}'*/; BEGIN; {scans}; {scans}")).await;
    assert_eq!(
        run(session, &format!("{write} /*atone_xid='{xid}'*/; SELECT v FROM t; {scans}")).await,
        before
    );
}

#[tokio::test]
#[ignore = "extended tier"]
async fn under_auto_a_trigger_causes_no_scan_of_a_large_table() {
    let mut shop = Shop::on(
        Database::start_custom(Kind::Pg15, Durability::Lazy, &["max_prepared_transactions=8"]).unwrap(),
    )
    .await;
    let (direct, rows) = (&mut shop.direct().await, tier::pick(30_000, 300_000));
    run(direct, &format!("CREATE TABLE log (id serial PRIMARY KEY, v int); INSERT INTO log (v) SELECT generate_series(1, {rows}); \
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN INSERT INTO log (v) VALUES (0);RETURN NULL;END$$; \
         CREATE TRIGGER noted AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION note()")).await;
    shop.restart_with("mode = \"auto\"");
    let session = &mut pooled(&shop).await;
    let xid = run(session, "SELECT atone_create()").await;
    run(session, &format!("INSERT INTO t (id) VALUES (3) /*atone_xid='{xid}'*/; SELECT atone_rollback('{xid}'); SELECT pg_stat_force_next_flush()")).await;
    assert_eq!(run(session, "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'log'").await, "0");
    assert_eq!(run(direct, "SELECT count(*) FROM log").await, rows.to_string());
}

/// The round trips of all connections during the rollback of this write.
async fn undo_round_trips(counter: &RoundTripCounter, session: &mut Session, write: &str) -> usize {
    let xid = run(session, "SELECT atone_create()").await;
    run(session, &format!("{write} /*atone_xid='{xid}'*/")).await;
    let before = counter.total();
    assert_eq!(run(session, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
    counter.total() - before
}

#[tokio::test]
async fn an_update_of_a_table_with_a_trigger_is_undone_in_four_round_trips() {
    let mut shop = Shop::start(Kind::Pg15).await;
    let direct = &mut shop.direct().await;
    run(direct, "CREATE TABLE child (id int PRIMARY KEY, t int REFERENCES t); \
        CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.s = 'fired';RETURN NEW;END$$; \
        CREATE TRIGGER stamp BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION stamp()").await;
    let counter = RoundTripCounter::to(shop.database().port()).unwrap();
    for keys in ["", "trusted_owners = ['app']"] {
        shop.restart_at(counter.port(), keys);
        let session = &mut pooled(&shop).await;
        // Background queries can only raise a count.
        let mut least = usize::MAX;
        for _ in 0..20 {
            least = least.min(undo_round_trips(&counter, session, "UPDATE t SET v = 0 WHERE id = 1").await);
        }
        assert!(least <= 4, "{keys}: {least}");
        assert_eq!(run(direct, "SELECT v, count(s) FROM t WHERE id = 1 GROUP BY v").await, "10 0");
    }
}

/// The undo deletes new rows of a table with a cascading foreign key only if they have no children.
#[tokio::test]
async fn new_parents_are_examined_and_deleted_together() {
    const ROWS: usize = 400;
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let direct = &mut shop.direct().await;
        run(direct, "CREATE TABLE child (id int PRIMARY KEY, t int, FOREIGN KEY (t) REFERENCES t (id) ON DELETE CASCADE)").await;
        let counter = RoundTripCounter::to(shop.database().port()).unwrap();
        shop.restart_at(counter.port(), "");
        let session = &mut pooled(&shop).await;
        let rows = Vec::from_iter((0..ROWS).map(|at| format!("({})", at + 100))).join(", ");
        let insert = format!("INSERT INTO t (id) VALUES {rows}");
        let round_trips = undo_round_trips(&counter, session, &insert).await;
        assert!(round_trips < ROWS / 2, "{kind:?}: {round_trips}");
        assert_eq!(shop.totals().await, "2 30");

        // One of them gets a child behind the proxy.
        let xid = run(session, "SELECT atone_create()").await;
        run(session, &format!("{insert} /*atone_xid='{xid}'*/")).await;
        run(direct, "INSERT INTO child VALUES (1, 333)").await;
        assert_eq!(run(session, &format!("SELECT atone_rollback('{xid}')")).await, "blocked", "{kind:?}");
        assert_eq!(run(direct, "SELECT t FROM child").await, "333", "{kind:?}");
    }
}
