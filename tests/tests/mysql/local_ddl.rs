//! TRUNCATE, DROP and ALTER outside global transactions wait until the table has no global locks, or fail. An
//! undo therefore finds its table unchanged.

use crate::case::impatient_schema;
use atone_tests::fixture::Schema;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy, atone::Section};
use atone_tests::session::Session;
use atone_tests::sql;
use atone_tests::wait::until;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT, w INT, KEY by_w (w));
INSERT INTO t VALUES (1, 10, 0), (2, 20, 0);
CREATE TABLE other (id INT PRIMARY KEY, v INT);
INSERT INTO other VALUES (1, 1);
";

const HELD: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

async fn holder(schema: &Schema<'_>, kind: Kind) -> Conn {
    let mut conn = schema.app(kind).await;
    sql::begin(&mut conn).await.unwrap();
    conn.query_drop(HELD).await.unwrap();
    conn
}

#[tokio::test]
async fn a_table_with_locked_rows_cannot_be_altered() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("tables_stay", TABLES).await;
        let before = schema.dump(kind).await;
        let mut taking = vec![
            "TRUNCATE t".to_owned(),
            "TRUNCATE TABLE other; TRUNCATE TABLE t;".to_owned(),
            "DROP TABLE other, t".to_owned(),
            "RENAME TABLE t TO t2".to_owned(),
            format!("ALTER TABLE {}.t ADD extra INT UNIQUE", sql::quoted(&schema.name)),
            "ALTER TABLE t DROP COLUMN w, ADD INDEX (v)".to_owned(),
            "CREATE UNIQUE INDEX u ON t (v)".to_owned(),
            "CREATE TRIGGER fires AFTER DELETE ON t FOR EACH ROW SET @x = 1".to_owned(),
            "CREATE TRIGGER fires AFTER DELETE ON t FOR EACH ROW BEGIN SET @x = 1; SET @y = 2; END"
                .to_owned(),
            "DROP INDEX by_w ON t".to_owned(),
            format!("DROP DATABASE {}", sql::quoted(&schema.name)),
            "LOCK TABLES t WRITE | TRUNCATE t".to_owned(),
            "BEGIN | INSERT INTO other VALUES (7, 7) | TRUNCATE t".to_owned(),
        ];
        if kind == Kind::Maria {
            taking.push("CREATE OR REPLACE TABLE t (id INT)".to_owned());
        }
        for text in taking {
            let mut holder = holder(&schema, kind).await;
            let mut other = schema.app(kind).await;
            other.query_drop("SET @atone_lock_wait_ms = 100").await.unwrap();
            let mut reported = Default::default();
            for statement in text.split(" | ") {
                reported = sql::error_of(&mut other, statement).await;
            }
            assert_eq!(reported.0, 1205, "{kind:?}: {text}: {reported:?}");
            drop(other);
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {text}");
            if text.contains("TABLE other;") {
                let mut direct = schema.direct(kind).await;
                direct.query_drop("INSERT INTO other VALUES (1, 1)").await.unwrap();
            }
            if text.contains("VALUES (7") {
                let mut direct = schema.direct(kind).await;
                direct.query_drop("DELETE FROM other WHERE id = 7").await.unwrap();
            }
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {text}");
        }
    }
}

/// The proxy cannot ask for the tables of these schemas by name. It then waits for the whole server, so the test has its own.
#[tokio::test]
async fn a_schema_whose_tables_are_unknown_is_not_dropped_under_a_locked_row() {
    for kind in Kind::mysql_servers() {
        let database = Database::lease(kind).unwrap();
        let proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
        let mut admin = sql::connect(database.port(), SERVICE, None).await.unwrap();
        for name in ["shop_é", "shop_o'brien"] {
            let create = format!(
                "CREATE DATABASE `{name}`; GRANT ALL ON `{name}`.* TO app; \
                 CREATE TABLE `{name}`.t (id INT PRIMARY KEY, v INT); INSERT INTO `{name}`.t VALUES (1, 10)"
            );
            admin.query_drop(create).await.unwrap();
            let mut holder = sql::connect_app(proxy.port(kind), name).await.unwrap();
            sql::begin(&mut holder).await.unwrap();
            holder.query_drop(HELD).await.unwrap();

            let mut other = sql::connect(proxy.port(kind), APP, None).await.unwrap();
            let drop_schema = format!("DROP DATABASE `{name}`");
            other.query_drop("SET @atone_lock_wait_ms = 100").await.unwrap();
            let reported = sql::error_of(&mut other, &drop_schema).await;
            assert_eq!(reported.0, 1205, "{kind:?}: {name}: {reported:?}");
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {name}");
            other.query_drop("SET @atone_lock_wait_ms = NULL").await.unwrap();
            other.query_drop(&drop_schema).await.unwrap();
        }
    }
}

#[tokio::test]
async fn other_tables_and_harmless_ddl_do_not_wait() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("tables_free", TABLES).await;
        let mut holder = holder(&schema, kind).await;
        let mut other = schema.app(kind).await;
        for text in [
            "ALTER TABLE t ADD INDEX (v)",
            "CREATE INDEX i ON t (w, v)",
            "ALTER TABLE other ADD extra INT",
            "CREATE TEMPORARY TABLE mine (id INT)",
            "ALTER TABLE mine ADD v INT",
            "TRUNCATE mine",
            "DROP TEMPORARY TABLE mine",
            "TRUNCATE other",
            "DROP TABLE IF EXISTS nothing",
        ] {
            let reported = sql::error_of(&mut other, text).await;
            assert_eq!(reported.0, 0, "{kind:?}: {text}: {reported:?}");
        }
        let notes: Vec<(String, u16, String)> = other.query("SHOW WARNINGS").await.unwrap();
        assert_eq!(notes.len(), 1, "{kind:?}: {notes:?}");
        let reported = sql::error_of(&mut other, "DROP TABLE other, nothing").await;
        assert_eq!(reported.0, 1051, "{kind:?}: {reported:?}");
        let locked = sql::error_of(&mut other, "UPDATE t SET v = v WHERE id = 2").await;
        assert_eq!(locked.0, 0, "{kind:?}: no table is left locked: {locked:?}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// A statement that is killed while the proxy waits for its table does not run.
#[tokio::test]
async fn a_statement_killed_while_waiting_does_not_run() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("tables_vain", TABLES).await;
        let before = schema.dump(kind).await;
        let mut holder = schema.tagging(kind).await;
        holder.begin_global().await.unwrap();
        for statement in ["BEGIN", HELD] {
            holder.query_drop(statement).await.unwrap();
        }
        let mut other = schema.app(kind).await;
        other.query_drop("SET lock_wait_timeout = 20").await.unwrap();
        let waiting = tokio::spawn(async move { sql::error_of(&mut other, "TRUNCATE t").await });
        let mut direct = schema.direct(kind).await;
        let query = "SELECT ID FROM information_schema.PROCESSLIST \
            WHERE STATE LIKE 'Waiting for table metadata lock%' AND DB = DATABASE()";
        let id = until("the statement waits for the table", async || {
            direct.query_first::<u64, _>(query).await.unwrap().ok_or("nobody waits")
        })
        .await;
        direct.query_drop(format!("KILL QUERY {id}")).await.unwrap();
        let reported = waiting.await.unwrap();
        assert_eq!(reported.0, 1317, "{kind:?}: {reported:?}");
        holder.query_drop("COMMIT").await.unwrap();
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

/// The holder's local transaction is still open when the statement arrives, so it has no global lock yet.
#[tokio::test]
async fn a_local_transaction_under_way_is_waited_for_as_well() {
    for kind in Kind::mysql_servers() {
        for (text, end) in [("TRUNCATE t", "committed"), ("ALTER TABLE t DROP COLUMN w", "rolled_back")] {
            let schema = impatient_schema("tables_drain", TABLES).await;
            let mut holder = schema.tagging(kind).await;
            let before = holder.one("SELECT SUM(v) FROM t").await.unwrap();
            let xid = holder.begin_global().await.unwrap();
            for statement in ["BEGIN", HELD] {
                holder.query_drop(statement).await.unwrap();
            }
            let mut other = schema.app(kind).await;
            other.query_drop("SET @atone_lock_wait_ms = 60000").await.unwrap();
            let waiting = tokio::spawn(async move { sql::error_of(&mut other, text).await });
            until("the statement waits for the table", async || {
                let (_, waits) = schema.fixture.api().get_text("/v1/waits").unwrap();
                waits.contains("tables_drain.t").then_some(()).ok_or(waits)
            })
            .await;
            holder.query_drop("COMMIT").await.unwrap();
            match end {
                "committed" => assert_eq!(holder.commit_global().await.unwrap(), end),
                _ => assert_eq!(holder.roll_back_global().await.unwrap(), end),
            }
            schema.wait_until_idle(&xid).await;
            let reported = waiting.await.unwrap();
            assert_eq!(reported.0, 0, "{kind:?}: {text}: {reported:?}");
            let left = holder.one("SELECT SUM(v) FROM t").await.unwrap();
            assert_eq!(left, before.filter(|_| end == "rolled_back"), "{kind:?}: {text}");
        }
    }
}

/// Another test can make the proxy cache a schema that is half created. `Schema::prepare` must discard that.
#[tokio::test]
async fn a_trigger_of_a_recreated_test_schema_is_known_at_once() {
    let tables = format!("{TABLES}CREATE VIEW tv AS SELECT * FROM t;\n");
    let trigger = "CREATE TRIGGER noted AFTER UPDATE ON other FOR EACH ROW UPDATE t SET v = 0";
    let schema = impatient_schema("ddl_recreated", &tables).await;
    for kind in Kind::mysql_servers() {
        // A write through a view loads the dependencies of all tables.
        schema.app(kind).await.query_drop("UPDATE tv SET v = 2").await.unwrap();
        schema.prepare(kind, &format!("{tables}{trigger}")).await.unwrap();
        let mut holder = schema.tagging(kind).await;
        holder.begin_global().await.unwrap();
        holder.query_drop("UPDATE t SET v = 5 WHERE id = 1").await.unwrap();
        let (code, message) = sql::error_of(&mut schema.app(kind).await, "UPDATE other SET v = 2").await;
        assert_eq!(code, 1205, "{kind:?}: {message}");
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// The link to the database is held, so the proxy's KILL does not reach the statement.
#[tokio::test]
#[ignore = "extended tier"]
async fn ddl_keeps_its_fence_after_its_session_is_killed() {
    let kind = Kind::Maria;
    let database = Database::lease(kind).unwrap();
    let mut dba = Session::open_as(SERVICE, kind, database.port(), "mysql").await.unwrap();
    for statement in ["CREATE DATABASE shop", "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)"] {
        dba.query(statement).await.unwrap();
    }
    let link = Forwarder::to(database.port()).unwrap();
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let section = Section::new(kind.resource(), &Database::url_at(kind, link.port()), "");
    let proxy = Proxy::serving(Some(&coordinator), &[section]).unwrap();
    let await_other_holder = async |previous: &str| {
        until("the fence has another holder", async || {
            let locks = coordinator.api().locks("table=shop.t").unwrap();
            let holder = locks.first().and_then(|lock| lock["xid"].as_str()).unwrap_or_default().to_owned();
            if holder == previous { Err(holder) } else { Ok(holder) }
        })
        .await
    };

    for ddl in ["TRUNCATE t", "ALTER TABLE t DROP v"] {
        // The open transaction makes the DDL wait in the server.
        dba.query("BEGIN").await.unwrap();
        dba.query("SELECT id FROM shop.t").await.unwrap();
        let mut app = Session::open(kind, proxy.port(kind), "shop").await.unwrap();
        let id = app.query("SELECT CONNECTION_ID()").await.unwrap().concat().concat();
        let running = tokio::spawn(async move { app.query(ddl).await });
        let holder = await_other_holder("").await;
        let state = format!("SELECT STATE FROM information_schema.PROCESSLIST WHERE ID = {id}");
        until("the DDL waits for its table", async || {
            let state = dba.query(&state).await.unwrap().concat().concat();
            if state.contains("metadata lock") { Ok(()) } else { Err(state) }
        })
        .await;

        link.hold(true);
        let kill = ["sessions", "kill", kind.resource(), &id];
        assert_eq!(atone_tests::api::atone(&coordinator.url(), &kill).unwrap().0, 0);
        let holder = await_other_holder(&holder).await;
        assert_ne!(holder, "", "{ddl}: the fence is renewed while the statement may run");

        link.hold(false);
        running.await.unwrap().unwrap_err();
        until("the fence is lifted", async || {
            let locks = coordinator.api().locks("table=shop.t").unwrap();
            if locks.is_empty() { Ok(()) } else { Err(locks) }
        })
        .await;
        dba.query("COMMIT").await.unwrap();
    }
}
