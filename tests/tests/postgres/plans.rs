//! A warm statement costs one pass of the lexer, builds no plan, and makes no query of the catalog. DDL is noticed all the same.

use crate::case::schema;
use atone_tests::postgres::script::{play, play_in};
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::{Kind, Proxy};
use std::fmt::Write as _;

const TABLES: &str = "CREATE TABLE stock (item int PRIMARY KEY, n int, note text);
    INSERT INTO stock SELECT generate_series(1, 999), 100;
    CREATE TABLE sale (id int PRIMARY KEY, item int REFERENCES stock)";

/// Transactions as scripts. `#` is the number of the round, and `@` is its tag.
const TRANSACTIONS: [(&str, &str); 5] = [
    (
        "tagged texts",
        "Q BEGIN
         Q SELECT n FROM stock WHERE item = # @
         Q SELECT n FROM stock WHERE item = # FOR UPDATE @
         Q @ UPDATE stock SET n = n - #, note = 'round #' WHERE item = #
         Q UPDATE stock SET n = 0 WHERE item = # + 500 AND n > -# @
         Q INSERT INTO sale VALUES (#, #) @
         Q DELETE FROM sale WHERE id = # @
         Q COMMIT",
    ),
    (
        "unnamed statements",
        "Q BEGIN
         P - SELECT n FROM stock WHERE item = $1 FOR UPDATE @\nB - - #\nD P -\nE -\nS
         P - UPDATE stock SET n = n - $1 WHERE item = $2 @\nB - - 1 | #\nD P -\nE -\nS
         P - INSERT INTO sale VALUES ($1, $1) @\nB - - #\nD P -\nE -\nS
         Q COMMIT",
    ),
    (
        "a named statement for each tag",
        "P s# UPDATE stock SET n = n - $1 WHERE item = $2 @\nD S s#\nS\nB - s# 1 | #\nE -\nS",
    ),
    ("local writes", "Q UPDATE stock SET note = 'local #' WHERE item = # + 700"),
    ("plain reads", "Q SELECT n FROM stock WHERE item = # AND note <> 'round #'"),
];

/// The sum of the samples whose names and labels contain all these parts.
fn sum_of(page: &str, parts: &[&str]) -> u64 {
    let samples =
        page.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    let values = Vec::from_iter(samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()));
    assert!(!values.is_empty(), "no metric has {parts:?}");
    values.iter().sum()
}

/// The passes of the lexer so far, and the plans and parts of plans that were built.
fn passes_and_plans(proxy: &Proxy) -> [u64; 2] {
    let page = proxy.http().get_text("/metrics").unwrap().1;
    let built = sum_of(&page, &["atone_proxy_plan_lookups_total", "\"miss\""])
        + sum_of(&page, &["atone_proxy_plan_lookups_total", "\"uncached\""])
        + sum_of(&page, &["atone_proxy_table_plans_total"]);
    [sum_of(&page, &["atone_proxy_lexer_passes_total"]), built]
}

/// Runs a script in a new session through the proxy, and fails if the server or the proxy reports an error.
async fn run(schema: &PgSchema<'_>, script: &str) -> Vec<String> {
    let log = play(script, async || schema.raw(true).await.map(Raw::gathering)).await.unwrap();
    assert!(!log.iter().any(|line| line.starts_with("  E")), "{:?}: {log:#?}", schema.kind);
    log
}

/// Runs the script once for each of these rounds, each under a new global transaction.
async fn run_rounds(schema: &PgSchema<'_>, script: &str, rounds: std::ops::Range<usize>) -> Vec<String> {
    let mut app = schema.raw(true).await.unwrap();
    let mut whole = String::new();
    for round in rounds {
        let xid = app.one("SELECT atone_create('round', 600000)").await.unwrap();
        let one = script.replace('#', &round.to_string()).replace('@', &format!("/*atone_xid='{xid}'*/"));
        writeln!(whole, "{one}\nQ SELECT atone_commit('{xid}')").unwrap();
    }
    run(schema, &whole).await
}

#[tokio::test]
async fn a_warm_statement_is_lexed_once_and_builds_no_plan() {
    const ROUNDS: usize = 10;
    const ATTEMPTS: usize = 3;
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "plans_warm", TABLES).await;
        for (at, (name, script)) in TRANSACTIONS.iter().enumerate() {
            let first = 1 + at * (1 + ATTEMPTS) * ROUNDS;
            run_rounds(&schema, script, first..first + ROUNDS).await;

            // Each round also has its `atone_create` and its `atone_commit`.
            let texts = script.lines().filter(|line| line.trim_start().starts_with(['Q', 'P'])).count() + 2;
            let expected = [(ROUNDS * texts) as u64, 0];

            // Other sessions run it again, with other values and tags. Once a minute the proxy reads the tables' definitions again,
            // which can only raise the counts.
            let mut found = [u64::MAX; 2];
            for attempt in 1..=ATTEMPTS {
                let first = first + attempt * ROUNDS;
                let before = passes_and_plans(&fixture.proxy);
                run_rounds(&schema, script, first..first + ROUNDS).await;
                let after = passes_and_plans(&fixture.proxy);
                found = [after[0] - before[0], after[1] - before[1]];
                if found == expected {
                    break;
                }
            }
            assert_eq!(found, expected, "{kind:?}: passes and plans for {name}");
        }
    }
}

#[tokio::test]
async fn a_locking_read_stays_prepared_under_new_tags() {
    for kind in Kind::postgres_versions() {
        // The DDL of other tests would have the statement prepared again.
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "plans_locking", TABLES).await;
        let script = "P - SELECT n FROM stock WHERE item = $1 FOR UPDATE @\nB - - #\nD P -\nE -\nS
            Q SELECT 'ran ' || sum(generic_plans + custom_plans) FROM pg_prepared_statements WHERE statement LIKE 'SELECT n%'";
        let log = run_rounds(&schema, script, 1..12).await;
        // The first round finds out which table the name means.
        let last = log.iter().rfind(|line| line.starts_with("  D") && line.contains("ran "));
        assert!(last.is_some_and(|line| line.contains("ran 10")), "{kind:?}: {log:#?}");
    }
}

/// Runs a statement with one parameter under a new global transaction. Returns the xid, and whether the statement has succeeded.
async fn write_under_new_tag(app: &mut Raw, sql: &str, item: &str) -> (String, bool) {
    let xid = app.one("SELECT atone_create('write', 600000)").await.unwrap();
    let script = format!("P - {sql} /*atone_xid='{xid}'*/\nB - - {item}\nD P -\nE -\nS");
    let log = play_in(app, &script).await.unwrap();
    (xid, !log.iter().any(|line| line.starts_with("  E")))
}

/// The server's own invalidation of a prepared statement stands in for a query of the catalog. So it must reveal each of these
/// changes, although they bypass the proxy, and the very next branch must be undone completely.
#[tokio::test]
async fn ddl_past_the_proxy_is_noticed_by_a_statement_that_stays_prepared() {
    const LOG: &str = "CREATE TABLE log (id serial PRIMARY KEY);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO log DEFAULT VALUES; RETURN NULL; END'";
    const WRITE: &str = "UPDATE stock SET n = n - 1 WHERE item = $1";
    for kind in Kind::postgres_versions() {
        for (ddl, item) in [
            ("ALTER TABLE stock ADD COLUMN color text DEFAULT 'red'", "1"),
            ("ALTER TABLE stock ALTER n TYPE bigint", "1"),
            ("CREATE TRIGGER note AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION note()", "1"),
            // No row has this key, so the write returns nothing that could show the change.
            ("CREATE TRIGGER note AFTER UPDATE ON stock FOR EACH STATEMENT EXECUTE FUNCTION note()", "0"),
            (
                "ALTER TABLE stock RENAME TO old; CREATE TABLE stock (n int, item int PRIMARY KEY); INSERT INTO stock VALUES (5, 1)",
                "1",
            ),
        ] {
            let schema = schema(kind, "plans_ddl", &format!("{TABLES}; {LOG}")).await;
            let app = &mut schema.raw(true).await.unwrap().gathering();
            for _ in 0..4 {
                let (xid, has_succeeded) = write_under_new_tag(app, WRITE, "1").await;
                assert!(has_succeeded, "{kind:?}: before {ddl}");
                assert_eq!(app.one(&format!("SELECT atone_commit('{xid}')")).await.unwrap(), "committed");
                schema.wait_until_idle(&xid).await;
            }

            schema.direct().await.batch_execute(ddl).await.unwrap();
            let before = schema.dump().await;
            // The first attempt may be refused, since the proxy learns of the change only by running it.
            let mut has_succeeded = false;
            for _ in 0..2 {
                let xid;
                (xid, has_succeeded) = write_under_new_tag(app, WRITE, item).await;
                let status = app.one(&format!("SELECT atone_rollback('{xid}')")).await.unwrap();
                assert_eq!(status, "rolled_back", "{kind:?}: {ddl}");
                assert_eq!(schema.dump().await, before, "{kind:?}: {ddl}");
            }
            assert!(has_succeeded, "{kind:?}: after {ddl}");
        }
    }
}

/// The descriptions, rows and errors that a script has got.
fn rows_and_errors(mut log: Vec<String>) -> Vec<String> {
    log.retain(|line| ["  t", "  T", "  D", "  E"].iter().any(|kind| line.starts_with(kind)));
    log
}

/// A driver prepares a text again for each tag. The new statement must have the types that the text has now.
#[tokio::test]
async fn a_text_under_a_new_tag_is_prepared_as_it_would_be_directly() {
    // `@1` and `@2` stand for the tags of two global transactions, and `!1` commits the first.
    const CASES: [(&str, &str); 3] = [
        (
            "CREATE TABLE payment (id int PRIMARY KEY, amount real); INSERT INTO payment VALUES (1, 0), (2, 0)",
            "P a UPDATE payment SET amount = $1 WHERE id = $2 @1\nD S a\nS\nB - a 1.5 | 1\nE -\nS
             !1
             Q ALTER TABLE payment ALTER amount TYPE numeric(12, 2)
             P b UPDATE payment SET amount = $1 WHERE id = $2 @2\nD S b\nS\nB - b 1234567.89 | 2\nE -\nS
             Q SELECT amount FROM payment ORDER BY id @2",
        ),
        (
            "DROP SCHEMA IF EXISTS plans_tenant CASCADE; CREATE SCHEMA plans_tenant;
             CREATE TYPE state AS ENUM ('open'); CREATE TABLE ticket (id int PRIMARY KEY, state state);
             CREATE TYPE plans_tenant.state AS ENUM ('new');
             CREATE TABLE plans_tenant.ticket (id int PRIMARY KEY, state plans_tenant.state)",
            "P a INSERT INTO ticket VALUES ($1, $2) @1\nD S a\nS\nB - a 1 | open\nE -\nS
             !1
             Q SET search_path = plans_tenant
             P b INSERT INTO ticket VALUES ($1, $2) @2\nD S b\nS\nB - b 1 | new\nE -\nS
             Q SELECT state FROM ticket @2",
        ),
        (
            "CREATE TABLE person (id int PRIMARY KEY); INSERT INTO person VALUES (1)",
            "P a SELECT * FROM person WHERE id = $1 @1\nD S a\nS\nB - a 1\nE -\nS
             !1
             Q ALTER TABLE person ADD name text DEFAULT 'Ada'
             P b SELECT * FROM person WHERE id = $1 @2\nD S b\nS\nB - b 1\nE -\nS",
        ),
    ];
    for kind in Kind::postgres_versions() {
        for (tables, script) in CASES {
            let schema = schema(kind, "plans_new_tag", tables).await;
            let untagged = script.replace("!1", "").replace("@1", "").replace("@2", "");
            let expected = rows_and_errors(play(&untagged, async || schema.raw(false).await).await.unwrap());

            schema.prepare(tables).await.unwrap();
            let mut app = schema.raw(true).await.unwrap();
            let first = app.one("SELECT atone_create('first', 600000)").await.unwrap();
            let second = app.one("SELECT atone_create('second', 600000)").await.unwrap();
            let tagged = script
                .replace("@1", &format!("/*atone_xid='{first}'*/"))
                .replace("@2", &format!("/*atone_xid='{second}'*/"))
                .replace("!1", &format!("Q SELECT atone_commit('{first}')"));
            let mut found = rows_and_errors(run(&schema, &tagged).await);
            found.retain(|line| !line.starts_with("  T status(") && line != "  D committed");
            assert_eq!(found, expected, "{kind:?}: {script}");
            assert_eq!(app.one(&format!("SELECT atone_commit('{second}')")).await.unwrap(), "committed");
            schema.wait_until_idle(&second).await;
        }
    }
}
