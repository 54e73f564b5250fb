//! The statements that the proxy keeps prepared must not show, and an undo needs none of its own.

use crate::shop::{Shop, pooled, run};
use atone_tests::form::tagged;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, atone::Section, binaries::Profile};
use atone_tests::session::Session;
use mysql_async::{Value, prelude::Queryable};
use tokio_postgres::types::Type;

#[tokio::test]
#[ignore = "extended tier"]
async fn a_parameter_keeps_its_type_after_every_other_type() {
    let values = [
        Value::Int(90210),
        Value::from("02134"),
        Value::Double(1.5),
        Value::from("1.50"),
        Value::NULL,
        Value::UInt(u64::MAX),
        Value::Date(2024, 1, 2, 3, 4, 5, 0),
        Value::from("24-1-2"),
    ];
    for kind in [Kind::Maria, Kind::MySql] {
        let shop = Shop::start(kind).await;
        let control = &mut pooled(&shop).await;
        let direct = &mut shop.direct().await;
        let mut results = Vec::new();
        for session in [shop.direct().await, pooled(&shop).await] {
            let Session::MySql(mut conn) = session else { unreachable!() };
            let mut stored = Vec::new();
            for (first, second) in
                values.iter().flat_map(|first| values.iter().map(move |second| (first, second)))
            {
                let xids = [
                    run(control, "SELECT atone_create()").await,
                    run(control, "SELECT atone_create()").await,
                ];
                // The driver keeps its statements, so the first handle runs again after the second.
                for (at, value) in [(0, first), (1, second), (0, first)] {
                    conn.exec_drop(tagged("UPDATE t SET s = ? WHERE id = ?", &xids[at]), (value, at + 1))
                        .await
                        .unwrap();
                    stored.push(run(direct, &format!("SELECT MAX(s) FROM t WHERE id = {at} + 1")).await);
                }
                for xid in xids {
                    run(control, &format!("SELECT atone_commit('{xid}')")).await;
                }
            }
            results.push(stored);
        }
        assert_eq!(results[1], results[0], "{kind:?}");
    }
}

/// Runs a tagged write with one parameter in a transaction of its own. A named statement is kept in `open`, as drivers do.
async fn write(app: &mut Session, sql: &str, open: Option<&mut Vec<tokio_postgres::Statement>>) {
    let xid = run(app, "SELECT atone_create()").await;
    let Session::Postgres(client) = app else { unreachable!() };
    let sql = tagged(sql, &xid);
    match open {
        None => drop(client.query_typed(&sql, &[(&1, Type::INT4)]).await.unwrap()),
        Some(open) => {
            let statement = client.prepare_typed(&sql, &[Type::INT4]).await.unwrap();
            client.execute(&statement, &[&1]).await.unwrap();
            open.push(statement);
        }
    }
    run(app, &format!("SELECT atone_commit('{xid}')")).await;
}

#[tokio::test]
async fn a_write_finds_the_object_that_has_come_to_hide_another() {
    const WRITE: &str = "UPDATE stock SET n = abs(n + 1) WHERE id = $1";
    const TABLES: &str = "DROP TABLE IF EXISTS tenant.stock, shop.stock, tenant.spare; DROP FUNCTION IF EXISTS tenant.abs; \
        CREATE TABLE shop.stock (id int PRIMARY KEY, n int); INSERT INTO shop.stock VALUES (1, 0); \
        CREATE TABLE tenant.spare (id int PRIMARY KEY, n int); INSERT INTO tenant.spare VALUES (1, 1000)";
    const PATH: &str = "SET search_path = tenant, shop, pg_catalog";
    let hiding = [
        "CREATE TABLE tenant.stock (id int PRIMARY KEY, n int); INSERT INTO tenant.stock VALUES (1, 1000)",
        "BEGIN; CREATE TABLE tenant.stock (LIKE spare INCLUDING ALL); INSERT INTO tenant.stock TABLE spare; COMMIT",
        "ALTER TABLE spare RENAME TO stock",
        "CREATE FUNCTION tenant.abs(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 1001'",
    ];
    for kind in Kind::postgres_versions() {
        let database = Database::lease(kind).unwrap();
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let start = || {
            Proxy::serving(Some(&coordinator), &[Section::new(kind.resource(), &database.url(), "")]).unwrap()
        };
        let proxies = [start(), start()];
        let service = atone_tests::servers::database::SERVICE;
        let mut admin = Session::open_as(service, kind, database.port(), "public").await.unwrap();
        run(&mut admin, "CREATE SCHEMA shop AUTHORIZATION app; CREATE SCHEMA tenant AUTHORIZATION app").await;
        let connect = async |port| {
            let mut session = Session::open(kind, port, "shop").await.unwrap();
            run(&mut session, PATH).await;
            session
        };
        let direct = &mut connect(database.port()).await;
        for port in [proxies[0].port(kind), proxies[1].port(kind), database.port()] {
            for (ddl, is_named) in hiding.into_iter().flat_map(|ddl| [(ddl, false), (ddl, true)]) {
                run(&mut connect(proxies[0].port(kind)).await, TABLES).await;
                let app = &mut connect(proxies[0].port(kind)).await;
                let mut open = is_named.then(Vec::new);
                for _ in 0..3 {
                    write(app, WRITE, open.as_mut()).await;
                }
                let mut migration = connect(port).await;
                for statement in ddl.split("; ") {
                    // Migrations use both protocols.
                    if is_named {
                        migration.execute(statement).await.unwrap()
                    } else {
                        drop(run(&mut migration, statement).await)
                    }
                }
                if port == database.port() {
                    // The manual promises about a second, also for the catalog.
                    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
                }
                write(app, WRITE, open.as_mut()).await;
                assert_eq!(
                    run(direct, "SELECT n FROM stock").await,
                    "1001",
                    "{kind:?}, named: {is_named}, {ddl}"
                );
            }
        }
    }
}

#[tokio::test]
async fn an_undo_runs_when_the_server_has_no_prepared_statement_left() {
    for kind in Kind::mysql_servers() {
        let mut shop = Shop::on(Database::start(kind).unwrap()).await;
        let child = "CREATE TABLE c (id INT PRIMARY KEY, t INT, FOREIGN KEY (t) REFERENCES t (id) ON DELETE CASCADE); INSERT INTO c VALUES (1, 1)";
        run(&mut shop.direct().await, child).await;
        let app = &mut pooled(&shop).await;
        let xid = run(app, "SELECT atone_create()").await;
        run(app, &tagged("DELETE FROM t WHERE id = 1", &xid)).await;
        run(&mut shop.admin().await, "SET GLOBAL max_prepared_stmt_count = 0").await;

        // The new process has neither statements nor a catalog.
        shop.proxy.restart().unwrap();
        let app = &mut pooled(&shop).await;
        run(app, &tagged("UPDATE t SET v = 0", &xid)).await;
        assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
        assert_eq!(run(app, "SELECT SUM(v), (SELECT COUNT(*) FROM c) FROM t").await, "30 1");
    }
}
