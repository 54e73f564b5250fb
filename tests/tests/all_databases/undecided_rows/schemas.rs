//! PostgreSQL: views and routines that lead into other schemas.

use super::client::Client;
use super::loads::fixture::{Fixture, is_retryable, roll_back};
use super::same;
use atone_tests::servers::Kind;
use atone_tests::servers::database::SERVICE;
use atone_tests::session::Session;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;

const CLERK: (&str, &str) = ("schema_clerk", "secret");

async fn open(fixture: &Fixture, account: (&str, &str), port: u16) -> Client {
    Client::over(Session::open_as(account, fixture.kind, port, "shop").await.unwrap())
}

#[tokio::test]
async fn a_write_through_a_view_does_not_wait_for_a_namesake_in_another_schema() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &[]).await;
    for tenant in ["north", "south"] {
        let script = format!(
            "CREATE SCHEMA {tenant} | CREATE TABLE {tenant}.stock (id int PRIMARY KEY, n int) | INSERT INTO {tenant}.stock VALUES (1, 5) \
             | CREATE VIEW {tenant}.shelf AS SELECT * FROM {tenant}.stock | CREATE VIEW {tenant}.front AS SELECT * FROM {tenant}.shelf"
        );
        direct.run(&script).await.unwrap();
    }
    let mut client = fixture.client(1).await;
    for view in ["shelf", "front", "south.front"] {
        let write = format!("UPDATE {view} SET n = n + 1 WHERE id = 1");
        client.must("SET search_path = south").await;
        let mut writer = fixture.writer("DELETE FROM north.stock").await;
        assert_eq!(fixture.without_wait(&writer, client.run(&write)).await.unwrap().count, 1, "{view}");

        client.must("SET search_path = north").await;
        let write = write.replace("south", "north");
        let answer = fixture.once_waiting(&mut writer, client.run(&write), roll_back).await.unwrap();
        assert_eq!(answer.unwrap().count, 1, "{view}");
    }
}

#[tokio::test]
async fn a_namesake_that_changes_during_a_read_does_not_make_it_wait_for_other_rows() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &[]).await;
    let mut blocker = Client::open(fixture.kind, fixture.database.port()).await;
    let mut client = fixture.client(1).await;
    // The read's first statement waits in the server, so the proxy has prepared the read's check before the namesake changes.
    let first_statements = [
        "UPDATE visit SET n = n + 1 WHERE id = 1",
        "INSERT INTO visit VALUES (1, 0) ON CONFLICT (id) DO UPDATE SET n = 1",
    ];
    for (number, first) in first_statements.into_iter().enumerate() {
        let tables = "CREATE TABLE stock_# (id int PRIMARY KEY, n int) | INSERT INTO stock_# VALUES (1, 5), (2, 6) \
            | CREATE SCHEMA outlet_# | CREATE TABLE outlet_#.stock_# (id int PRIMARY KEY, n int) \
            | DROP TABLE IF EXISTS visit | CREATE TABLE visit (id int PRIMARY KEY, n int) | INSERT INTO visit VALUES (1, 0)";
        let numbered = |sql: &str| sql.replace('#', &number.to_string());
        direct.run(&numbered(tables)).await.unwrap();
        let mut writer = fixture.writer(&numbered("UPDATE stock_# SET n = 0 WHERE id = 1")).await;
        let batch = numbered(&format!("{first}; SELECT n FROM stock_# WHERE id = 2"));
        client.run(&batch).await.unwrap();

        blocker.run("BEGIN | SELECT * FROM visit FOR UPDATE").await.unwrap();
        let change_namesake = async {
            wait::until("the batch waits in the server", async || {
                same("waiters", direct.must("SELECT 1 FROM pg_locks WHERE NOT granted").await.len(), 1)
            })
            .await;
            let other = fixture.writer(&numbered("INSERT INTO outlet_#.stock_# VALUES (2, 0)")).await;
            blocker.must("ROLLBACK").await;
            other
        };
        let (answer, mut other) =
            tokio::join!(fixture.without_wait(&writer, client.run(&batch)), change_namesake);
        assert_eq!(answer.unwrap().rows, [["6"]], "{batch}");
        roll_back(&mut other).await.unwrap();
        roll_back(&mut writer).await.unwrap();
    }
}

#[tokio::test]
async fn stored_code_may_write_in_a_schema_that_its_caller_cannot_use() {
    let definitions = [
        "CREATE SCHEMA private",
        "CREATE SCHEMA api",
        "GRANT USAGE ON SCHEMA api TO PUBLIC",
        "CREATE TABLE private.stock (id int PRIMARY KEY, n int)",
        "INSERT INTO private.stock VALUES (1, 5)",
        "CREATE VIEW api.shelf AS SELECT * FROM private.stock",
        "GRANT SELECT, UPDATE ON api.shelf TO PUBLIC",
        "CREATE FUNCTION api.refill(item int) RETURNS int SECURITY DEFINER LANGUAGE sql \
         AS 'UPDATE private.stock SET n = n + 1 WHERE id = item RETURNING n'",
    ];
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &definitions).await;
    let mut admin = open(&fixture, SERVICE, fixture.database.port()).await;
    admin.must(&format!("CREATE ROLE {} LOGIN PASSWORD '{}'", CLERK.0, CLERK.1)).await;
    let mut clerk = open(&fixture, CLERK, fixture.port(1)).await;
    for write in ["UPDATE api.shelf SET n = n + 1 WHERE id = 1", "SELECT api.refill(1)"] {
        clerk.transaction(write).await.unwrap();
        let mut writer = fixture.writer("DELETE FROM private.stock").await;
        fixture.once_waiting(&mut writer, clerk.run(write), roll_back).await.unwrap().unwrap();
    }
    assert_eq!(direct.must("SELECT n FROM private.stock").await, [["9"]]);
}

#[tokio::test]
async fn a_write_does_not_follow_the_trigger_or_function_of_a_namesake_in_another_schema() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &[]).await;
    for (tenant, work) in
        [("north", "UPDATE stock SET n = 0 WHERE id = 2"), ("south", "EXECUTE 'UPDATE stock SET n = ' || 0")]
    {
        let script = format!(
            "CREATE SCHEMA {tenant} | SET search_path = {tenant} | CREATE TABLE stock (id int PRIMARY KEY, n int) \
             | INSERT INTO stock VALUES (1, 5), (2, 5) | CREATE TABLE sale (id serial PRIMARY KEY)"
        );
        direct.run(&script).await.unwrap();
        direct
            .must(&format!(
                "CREATE FUNCTION sell() RETURNS int LANGUAGE plpgsql AS $$ BEGIN {work}; RETURN 1; END $$"
            ))
            .await;
        direct.must("CREATE FUNCTION sold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM sell(); RETURN NULL; END $$").await;
        direct.must("CREATE TRIGGER sold AFTER INSERT ON sale FOR EACH ROW EXECUTE FUNCTION sold()").await;
    }

    let mut client = fixture.client(1).await;
    for write in ["INSERT INTO sale DEFAULT VALUES", "SELECT sell()"] {
        let mut writer = fixture
            .writer("DELETE FROM north.stock WHERE id = 1 | DELETE FROM south.stock WHERE id = 1")
            .await;
        client.must("SET search_path = north").await;
        fixture.without_wait(&writer, client.run(write)).await.unwrap();
        client.must("SET search_path = south").await;
        fixture.once_waiting(&mut writer, client.run(write), roll_back).await.unwrap().unwrap();
        assert_eq!(direct.must("SELECT sum(n) FROM south.stock").await, [["0"]], "{write}");
        direct.must("UPDATE south.stock SET n = 5").await;
    }
}

#[tokio::test]
async fn a_write_waits_for_the_changes_that_a_policy_reads_and_for_no_others() {
    let definitions = [
        "CREATE TABLE member (id int PRIMARY KEY, firm int, seen int)",
        "CREATE TABLE task (id int PRIMARY KEY, firm int, done int, note text)",
        "INSERT INTO member VALUES (1, 7, 0), (2, 8, 0)",
        "INSERT INTO task VALUES (1, 7, 0, ''), (2, 7, 0, '')",
        "ALTER TABLE task ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY own ON task USING (firm IN (SELECT firm FROM member WHERE id = 1))",
        "GRANT ALL ON member, task TO PUBLIC",
        "GRANT USAGE ON SCHEMA shop TO PUBLIC",
    ];
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &definitions).await;
    let mut admin = open(&fixture, SERVICE, fixture.database.port()).await;
    admin.must(&format!("CREATE ROLE {} LOGIN PASSWORD '{}'", CLERK.0, CLERK.1)).await;
    let mut clerk = open(&fixture, CLERK, fixture.port(1)).await;
    clerk.must("SET search_path = shop").await;

    let statements = [
        ("UPDATE task SET done = done + 1 WHERE id = 1 RETURNING id", "1"),
        ("UPDATE task SET done = done + 1 WHERE id < 2 RETURNING id", "1"),
        ("SELECT id FROM task WHERE id = 1 FOR UPDATE", "1"),
        ("INSERT INTO task SELECT max(id) + 1, 7, 0, '' FROM task RETURNING firm", "7"),
    ];
    for (statement, result) in statements {
        for change in ["DELETE FROM member WHERE id = 1", "UPDATE member SET firm = 9 WHERE id = 1"] {
            let mut writer = fixture.writer(change).await;
            let reply = fixture.once_waiting(&mut writer, clerk.run(statement), roll_back).await.unwrap();
            assert_eq!(reply.unwrap().rows, [[result]], "{statement} beside {change}");
        }
        for change in ["UPDATE member SET seen = 1", "DELETE FROM member WHERE id = 2"] {
            let mut writer = fixture.writer(change).await;
            fixture.without_wait(&writer, clerk.run(statement)).await.unwrap();
            roll_back(&mut writer).await.unwrap();
        }
    }

    // The policy reads `firm`, although the statement does not mention it.
    let write = "UPDATE task SET done = 100 WHERE done = 0 AND id < 3";
    let mut writer = fixture.writer("UPDATE task SET firm = 8 WHERE id = 2").await;
    fixture.once_waiting(&mut writer, clerk.run(write), roll_back).await.unwrap().unwrap();
    assert_eq!(direct.must("SELECT id FROM task WHERE done = 100").await, [["2"]]);
}

#[tokio::test]
async fn a_write_waits_for_a_row_behind_a_joined_view_or_a_second_unique_key() {
    let definitions = [
        "CREATE TABLE stock (id int PRIMARY KEY, code int UNIQUE, n int)",
        "CREATE TABLE shelf (id int PRIMARY KEY, n int)",
        "CREATE VIEW scarce AS SELECT * FROM stock WHERE id < 9",
        "CREATE PROCEDURE deliver(item int) INSERT INTO stock VALUES (item, 2, 0) ON DUPLICATE KEY UPDATE n = n + 100",
        "INSERT INTO shelf VALUES (1, 0)",
    ];
    let (fixture, mut direct) = Fixture::start(Kind::Maria, &definitions).await;
    let mut client = fixture.client(1).await;
    client.must("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await;
    client
        .must("PREPARE deliver FROM 'INSERT INTO stock VALUES (1, 2, 0) ON DUPLICATE KEY UPDATE n = n + 100'")
        .await;
    for (change, write) in [
        (
            "UPDATE stock SET n = 7 WHERE id = 1",
            "UPDATE scarce x JOIN shelf y USING (id) SET x.n = 101, y.n = y.n + 1 WHERE NOT x.n > 4",
        ),
        (
            "DELETE FROM stock WHERE id = 1",
            "UPDATE shelf y JOIN scarce x USING (id) SET x.n = 101, y.n = y.n + 1",
        ),
        ("DELETE FROM stock WHERE id = 1", "EXECUTE deliver"),
        ("DELETE FROM stock WHERE id = 1", "CALL deliver(1)"),
    ] {
        direct.run("DELETE FROM stock | INSERT INTO stock VALUES (1, 1, 1), (2, 2, 2)").await.unwrap();
        let mut writer = fixture.writer(change).await;
        fixture.once_waiting(&mut writer, client.run(write), roll_back).await.expect(write).unwrap();
        assert_eq!(direct.must("SELECT n FROM stock ORDER BY id").await, [["101"], ["2"]], "{write}");
    }
}

#[tokio::test]
async fn a_function_that_locks_rows_is_checked_right_after_its_direct_creation() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &["CREATE TABLE job (id int PRIMARY KEY)"]).await;
    let mut client = fixture.client(1).await;
    for (name, body) in [
        ("first", "AS 'SELECT id FROM job FOR UPDATE'"),
        ("second", "BEGIN ATOMIC SELECT id FROM job FOR SHARE; END"),
    ] {
        let mut writer = fixture.writer("INSERT INTO job VALUES (1)").await;
        direct.must(&format!("CREATE FUNCTION {name}() RETURNS SETOF int LANGUAGE sql {body}")).await;
        let read = format!("SELECT {name}()");
        let answer = fixture.once_waiting(&mut writer, client.run(&read), roll_back).await.expect(name);
        assert!(
            answer.as_ref().map_or_else(|error| is_retryable(error), |answer| answer.rows.is_empty()),
            "{answer:?}"
        );
    }
}

#[tokio::test]
async fn a_string_of_zeros_is_refused_in_the_condition_on_a_table_with_a_year() {
    let definitions = [
        "CREATE TABLE car (id int PRIMARY KEY, built year, n int)",
        "INSERT INTO car VALUES (1, 0, 0), (2, 2000, 0)",
    ];
    let (fixture, mut direct) = Fixture::start(Kind::Maria, &definitions).await;
    let mut conn = sql::connect_app(fixture.port(0), "shop").await.unwrap();
    sql::begin(&mut conn).await.unwrap();
    let write = "UPDATE car SET n = n + 1 WHERE built = ?";
    for zeros in ["0", "00"] {
        assert_eq!(sql::errno(&conn.exec_drop(write, (zeros,)).await), 1235, "{zeros}");
    }
    conn.exec_drop(write, ("2000",)).await.unwrap();
    assert_eq!(direct.must("SELECT n FROM car ORDER BY id").await, [["0"], ["1"]]);
}
