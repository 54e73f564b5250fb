//! Runs tables and statements three ways on each server and compares the results.
//!
//! The direct run is the reference. A global transaction uses tags, as a pool would. One that commits must give the same
//! responses and rows. One that rolls back must give the same responses and restore the initial rows byte for byte.

use atone_tests::form::Form;
use atone_tests::postgres::message::{Message, line};
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::Kind;
use atone_tests::tier;

/// A general-purpose table, and one that references it.
pub(crate) const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int CHECK (v >= 0), s text);
    INSERT INTO t VALUES (1, 10, 'one'), (2, 20, NULL), (3, 30, 'drei ß');
    CREATE TABLE c (id int PRIMARY KEY, t_id int REFERENCES t);
    INSERT INTO c VALUES (10, 1)";

/// How the statements reach the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// Simple queries, each in its own local transaction.
    Autocommit,
    /// Simple queries, all in one local transaction.
    Local,
    /// Prepared, each in its own local transaction, with binary results.
    Prepared,
    /// Prepared, all in one local transaction, with results in text.
    PreparedLocal,
}

impl Mode {
    /// Every mode.
    pub(crate) const ALL: [Self; 4] = [Self::Autocommit, Self::Local, Self::PreparedLocal, Self::Prepared];

    fn is_local(self) -> bool {
        matches!(self, Self::Local | Self::PreparedLocal)
    }
}

/// A schema of the shared fixture.
pub(crate) async fn schema(kind: Kind, name: &str, tables: &str) -> PgSchema<'static> {
    PgFixture::shared().schema(kind, name, tables).await
}

/// Like [`schema`], for a test that expects lock timeouts.
pub(crate) async fn impatient_schema(kind: Kind, name: &str, tables: &str) -> PgSchema<'static> {
    schema(kind, name, tables).await.impatient()
}

/// Runs a case in every mode on both servers.
pub(crate) async fn check(name: &str, tables: &str, statements: &[&str]) {
    check_modes(name, tables, statements, &Mode::ALL).await;
}

/// Runs a case in some modes on both servers.
pub(crate) async fn check_modes(name: &str, tables: &str, statements: &[&str], modes: &[Mode]) {
    for kind in Kind::postgres_versions() {
        let schema = existing_schema(kind, name);
        for mode in tier::sample(&[Mode::Autocommit, Mode::PreparedLocal], modes) {
            check_in(&schema, tables, statements, mode).await;
        }
    }
}

/// Runs a case in one mode on one server.
pub(crate) async fn check_one(name: &str, tables: &str, statements: &[&str], kind: Kind, mode: Mode) {
    check_in(&existing_schema(kind, name), tables, statements, mode).await;
}

async fn check_in(schema: &PgSchema<'_>, tables: &str, statements: &[&str], mode: Mode) {
    let place = format!("{} on {:?}, {mode:?}", schema.name, schema.kind);
    let prepare = async || schema.prepare(tables).await.unwrap_or_else(|error| panic!("{place}: {error}"));
    prepare().await;
    let expected = run(&mut schema.raw(false).await.unwrap(), statements, mode).await;
    let right = schema.dump().await;

    for end in ["rolled_back", "committed"] {
        prepare().await;
        let before = schema.dump().await;
        assert_ne!(before, right, "{place}: the case changes nothing");
        let mut app = schema.raw(true).await.unwrap();
        let xid = app.one("SELECT atone_create()").await.unwrap();
        let got = run_in(&xid, &mut app, statements, mode).await;
        for ((statement, got), expected) in statements.iter().chain(&["COMMIT"]).zip(&got).zip(&expected) {
            assert_eq!(
                got, expected,
                "{place}, before it is {end}: the left is through the proxy, the right direct, of: {statement}"
            );
        }
        assert_eq!(schema.dump().await, right, "{place}: phase one left something else");
        let mut status = app.one(&Form::Tags.decide(end == "committed", &xid)).await.unwrap();
        // The call waits only for 10 s. How long the undo of a whole case takes depends on the machine.
        if status == "rolling_back" {
            status = schema.wait_until_idle(&xid).await;
        }
        assert_eq!(status, end, "{place}: {:?}", schema.fixture.api().transaction(&xid));
        assert_eq!(schema.wait_until_idle(&xid).await, end, "{place}");
        let wanted = if end == "committed" { &right } else { &before };
        assert_eq!(&schema.dump().await, wanted, "{place}: {end}, but the tables are not as they should be");
    }
}

/// Like [`run`], with this tag.
async fn run_in(xid: &str, raw: &mut Raw, statements: &[&str], mode: Mode) -> Vec<String> {
    let tagged: Vec<_> = statements.iter().map(|sql| Form::Tags.statement(sql, xid)).collect();
    run(raw, &Vec::from_iter(tagged.iter().map(String::as_str)), mode).await
}

/// Runs statements and returns the responses.
pub(crate) async fn run(raw: &mut Raw, statements: &[&str], mode: Mode) -> Vec<String> {
    if mode.is_local() {
        raw.query("BEGIN").await.unwrap();
    }
    let mut answers = Vec::new();
    for statement in statements {
        let answer = match mode {
            Mode::Autocommit | Mode::Local => raw.query(statement).await,
            Mode::Prepared => raw.prepared(statement, 1).await,
            Mode::PreparedLocal => raw.prepared(statement, 0).await,
        };
        answers.push(reported(&answer.unwrap_or_else(|error| panic!("{statement}: {error}"))));
    }
    if mode.is_local() {
        answers.push(reported(&raw.query("COMMIT").await.unwrap()));
    }
    answers
}

/// A response as one line. Server source locations are omitted from errors, because the proxy prepares the
/// client's simple queries.
fn reported(answer: &[Message]) -> String {
    let line = line(answer);
    match (line.find(" F=\""), line.find(" R=\"")) {
        (Some(from), Some(to)) => {
            let rest = line[to..].split_once(';').map_or("", |(_, rest)| rest);
            format!("{};{rest}", &line[..from])
        }
        _ => line,
    }
}

/// The SQLSTATE and message of a statement's error, or empty strings.
pub(crate) async fn error_of(raw: &mut Raw, sql: &str) -> (String, String) {
    error_in(&raw.query(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}")))
}

/// The same for a response.
pub(crate) fn error_in(answer: &[Message]) -> (String, String) {
    let error = answer.iter().find(|message| message.kind == b'E');
    error.map(|error| (error.field('C'), error.field('M'))).unwrap_or_default()
}

/// A schema that is there already, for another task of the same test.
pub(crate) fn existing_schema(kind: Kind, name: &str) -> PgSchema<'static> {
    PgSchema::new(PgFixture::shared(), kind, name)
}
