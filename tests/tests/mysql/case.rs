//! Runs tables and statements three ways on each server and compares the results.
//!
//! The direct run is the reference. A global transaction uses tags, as a pool would. One that commits must give the same
//! responses and rows. One that rolls back must give the same responses and restore the initial rows byte for byte.

use atone_tests::fixture::{Fixture, Schema};
use atone_tests::form::Form;
use atone_tests::servers::Kind;
use atone_tests::tagging::TaggingConn;
use atone_tests::{sql, tier};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

/// How the statements reach the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// Text protocol, each statement in its own local transaction.
    Autocommit,
    /// Text protocol, all in one local transaction.
    Local,
    /// Prepared, each statement in its own local transaction.
    Prepared,
}

impl Mode {
    /// Every mode.
    pub(crate) const ALL: [Self; 3] = [Self::Autocommit, Self::Local, Self::Prepared];
}

/// The response to one statement.
#[derive(PartialEq, Debug)]
pub(crate) enum Outcome {
    Done { affected: u64, last_insert_id: Option<u64>, info: String, warnings: u16, rows: Vec<String> },
    Failed { code: u16, state: String, message: String },
}

/// Runs a case in every mode on both servers.
pub(crate) async fn check(name: &str, tables: &str, statements: &[&str]) {
    check_modes(name, tables, statements, &Mode::ALL).await;
}

/// Runs a case in these modes on both servers. Outside the full tier, each server gets only some.
pub(crate) async fn check_modes(name: &str, tables: &str, statements: &[&str], modes: &[Mode]) {
    for kind in Kind::mysql_servers() {
        let named =
            if kind == Kind::Maria { [Mode::Autocommit, Mode::Local] } else { [Mode::Local, Mode::Prepared] };
        for mode in tier::sample(&named, modes) {
            check_one(name, tables, statements, kind, mode).await;
        }
    }
}

/// Runs a case on one server, for syntax that the other lacks.
pub(crate) async fn check_on(kind: Kind, name: &str, tables: &str, statements: &[&str]) {
    for mode in tier::sample(&[Mode::Local, Mode::Prepared], &Mode::ALL) {
        check_one(name, tables, statements, kind, mode).await;
    }
}

/// Checks only that a rollback restores the rows, for statements whose results differ from run to run.
pub(crate) async fn check_rollback(schema: &Schema<'_>, kind: Kind, conn: &mut Conn, statements: &[&str]) {
    let before = schema.dump(kind).await;
    for mode in Mode::ALL {
        let xid = sql::create(conn).await.unwrap();
        for (statement, outcome) in statements.iter().zip(run_in(&xid, conn, statements, mode).await) {
            assert!(matches!(outcome, Outcome::Done { .. }), "{kind:?}, {mode:?}: {statement}: {outcome:?}");
        }
        assert_ne!(schema.dump(kind).await, before, "{kind:?}, {mode:?}: the case changes nothing");
        assert_eq!(sql::roll_back_xid(conn, &xid).await.unwrap(), "rolled_back", "{kind:?}, {mode:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}, {mode:?}");
    }
}

async fn check_one(name: &str, tables: &str, statements: &[&str], kind: Kind, mode: Mode) {
    let place = format!("{name} on {kind:?}, {mode:?}");
    let schema = Schema::new(Fixture::shared(), &format!("shop_{name}"));
    let prepare = async || schema.prepare(kind, tables).await.expect("the schema's tables can be made");
    prepare().await;
    let mut direct = schema.direct(kind).await;
    let expected = run(&mut direct, statements, mode).await;
    let right = schema.dump(kind).await;
    drop(direct);

    prepare().await;
    let before = schema.dump(kind).await;
    assert_ne!(before, right, "{place}: the case changes nothing");
    let mut app = schema.app(kind).await;
    let xid = sql::create(&mut app).await.unwrap();
    compare(
        &format!("{place}, before a rollback"),
        statements,
        &run_in(&xid, &mut app, statements, mode).await,
        &expected,
    );
    assert_eq!(schema.dump(kind).await, right, "{place}: phase one left something else");
    let status = sql::roll_back_xid(&mut app, &xid).await;
    assert_eq!(status.unwrap(), "rolled_back", "{place}");
    assert_eq!(schema.dump(kind).await, before, "{place}: rolled back, but not to what was");
    assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back", "{place}");

    prepare().await;
    app.query_drop(format!("USE {}", sql::quoted(&schema.name))).await.unwrap();
    let xid = sql::create(&mut app).await.unwrap();
    compare(
        &format!("{place}, before a commit"),
        statements,
        &run_in(&xid, &mut app, statements, mode).await,
        &expected,
    );
    assert_eq!(sql::commit_xid(&mut app, &xid).await.unwrap(), "committed", "{place}");
    assert_eq!(schema.wait_until_idle(&xid).await, "committed", "{place}");
    assert_eq!(schema.dump(kind).await, right, "{place}: committed something else");
}

fn compare(place: &str, statements: &[&str], got: &[Outcome], expected: &[Outcome]) {
    for ((statement, got), expected) in statements.iter().zip(got).zip(expected) {
        assert_eq!(
            got, expected,
            "{place}: the left is through the proxy, the right direct, of: {statement}"
        );
    }
}

/// Like [`run`], with this tag.
async fn run_in(xid: &str, conn: &mut Conn, statements: &[&str], mode: Mode) -> Vec<Outcome> {
    let tagged: Vec<_> = statements.iter().map(|sql| Form::Tags.statement(sql, xid)).collect();
    run(conn, &Vec::from_iter(tagged.iter().map(String::as_str)), mode).await
}

/// Runs statements and returns the responses. The session's clock is fixed so that runs are comparable.
pub(crate) async fn run(conn: &mut Conn, statements: &[&str], mode: Mode) -> Vec<Outcome> {
    conn.query_drop("SET timestamp = 1700000000").await.unwrap();
    if mode == Mode::Local {
        conn.query_drop("BEGIN").await.unwrap();
    }
    let mut outcomes = Vec::new();
    for statement in statements {
        outcomes.push(outcome(conn, statement, mode).await);
    }
    if mode == Mode::Local {
        conn.query_drop("COMMIT").await.unwrap();
    }
    outcomes
}

/// Runs one statement.
pub(crate) async fn outcome(conn: &mut Conn, statement: &str, mode: Mode) -> Outcome {
    let rows: Result<Vec<Row>, mysql_async::Error> = match mode {
        Mode::Prepared => conn.exec(statement, ()).await,
        Mode::Autocommit | Mode::Local => conn.query(statement).await,
    };
    match rows {
        Ok(rows) => Outcome::Done {
            affected: conn.affected_rows(),
            last_insert_id: conn.last_insert_id(),
            info: conn.info().into_owned(),
            warnings: conn.get_warnings(),
            rows: rows.iter().map(|row| format!("{row:?}")).collect(),
        },
        Err(mysql_async::Error::Server(error)) => {
            Outcome::Failed { code: error.code, state: error.state, message: error.message }
        }
        Err(other) => panic!("{statement}: {other}"),
    }
}

/// A schema of the shared fixture.
pub(crate) async fn schema(name: &str, tables: &str) -> Schema<'static> {
    Fixture::shared().schema(name, tables).await
}

/// Like [`schema`], for a test that expects lock timeouts.
pub(crate) async fn impatient_schema(name: &str, tables: &str) -> Schema<'static> {
    schema(name, tables).await.impatient()
}

/// An application's connections to the order database and the account database.
pub(crate) async fn both(schema: &Schema<'_>) -> (Conn, Conn) {
    (schema.app(Kind::MySql).await, schema.app(Kind::Maria).await)
}

/// Runs statements separated by `|` and returns the first error, if any.
pub(crate) async fn error_of(conn: &mut Conn, script: &str) -> (u16, String) {
    for statement in script.split(" | ") {
        let reported = sql::error_of(conn, statement).await;
        if reported.0 != 0 {
            return reported;
        }
    }
    Default::default()
}

/// A session that has run these statements in an undecided global transaction.
pub(crate) async fn inside(schema: &Schema<'_>, kind: Kind, script: &str) -> TaggingConn {
    let mut conn = schema.tagging(kind).await;
    conn.begin_global().await.unwrap();
    assert_eq!(conn.first_error(script).await, Default::default(), "{kind:?}: {script}");
    conn
}

/// Has the blocked branches of a transaction tried again.
pub(crate) fn retry(schema: &Schema<'_>, xid: &str) {
    let api = schema.fixture.api();
    for branch in api.transaction(xid).unwrap().1["branches"].as_array().unwrap() {
        let id = branch["branch"].as_str().unwrap();
        let path = format!("/v1/transactions/{xid}/branches/{id}/resolve");
        let (code, body) = api
            .post(&path, &serde_json::json!({ "how": "retry", "by": "anna", "reason": "the row is back" }))
            .unwrap();
        assert_eq!(code, 200, "{body}");
    }
}

/// The [`outcome`] of a statement with the connection's tag.
pub(crate) async fn tagged_outcome(conn: &mut TaggingConn, statement: &str, mode: Mode) -> Outcome {
    let statement = conn.tagged(statement);
    outcome(conn.driver(), &statement, mode).await
}
