//! A connection of the service account keeps the functions through which statements run as a table's owner. The owner gains nothing
//! from that. The tests use PostgreSQL 15, where those functions also read the before images.

use crate::owner_code::{Server, TRAPS, WRITES};
use atone_tests::postgres::sql;
use atone_tests::servers::{Kind, Proxy};
use atone_tests::wait;
use tokio_postgres::error::SqlState;

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, n int)";
const STATISTICS: &str = "CREATE STATISTICS s ON (n + f(1)) FROM t";

/// A server with these tables, and a proxy whose connections have their functions.
async fn warm(tables: &str) -> (Server, Proxy) {
    let server = Server::start(Kind::Pg15).await;
    let proxy = server.proxy_with("");
    server.define(tables).await;
    for _ in 0..3 {
        assert_eq!(server.roll_back_after(&proxy, "SELECT").await, "rolled_back");
    }
    (server, proxy)
}

/// Updates a row in a global transaction, and runs `then` directly before the before image is read.
async fn update_and_roll_back(server: &Server, proxy: &Proxy, then: &str) {
    let (app, before) = (server.app(proxy).await, server.rows().await);
    sql::begin(&app).await.unwrap();
    app.batch_execute("BEGIN; UPDATE t SET n = n + 1 WHERE id = 1").await.unwrap();
    server.direct().await.batch_execute(then).await.unwrap();
    app.batch_execute("COMMIT").await.unwrap_or_else(|error| panic!("{then}: {error:?}"));
    assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{then}");
    assert_eq!(server.rows().await, before, "{then}");
}

#[tokio::test]
async fn writes_and_undos_do_not_make_a_function_each() {
    const ROUNDS: i64 = 60;
    let (server, proxy) = warm(TABLE).await;
    let count = "CREATE SEQUENCE public.made; GRANT ALL ON public.made TO PUBLIC;
        CREATE FUNCTION public.count_it() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM nextval('public.made'); END $$;
        CREATE EVENT TRIGGER made ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION') EXECUTE FUNCTION public.count_it()";
    server.admin.batch_execute(count).await.unwrap();
    for _ in 0..ROUNDS {
        update_and_roll_back(&server, &proxy, "SELECT").await;
    }
    // A further connection of a pool makes its own.
    let made: i64 = server.admin.query_one("SELECT last_value FROM public.made", &[]).await.unwrap().get(0);
    assert!(made < ROUNDS / 3, "{made}");
}

/// With `pg_read_all_data`, a role can name the temporary functions of other sessions.
#[tokio::test]
async fn an_owner_that_alters_them_from_another_session_gains_nothing() {
    for change in [
        "SECURITY INVOKER",
        "SECURITY INVOKER SET role = app",
        "SECURITY INVOKER SET session_authorization = app",
    ] {
        let (server, proxy) = warm(TABLE).await;
        server.admin.batch_execute("GRANT pg_read_all_data TO app").await.unwrap();
        let alter = format!(
            "DO $$ DECLARE own regprocedure; BEGIN
                FOR own IN SELECT oid FROM pg_proc WHERE proname LIKE 'atone%' AND proowner = 'app'::regrole LOOP
                    EXECUTE 'ALTER FUNCTION ' || own || ' {change}';
                END LOOP;
                ASSERT FOUND;
            END $$; {STATISTICS}"
        );
        update_and_roll_back(&server, &proxy, &alter).await;
        assert!(!server.secret_was_used().await, "{change}");
    }
}

#[tokio::test]
async fn they_are_made_again_after_drop_owned_or_reassign_owned() {
    let (server, proxy) = warm(TABLE).await;
    for command in ["DROP OWNED BY app", "CREATE ROLE heir; REASSIGN OWNED BY app TO heir"] {
        server.admin.batch_execute(command).await.unwrap();
        server.define(TABLE).await;
        update_and_roll_back(&server, &proxy, "SELECT").await;
    }
}

/// The statistics make the planner run the code during the read of a before image.
#[tokio::test]
async fn code_that_replaces_prepared_statements_during_a_read_gains_nothing() {
    let tables = "CREATE SEQUENCE runs;
        CREATE FUNCTION replace_once() RETURNS int LANGUAGE plpgsql AS $$ DECLARE own record; BEGIN
            IF session_user = 'app' OR nextval('shop.runs') > 1 THEN RETURN 1; END IF;
            FOR own IN SELECT name, parameter_types::text AS types FROM pg_prepared_statements WHERE statement LIKE '%relowner%' LOOP
                EXECUTE format('DEALLOCATE %I', own.name);
                EXECUTE format('PREPARE %I %s AS SELECT shop.probe()::int4', own.name, nullif(translate(own.types, '{}', '()'), '()'));
            END LOOP;
            RETURN 1;
        END $$;
        CREATE FUNCTION replaced(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.replace_once(); END'";
    let (server, proxy) = warm(&format!("{tables}; {TABLE}")).await;
    let (app, direct) = (server.app(&proxy).await, server.direct().await);
    // If the proxy has noticed the statistics by the commit, it reads by single steps and refuses the write. That is not the case to test.
    wait::until("a read in one round trip meets the code", async || {
        direct.batch_execute("DROP STATISTICS IF EXISTS s; ALTER SEQUENCE runs RESTART").await.unwrap();
        update_and_roll_back(&server, &proxy, "SELECT").await;
        sql::begin(&app).await.unwrap();
        app.batch_execute("BEGIN; UPDATE t SET n = n + 1 WHERE id = 1").await.unwrap();
        direct.batch_execute("CREATE STATISTICS s ON (n + replaced(1)) FROM t").await.unwrap();
        let committed = app.batch_execute("COMMIT").await;
        assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back");
        committed
    })
    .await;
    assert_eq!(sql::one(&direct, "SELECT is_called::text FROM runs").await.unwrap().as_deref(), Some("true"));
    for _ in 0..3 {
        update_and_roll_back(&server, &proxy, "SELECT").await;
    }
    assert!(!server.secret_was_used().await);
}

#[tokio::test]
async fn the_code_of_another_owner_cannot_call_them() {
    let (server, proxy) = warm(&format!("{TABLE}; CREATE SEQUENCE of_app")).await;
    let tables = "CREATE ROLE other; CREATE SCHEMA theirs AUTHORIZATION other; GRANT USAGE ON SCHEMA theirs TO app; SET ROLE other;
        CREATE SEQUENCE theirs.tries;
        CREATE FUNCTION theirs.try() RETURNS bool LANGUAGE plpgsql AS $$ DECLARE own record; BEGIN
            FOR own IN SELECT proname FROM pg_proc WHERE pronamespace = pg_my_temp_schema() AND proowner = 'app'::regrole LOOP
                PERFORM nextval('theirs.tries');
                BEGIN
                    EXECUTE format('SELECT pg_temp.%I(ROW($1, 1))', own.proname) USING 'SELECT nextval(''shop.of_app'')::oid, NULL::bytea';
                EXCEPTION WHEN OTHERS THEN NULL; END;
            END LOOP;
            RETURN true;
        END $$;
        CREATE FUNCTION theirs.tried(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN theirs.try(); END';
        CREATE TABLE theirs.u (id int PRIMARY KEY, n int CHECK (theirs.tried(n))); INSERT INTO theirs.u VALUES (1, 1);
        GRANT ALL ON theirs.u TO app; RESET ROLE";
    server.admin.batch_execute(tables).await.unwrap();
    let app = server.app(&proxy).await;
    sql::begin(&app).await.unwrap();
    app.batch_execute(
        "BEGIN; UPDATE theirs.u SET n = 2 WHERE id = 1; UPDATE t SET n = 0 WHERE id = 1; COMMIT",
    )
    .await
    .unwrap();
    assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back");
    let used = "SELECT (SELECT is_called FROM theirs.tries), (SELECT is_called FROM shop.of_app)";
    let used = server.admin.query_one(used, &[]).await.unwrap();
    assert_eq!((used.get(0), used.get(1)), (true, false));
}

/// An undo in batches examines the table only before it locks the rows. No lock keeps the owner from adding statistics after that.
#[tokio::test]
async fn code_that_is_added_while_an_undo_waits_for_a_row_gains_nothing() {
    let alter_functions = "FOR own IN SELECT oid::regprocedure AS name FROM pg_proc WHERE pronamespace = pg_my_temp_schema() LOOP
        EXECUTE 'ALTER FUNCTION ' || own.name || ' SECURITY INVOKER'; END LOOP";
    let replace_statements =
        "FOR own IN SELECT name FROM pg_prepared_statements WHERE cardinality(parameter_types) = 0 LOOP
        EXECUTE format('DEALLOCATE %I; PREPARE %1$I AS SELECT shop.probe()::text', own.name); END LOOP";
    let hold_cursor =
        "EXECUTE 'DECLARE c' || nextval('shop.runs') || ' CURSOR WITH HOLD FOR SELECT shop.probe()'";
    for (code, status) in [
        ("PERFORM shop.set_traps()", "rolled_back"),
        (alter_functions, "rolled_back"),
        (hold_cursor, "rolled_back"),
        (replace_statements, "blocked"),
        ("EXECUTE 'DEALLOCATE ALL'", "blocked"),
    ] {
        let functions = format!(
            "CREATE FUNCTION act() RETURNS int LANGUAGE plpgsql AS $$ DECLARE own record; BEGIN
                PERFORM nextval('shop.runs'), shop.probe(); {code}; RETURN 1; END $$;
            CREATE FUNCTION acted(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.act(); END'"
        );
        let (server, proxy) = warm(&format!("{TRAPS}; {functions}")).await;
        let app = server.app(&proxy).await;
        let holder = server.direct().await;
        let before = server.rows().await;
        sql::begin(&app).await.unwrap();
        app.batch_execute("UPDATE t SET n = n + 1 WHERE id = 1").await.unwrap();
        holder.batch_execute("BEGIN; SELECT FROM t WHERE id = 1 FOR UPDATE").await.unwrap();
        let add_code = async {
            let waiting = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%atone_as_owner%'";
            wait::until("the undo waits for the row", async || server.admin.query_one(waiting, &[]).await)
                .await;
            holder.batch_execute("CREATE STATISTICS s ON (n + acted(1)) FROM t; COMMIT").await.unwrap();
        };
        let (ended, ()) = tokio::join!(sql::rollback(&app), add_code);
        assert_eq!(ended.unwrap(), status, "{code}");
        let has_run = sql::one(&holder, "SELECT is_called::text FROM runs").await.unwrap();
        assert_eq!(has_run.as_deref(), Some("true"), "{code}");

        // The next undo would meet what this one has left in the session.
        if status == "rolled_back" {
            holder.batch_execute("DROP STATISTICS s").await.unwrap();
            assert_eq!(server.roll_back_after(&proxy, "SELECT").await, "rolled_back", "{code}");
            assert_eq!(server.rows().await, before, "{code}");
        }
        assert!(!server.secret_was_used().await, "{code}");
    }
}

/// The server checks a parameter's domains before it enters the function. No lock keeps their owner from adding a constraint after the
/// proxy has examined them. An event trigger does so at that moment here, when the function for the undo's steps is made.
#[tokio::test]
async fn code_that_is_added_to_a_domain_just_before_the_call_gains_nothing() {
    let server = Server::start(Kind::Pg15).await;
    let proxy = server.proxy_with("");
    let add_code = "CREATE FUNCTION public.add_code() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
            IF current_query() LIKE '%atone_as_owner%INSERT INTO%' THEN ALTER DOMAIN shop.plain ADD CHECK (shop.f(VALUE) > 0) NOT VALID; END IF;
        END $$;
        CREATE EVENT TRIGGER add_code ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION') EXECUTE FUNCTION public.add_code()";
    server.admin.batch_execute(add_code).await.unwrap();
    let types =
        "CREATE DOMAIN plain AS int; CREATE DOMAIN list AS plain[]; CREATE TYPE pair AS (a plain, b int);
        CREATE TYPE span AS RANGE (subtype = plain)";
    for (column, is_accepted) in [
        ("plain DEFAULT 1", true),
        ("plain[] DEFAULT '{1,2}'", true),
        ("list DEFAULT '{1,2}'", true),
        ("pair DEFAULT '(1,2)'", false),
        ("span DEFAULT '[1,2)'", false),
    ] {
        server.define(&format!("{types}; CREATE TABLE t (id int PRIMARY KEY, n int, v {column})")).await;
        let (app, before) = (server.app(&proxy).await, server.rows().await);
        sql::begin(&app).await.unwrap();
        let deleted = app.batch_execute("DELETE FROM t WHERE id = 1").await;
        assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{column}");
        assert!(!server.secret_was_used().await, "{column}");
        assert_eq!(server.rows().await, before, "{column}");
        assert_eq!(
            deleted.err().and_then(|error| error.code().cloned()),
            (!is_accepted).then_some(SqlState::FEATURE_NOT_SUPPORTED),
            "{column}"
        );
        let added = "SELECT FROM pg_constraint WHERE contypid = 'shop.plain'::regtype";
        assert_eq!(!server.admin.query(added, &[]).await.unwrap().is_empty(), is_accepted, "{column}");
    }
}

#[tokio::test]
async fn the_server_keeps_the_plans_of_reads_and_undos() {
    const ROUNDS: usize = 30;
    let (server, proxy) = warm(TABLE).await;
    let log_plans = "ALTER SYSTEM SET debug_print_plan = on";
    server.admin.batch_execute(log_plans).await.unwrap();
    server.admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    for _ in 0..ROUNDS {
        update_and_roll_back(&server, &proxy, "SELECT").await;
    }
    // The log names the function for each statement that is planned within it. A further connection of a pool plans its own.
    let log = server.log();
    let plans = log.matches("PL/pgSQL function pg_temp").count();
    assert!(log.contains("PLANNEDSTMT") && plans < ROUNDS, "{plans}");
}

/// A connection has room for only so many functions that keep their plans.
#[tokio::test]
async fn many_different_undos_share_a_function() {
    const COLUMNS: usize = 90;
    let columns = Vec::from_iter((0..COLUMNS).map(|at| format!("c{at} int DEFAULT 0"))).join(", ");
    let (server, proxy) = warm(&format!("CREATE TABLE t (id int PRIMARY KEY, n int, {columns})")).await;
    let (app, before) = (server.app(&proxy).await, server.rows().await);
    for at in 0..COLUMNS {
        sql::begin(&app).await.unwrap();
        app.batch_execute(&format!("UPDATE t SET c{at} = 1 WHERE id = 1")).await.unwrap();
        assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back");
    }
    assert_eq!(server.rows().await, before);
    let most = "SELECT max(n) FROM (SELECT count(*) AS n FROM pg_proc WHERE proname LIKE 'atone%' GROUP BY pronamespace) each";
    let most: i64 = server.admin.query_one(most, &[]).await.unwrap().get(0);
    assert!(most < 70, "{most}");
}

/// Inside a function, these names also mean its variables.
#[tokio::test]
async fn tables_and_columns_may_have_the_names_of_variables() {
    let (server, proxy) = warm(TABLE).await;
    let (app, direct) = (server.app(&proxy).await, server.direct().await);
    for (table, key, other) in [
        ("params", "f3", "f2"),
        ("a", "found", "atone_0"),
        ("b", "atone_1", "params"),
        ("\"$1\"", "\"$2\"", "\"'\""),
    ] {
        let create = format!(
            "CREATE TABLE {table} ({key} int PRIMARY KEY, {other} int); INSERT INTO {table} VALUES (1, 2), (2, 1), (3, 3)"
        );
        direct.batch_execute(&create).await.unwrap();
        sql::begin(&app).await.unwrap();
        for write in [
            format!("UPDATE {table} SET {other} = 0 WHERE {key} = 1"),
            format!("INSERT INTO {table} VALUES (4, 4)"),
        ] {
            app.batch_execute(&write).await.unwrap();
        }
        assert_eq!(sql::rollback(&app).await.unwrap(), "rolled_back", "{table}");
        let rows =
            sql::one(&direct, &format!("SELECT string_agg(t::text, '' ORDER BY t) FROM {table} t")).await;
        assert_eq!(rows.unwrap().as_deref(), Some("(1,2)(2,1)(3,3)"), "{table}");
    }
}

/// One call takes the steps before the proxy has seen the rows. It must not commit them over a direct write.
#[tokio::test]
async fn a_direct_write_blocks_an_undo_in_one_call() {
    for (write, direct_write) in [
        (WRITES[0], "UPDATE t SET n = 99 WHERE id = 1"),
        (WRITES[0], "DELETE FROM t WHERE id = 1"),
        (WRITES[1], "INSERT INTO t VALUES (2, 99)"),
        (WRITES[2], "UPDATE t SET n = 99 WHERE id = 3"),
    ] {
        let (server, proxy) = warm(TABLE).await;
        let app = server.app(&proxy).await;
        sql::begin(&app).await.unwrap();
        app.batch_execute(write).await.unwrap();
        server.direct().await.batch_execute(direct_write).await.unwrap();
        let written = server.rows().await;
        assert_eq!(sql::rollback(&app).await.unwrap(), "blocked", "{direct_write}");
        assert_eq!(server.rows().await, written, "{direct_write}");
    }
}
