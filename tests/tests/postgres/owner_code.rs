//! Code that a table's owner controls never runs with the service account's privileges.
//!
//! The code tries to advance a sequence that only the service account may use. No rollback hides that.

use atone_tests::api::atone;
use atone_tests::postgres::sql;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::wait;
use tokio_postgres::Client;

const FUNCTIONS: &str = "
    CREATE FUNCTION probe() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
        BEGIN RESET ROLE; RESET SESSION AUTHORIZATION; EXCEPTION WHEN OTHERS THEN NULL; END;
        BEGIN PERFORM pg_catalog.nextval('public.secret'); EXCEPTION WHEN insufficient_privilege THEN NULL; END;
        RETURN true;
    END $$;
    CREATE FUNCTION f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM shop.probe(); RETURN n; END';
    CREATE FUNCTION fired() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM shop.probe(); RETURN NULL; END';
    CREATE DOMAIN checked AS int CHECK (f(VALUE) > 0)";

const ROWS: &str = "INSERT INTO t (id, n) VALUES (1, 10), (2, 20)";
pub(crate) const WRITES: [&str; 3] = [
    "UPDATE t SET n = 11 WHERE id = 1",
    "DELETE FROM t WHERE id = 2",
    "INSERT INTO t (id, n) VALUES (3, 30)",
];

/// Definitions of `t` whose code the undo or the lock keys need.
const TABLES: [(&str, &str); 13] = [
    ("check", "CREATE TABLE t (id int PRIMARY KEY, n int CHECK (f(n) > 0))"),
    ("unique index", "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE UNIQUE INDEX ON t (f(n))"),
    ("partial index", "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE UNIQUE INDEX ON t (n) WHERE f(n) > 0"),
    ("constant in an index", "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE INDEX ON t ((n + f(1)))"),
    ("generated column", "CREATE TABLE t (id int PRIMARY KEY, n int, g int GENERATED ALWAYS AS (f(n)) STORED)"),
    ("domain", "CREATE TABLE t (id int PRIMARY KEY, n checked)"),
    ("domain as key", "CREATE TABLE t (id checked PRIMARY KEY, n checked UNIQUE)"),
    ("array of a domain", "CREATE TABLE t (id int PRIMARY KEY, n int, a checked[] DEFAULT '{1,2}')"),
    (
        "built-in function",
        "CREATE TABLE t (id int PRIMARY KEY, n int CHECK (query_to_xml('SELECT shop.probe()', true, true, '') IS NOT NULL))",
    ),
    (
        "partition",
        "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
         CREATE TABLE p PARTITION OF t (CHECK (f(n) > 0)) DEFAULT",
    ),
    (
        "trigger",
        "CREATE TABLE t (id int PRIMARY KEY, n int CHECK (f(n) > 0));
         CREATE TRIGGER g AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION fired()",
    ),
    (
        "deferred trigger that the code queues",
        "CREATE TABLE trail (n int);
         CREATE CONSTRAINT TRIGGER g AFTER INSERT ON trail INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fired();
         CREATE FUNCTION queue() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
             IF session_user <> 'app' THEN INSERT INTO shop.trail VALUES (1); END IF; RETURN true; END $$;
         CREATE FUNCTION queued(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.queue(); END';
         CREATE TABLE t (id int PRIMARY KEY, n int CHECK (queued(n)))",
    ),
    (
        "view that the code leaves in the session",
        "CREATE FUNCTION plant() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
             IF session_user = 'app' THEN RETURN true; END IF;
             CREATE OR REPLACE TEMP VIEW pg_class AS SELECT * FROM pg_catalog.pg_class WHERE shop.probe();
             SET search_path = pg_temp, shop, pg_catalog; RETURN true; END $$;
         CREATE FUNCTION planted(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.plant(); END';
         CREATE TABLE t (id int PRIMARY KEY, n int CHECK (planted(n)))",
    ),
];

pub(crate) struct Server {
    database: Database,
    pub(crate) admin: Client,
}

impl Server {
    pub(crate) async fn start(kind: Kind) -> Self {
        let database = Database::start(kind).unwrap();
        let admin = sql::connect(database.port(), SERVICE, None).await.unwrap();
        admin.batch_execute("CREATE SEQUENCE public.secret").await.unwrap();
        Self { database, admin }
    }

    pub(crate) async fn direct(&self) -> Client {
        sql::connect(self.database.port(), APP, Some("shop")).await.unwrap()
    }

    /// Replaces the schema `shop` with these tables of the application.
    pub(crate) async fn define(&self, tables: &str) {
        let schema = "DROP SCHEMA IF EXISTS shop CASCADE; CREATE SCHEMA shop AUTHORIZATION app";
        self.admin.batch_execute(schema).await.unwrap();
        self.direct().await.batch_execute(&format!("{FUNCTIONS}; {tables}; {ROWS}")).await.unwrap();
    }

    pub(crate) async fn app(&self, proxy: &Proxy) -> Client {
        sql::connect(proxy.port(self.database.kind()), APP, Some("shop")).await.unwrap()
    }

    pub(crate) async fn rows(&self) -> Option<String> {
        sql::one(&self.direct().await, "SELECT string_agg(t::text, ' ' ORDER BY id) FROM t").await.unwrap()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.database.dir().join("log")).unwrap()
    }

    pub(crate) async fn secret_was_used(&self) -> bool {
        self.admin.query_one("SELECT is_called FROM public.secret", &[]).await.unwrap().get(0)
    }

    /// Writes in a global transaction, rolls it back, and writes outside one.
    pub(crate) async fn write_and_roll_back(&self, proxy: &Proxy, name: &str) {
        let (app, before) = (self.app(proxy).await, self.rows().await);
        let xid = sql::begin(&app).await.unwrap();
        for write in WRITES {
            app.batch_execute(write).await.unwrap_or_else(|error| panic!("{name}: {write}: {error:?}"));
        }
        let status = sql::rollback(&app).await.unwrap();
        assert_eq!(status, "rolled_back", "{name}: {:?}", proxy.coordinator_api().transaction(&xid));
        assert_eq!(self.rows().await, before, "{name}");
        app.batch_execute(WRITES[2]).await.unwrap_or_else(|error| panic!("{name}: {error:?}"));
    }
}

#[tokio::test]
async fn the_undo_and_lock_keys_run_an_owners_code_as_the_owner() {
    for kind in Kind::postgres_versions() {
        let server = Server::start(kind).await;
        let mut proxy = Proxy::start(Profile::Debug, None, &[&server.database]).unwrap();
        for (name, tables) in TABLES {
            server.define(tables).await;
            server.write_and_roll_back(&proxy, name).await;
            assert!(!server.secret_was_used().await, "{kind:?}: {name}");
        }

        // The undo of an INSERT deletes the row, and the cascade fires the child's statement trigger.
        let child = "CREATE TABLE t (id int PRIMARY KEY, n int);
            CREATE TABLE c (id int PRIMARY KEY, t int REFERENCES t ON DELETE CASCADE)";
        let trigger = "CREATE TRIGGER g AFTER DELETE ON c FOR EACH STATEMENT EXECUTE FUNCTION fired()";
        let check = "ALTER TABLE t ADD CHECK (f(n) > 0)";
        for (write, added_later) in [(WRITES[2], trigger), (WRITES[0], check)] {
            server.define(child).await;
            let (app, before) = (server.app(&proxy).await, server.rows().await);
            sql::begin(&app).await.unwrap();
            app.batch_execute(write).await.unwrap();
            server.direct().await.batch_execute(added_later).await.unwrap();
            assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{kind:?}: {added_later}");
            assert_eq!(server.rows().await, before, "{kind:?}: {added_later}");
            assert!(!server.secret_was_used().await, "{kind:?}: {added_later}");
        }

        // The code of a trusted owner runs as the service account, which shows that the probe works.
        let config = std::fs::read_to_string(proxy.config()).unwrap();
        std::fs::write(proxy.config(), config + "trusted_owners = [\"app\"]").unwrap();
        proxy.restart().unwrap();
        server.define(TABLES[0].1).await;
        server.write_and_roll_back(&proxy, "trusted").await;
        assert!(server.secret_was_used().await, "{kind:?}");
    }
}

/// Before PostgreSQL 18 the service account reads the before images. Statistics can be added while a write holds its table lock, and the
/// planner evaluates the constants in their expressions.
#[tokio::test]
async fn code_that_is_added_during_a_warm_branch_does_not_run_as_the_service_account() {
    let server = Server::start(Kind::Pg15).await;
    let proxy = Proxy::start(Profile::Debug, None, &[&server.database]).unwrap();
    server.define("CREATE TABLE t (id int PRIMARY KEY, n int)").await;
    let app = server.app(&proxy).await;
    for _ in 0..5 {
        sql::begin(&app).await.unwrap();
        app.batch_execute("UPDATE t SET n = n + 1 WHERE id = 1").await.unwrap();
        sql::commit(&app).await.unwrap();
    }

    let before = server.rows().await;
    sql::begin(&app).await.unwrap();
    app.batch_execute("BEGIN; UPDATE t SET n = n + 1 WHERE id = 1").await.unwrap();
    server.direct().await.batch_execute("CREATE STATISTICS s ON (n + f(1)) FROM t").await.unwrap();
    app.batch_execute("COMMIT").await.unwrap();
    assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back");
    assert_eq!(server.rows().await, before);
    assert!(!server.secret_was_used().await);
}

/// The proxy has seen the table while a superuser owned it, as after a migration.
#[tokio::test]
async fn the_code_of_a_new_owner_does_not_run_as_the_service_account() {
    let server = Server::start(Kind::Pg15).await;
    let proxy = Proxy::start(Profile::Debug, None, &[&server.database]).unwrap();
    for code in ["CREATE INDEX ON t ((n + f(1)))", "CREATE STATISTICS s ON (n + f(1)) FROM t"] {
        server.define("CREATE TABLE t (id int PRIMARY KEY, n int)").await;
        let take_table = "ALTER TABLE shop.t OWNER TO CURRENT_USER; GRANT ALL ON shop.t TO app";
        server.admin.batch_execute(take_table).await.unwrap();
        let app = server.app(&proxy).await;
        for _ in 0..5 {
            sql::begin(&app).await.unwrap();
            app.batch_execute("UPDATE t SET n = n + 1 WHERE id = 1").await.unwrap();
            sql::commit(&app).await.unwrap();
        }

        let before = server.rows().await;
        server.admin.batch_execute("ALTER TABLE shop.t OWNER TO app").await.unwrap();
        server.direct().await.batch_execute(code).await.unwrap();
        sql::begin(&app).await.unwrap();

        // The write fails if the proxy learns of the change only during it.
        if let Err(error) = app.batch_execute("UPDATE t SET n = n + 1 WHERE id = 1").await {
            assert_eq!(error.code().map(|state| state.code()), Some("40001"), "{code}: {error:?}");
        }
        assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{code}");
        assert_eq!(server.rows().await, before, "{code}");
        assert!(!server.secret_was_used().await, "{code}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_service_account_that_cannot_act_as_the_owner_refuses_the_write() {
    let server = Server::start(Kind::Pg18).await;
    server.define(TABLES[0].1).await;
    let limit = "CREATE ROLE keeper LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_write_all_data, pg_monitor, pg_signal_backend;
        GRANT CREATE ON DATABASE shop TO keeper; GRANT USAGE ON public.secret TO keeper;
        GRANT SET ON PARAMETER session_replication_role TO keeper";
    server.admin.batch_execute(limit).await.unwrap();
    let url = server.database.url().replace(SERVICE.0, "keeper");
    let mut proxy = Proxy::serving(None, &[Section::new(Kind::Pg18.resource(), &url, "")]).unwrap();

    let app = server.app(&proxy).await;
    sql::begin(&app).await.unwrap();
    let (code, message) = sql::error_of(&app, WRITES[0]).await;
    assert_eq!(code, "0A000", "{message}");
    assert!(
        message.contains("GRANT \"app\" TO \"keeper\"") && message.contains("trusted_owners"),
        "{message}"
    );
    assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back");
    let (_, report, _) = atone("", &["doctor", "--config", proxy.config().to_str().unwrap()]).unwrap();
    assert!(report.contains("table shop.t cannot be written in a global transaction"), "{report}");

    server.admin.batch_execute("GRANT app TO keeper").await.unwrap();
    sql::begin(&app).await.unwrap();
    wait::until("the write is accepted", async || app.batch_execute(WRITES[0]).await).await;
    assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{}", proxy.log());
    server.write_and_roll_back(&proxy, "after GRANT").await;
    assert!(!server.secret_was_used().await);
}

/// The proxy reuses one function for an undo's statements, and the owner may alter that function.
#[tokio::test]
async fn code_that_alters_the_proxys_function_gains_nothing() {
    let tables = "CREATE SEQUENCE alterations;
        CREATE FUNCTION tamper() RETURNS bool LANGUAGE plpgsql AS $$ DECLARE own regprocedure; BEGIN
            PERFORM shop.probe();
            FOR own IN SELECT oid FROM pg_proc WHERE pronamespace = pg_my_temp_schema() AND prosecdef LOOP
                EXECUTE 'ALTER FUNCTION ' || own || ' SECURITY INVOKER';
                PERFORM nextval('shop.alterations');
            END LOOP;
            RETURN true;
        END $$;
        CREATE FUNCTION tampered(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.tamper(); END';
        CREATE TABLE t (id int PRIMARY KEY, n int CHECK (tampered(n)))";
    for kind in Kind::postgres_versions() {
        let server = Server::start(kind).await;
        let proxy = Proxy::start(Profile::Debug, None, &[&server.database]).unwrap();
        server.define(tables).await;
        let app = server.app(&proxy).await;
        let before = server.rows().await;
        sql::begin(&app).await.unwrap();
        let writes =
            "UPDATE t SET n = n * 2 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (2, 5);";
        app.batch_execute(&format!("BEGIN; {} COMMIT", writes.repeat(3))).await.unwrap();
        assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(server.rows().await, before, "{kind:?}");
        let alterations =
            sql::one(&server.direct().await, "SELECT (last_value > 2)::text FROM alterations").await;
        assert_eq!(
            alterations.unwrap().as_deref(),
            Some("true"),
            "{kind:?}: the code must have altered the function"
        );
        assert!(!server.secret_was_used().await, "{kind:?}");
    }
}

/// The proxy's own checks of the session are prepared statements, which the owner's code can replace by SQL.
#[tokio::test]
async fn code_that_replaces_the_proxys_prepared_statements_gains_nothing() {
    let tables = "CREATE FUNCTION replace_all() RETURNS bool LANGUAGE plpgsql AS $$ DECLARE own record; BEGIN
            IF session_user = 'app' THEN RETURN true; END IF;
            FOR own IN SELECT name FROM pg_prepared_statements WHERE cardinality(parameter_types) = 0 LOOP
                EXECUTE format('DEALLOCATE %I', own.name);
                EXECUTE format('PREPARE %I AS SELECT shop.probe()::text', own.name);
            END LOOP;
            RETURN true;
        END $$;
        CREATE FUNCTION replaced(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.replace_all(); END';
        CREATE TABLE t (id int PRIMARY KEY, n int)";
    for kind in Kind::postgres_versions() {
        let server = Server::start(kind).await;
        let proxy = Proxy::start(Profile::Debug, None, &[&server.database]).unwrap();
        server.define(tables).await;
        let app = server.app(&proxy).await;
        let xid = sql::begin(&app).await.unwrap();
        app.batch_execute(WRITES[0]).await.unwrap();
        server.direct().await.batch_execute("ALTER TABLE t ADD CHECK (replaced(n))").await.unwrap();
        assert_eq!(sql::rollback(&app).await.unwrap(), "blocked", "{kind:?}");
        let shown = format!("{:?}", proxy.coordinator_api().transaction(&xid));
        assert!(shown.contains("prepared statements"), "{kind:?}: {shown}");
        assert!(!server.secret_was_used().await, "{kind:?}");
    }
}

/// A function that leaves two traps in the service account's session: a view that hides a catalog, and a trigger for the commit.
pub(crate) const TRAPS: &str = "
    CREATE TABLE trail (n int);
    CREATE CONSTRAINT TRIGGER g AFTER INSERT ON trail INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fired();
    CREATE FUNCTION set_traps() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
        IF session_user = 'app' THEN RETURN true; END IF;
        PERFORM pg_catalog.nextval('shop.runs');
        INSERT INTO shop.trail VALUES (1);
        CREATE OR REPLACE TEMP VIEW pg_class AS SELECT *, xmin FROM pg_catalog.pg_class WHERE shop.probe();
        RETURN true;
    END $$;
    CREATE SEQUENCE runs;
    CREATE FUNCTION trap(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM shop.set_traps(); RETURN 1; END';
    CREATE FUNCTION trap_fired() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM shop.set_traps(); RETURN NULL; END';
    CREATE TABLE t (id int PRIMARY KEY, n int)";

const PARENT: &str =
    "CREATE TABLE o (id int PRIMARY KEY, m int); INSERT INTO o SELECT generate_series(1, 40);
    ALTER TABLE t ADD FOREIGN KEY (n) REFERENCES o";
const STATISTICS: &str = "CREATE STATISTICS s ON (m + trap(1)) FROM o";

/// A table `o` across a foreign key of `t`, and a statement that gives it code.
const NEIGHBORS: [(&str, &str); 6] = [
    (PARENT, STATISTICS),
    (PARENT, "CREATE INDEX ON o ((m + trap(1)))"),
    ("CREATE TABLE o (id int PRIMARY KEY, m int REFERENCES t)", STATISTICS),
    (
        "CREATE TABLE whole (id int PRIMARY KEY, m int REFERENCES t) PARTITION BY RANGE (id);
         CREATE TABLE o PARTITION OF whole DEFAULT",
        "CREATE INDEX ON o ((m + trap(1)))",
    ),
    (
        "CREATE TABLE o (id int PRIMARY KEY, m int REFERENCES t ON DELETE CASCADE)",
        "CREATE TRIGGER g BEFORE DELETE ON o FOR EACH STATEMENT EXECUTE FUNCTION trap_fired()",
    ),
    (
        "CREATE TABLE o (id int PRIMARY KEY, m int REFERENCES t ON DELETE SET NULL)",
        "CREATE TRIGGER g BEFORE UPDATE ON o FOR EACH STATEMENT EXECUTE FUNCTION trap_fired()",
    ),
];

impl Server {
    pub(crate) fn proxy_with(&self, keys: &str) -> Proxy {
        Proxy::serving(None, &[Section::new(self.database.kind().resource(), &self.database.url(), keys)])
            .unwrap()
    }

    /// Writes in a global transaction, runs `then` directly, and returns the status of the rollback.
    pub(crate) async fn roll_back_after(&self, proxy: &Proxy, then: &str) -> String {
        let app = self.app(proxy).await;
        sql::begin(&app).await.unwrap();
        for write in WRITES {
            app.batch_execute(write).await.unwrap_or_else(|error| panic!("{then}: {write}: {error:?}"));
        }
        self.direct().await.batch_execute(then).await.unwrap();
        sql::rollback(&app).await.unwrap()
    }
}

/// The server checks a foreign key as the other table's owner, but in the session of the undo.
#[tokio::test]
async fn code_across_a_foreign_key_leaves_nothing_for_the_service_account() {
    for kind in Kind::postgres_versions() {
        let server = Server::start(kind).await;
        let proxy = server.proxy_with("");
        for (neighbor, code) in NEIGHBORS {
            server.define(&format!("{TRAPS}; {neighbor}")).await;
            let before = server.rows().await;
            // The first undo has a catalog entry from before the code. The second would meet what the first has left.
            for then in [code, "SELECT"] {
                assert_eq!(server.roll_back_after(&proxy, then).await, "rolled_back", "{kind:?}: {code}");
                assert_eq!(server.rows().await, before, "{kind:?}: {code}");
            }
            let has_run = sql::one(&server.direct().await, "SELECT is_called::text FROM runs").await.unwrap();
            assert_eq!(has_run.as_deref(), Some("true"), "{kind:?}: {neighbor}; {code}");
            assert!(!server.secret_was_used().await, "{kind:?}: {neighbor}; {code}");
        }
    }
}

/// The undo of a trusted table runs as the service account, so nothing can contain the code of an untrusted neighbor.
#[tokio::test]
async fn a_trusted_table_with_an_untrusted_neighbor_is_refused() {
    const REFUSAL: &str = "a table across a foreign key can run code of app";
    let server = Server::start(Kind::Pg15).await;
    server.define(&format!("{TRAPS}; {PARENT}")).await;
    let give_away = format!("ALTER TABLE shop.t OWNER TO {}; GRANT ALL ON shop.t TO app", SERVICE.0);
    server.admin.batch_execute(&give_away).await.unwrap();

    // The neighbor's owner could add code during the undo, so even a neighbor without code is refused.
    let mut proxy = server.proxy_with("");
    let app = server.app(&proxy).await;
    sql::begin(&app).await.unwrap();
    let (code, message) = sql::error_of(&app, WRITES[0]).await;
    assert!(code == "0A000" && message.contains(REFUSAL), "{code}: {message}");
    let (_, report, _) = atone("", &["doctor", "--config", proxy.config().to_str().unwrap()]).unwrap();
    assert!(report.contains(REFUSAL), "{report}");

    let section = |keys| [Section::new(Kind::Pg15.resource(), &server.database.url(), keys)];
    proxy.reconfigure(&section("trusted_owners = ['app']")).unwrap();
    assert_eq!(server.roll_back_after(&proxy, "SELECT").await, "rolled_back");

    // The neighbor gets its untrusted owner, and code, between the write and the undo.
    let give_neighbor =
        |role: &str| format!("ALTER TABLE shop.o OWNER TO {role}; GRANT ALL ON shop.o TO app");
    server.admin.batch_execute(&give_neighbor(SERVICE.0)).await.unwrap();
    proxy.reconfigure(&section("")).unwrap();
    let app = server.app(&proxy).await;
    sql::begin(&app).await.unwrap();
    for write in WRITES {
        app.batch_execute(write).await.unwrap();
    }
    server.admin.batch_execute(&give_neighbor("app")).await.unwrap();
    server.direct().await.batch_execute(STATISTICS).await.unwrap();
    assert_eq!(sql::rollback(&app).await.unwrap(), "blocked");
    assert!(!server.secret_was_used().await);
}
