//! If a cached name now resolves to another table, a local write still runs exactly once and is checked.

use crate::case::{error_of, impatient_schema};
use crate::local_writes::holding;
use atone_tests::postgres::message::{Parameter, bind, execute, line, message, name, parse};
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::tier;

const BEFORE: &str = "CREATE TABLE w (id int PRIMARY KEY, v int); INSERT INTO w VALUES (1, 0), (2, 0)";

/// The name's next meaning, and whether its rows can have global locks.
const NEXT: &[(&str, bool)] = &[
    ("CREATE TABLE w (id int PRIMARY KEY, v int)", true),
    ("CREATE TABLE w (v int, more text, id bigint PRIMARY KEY)", true),
    ("CREATE TABLE w (id int, v int)", false),
    ("CREATE TABLE inner_w (id int PRIMARY KEY, v int); CREATE VIEW w AS SELECT id, v FROM inner_w", false),
    (
        "CREATE TABLE w (id int PRIMARY KEY, v int);
         CREATE TABLE seen (id int PRIMARY KEY, v int); INSERT INTO seen VALUES (1, 0);
         CREATE FUNCTION sees() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE seen SET v = v + 1; RETURN NULL; END';
         CREATE TRIGGER sees AFTER UPDATE ON w FOR EACH ROW EXECUTE FUNCTION sees()",
        true,
    ),
    (
        "CREATE TABLE w (id int PRIMARY KEY, v int); ALTER TABLE w ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY few ON w USING (id < 9)",
        false,
    ),
    ("CREATE TEMP TABLE w (id int PRIMARY KEY, v int)", false),
];

/// Simple Query; prepared alone; followed by another write in the pipeline; with a Flush before the Sync; the
/// same in BEGIN … COMMIT; after a locking read; and with JDBC's BEGIN.
const WAYS: [&str; 8] =
    ["query", "alone", "pipeline", "flush", "BEGIN query", "BEGIN pipeline", "BEGIN locked", "begins"];

/// All messages that the client receives.
async fn write(session: &mut Raw, way: &str, sql: &str) -> String {
    if let Some(way) = way.strip_prefix("BEGIN ") {
        let mut said = Vec::new();
        for statement in ["BEGIN", "SELECT id FROM w WHERE id = 2 FOR UPDATE", sql, "COMMIT"] {
            said.push(match statement {
                _ if statement == sql => Box::pin(write(session, way, sql)).await,
                _ if statement.starts_with("SELECT") && way != "locked" => continue,
                _ => line(&session.query(statement).await.unwrap()),
            });
        }
        return said.join("\n");
    }
    if ["query", "locked"].contains(&way) {
        return line(&session.query(sql).await.unwrap());
    }
    let one = |portal: &str| {
        let none: &[Parameter] = &[];
        [parse("", sql, &[]), bind(portal, "", none, &[]), name(b'D', b'P', portal), execute(portal, 0)]
            .concat()
    };
    let sync = message(b'S', b"");
    let sent = match way {
        "alone" => [one(""), sync].concat(),
        "pipeline" => [one(""), one("b"), sync].concat(),
        "begins" => {
            let none: &[Parameter] = &[];
            let begin = [parse("", "BEGIN", &[]), bind("", "", none, &[]), execute("", 0)].concat();
            [begin, one(""), sync].concat()
        }
        _ => [one("a"), message(b'H', b""), name(b'C', b'P', "a"), sync].concat(),
    };
    session.send(&sent).await.unwrap();
    let said = line(&session.until(b'Z').await.unwrap());
    match way {
        "begins" => format!("{said}\n{}", line(&session.query("COMMIT").await.unwrap())),
        _ => said,
    }
}

/// Changes the name's meaning without the session's knowledge.
async fn change(schema: &PgSchema<'_>, session: &mut Raw, next: &str) {
    let mut other = schema.raw(false).await.unwrap();
    let own = next.contains("TEMP");
    let by = if own { &mut *session } else { &mut other };
    for sql in ["DROP TABLE w", next, "INSERT INTO w (id, v) VALUES (1, 0), (2, 0)"] {
        assert_eq!(error_of(by, sql).await, Default::default(), "{sql}");
    }
}

#[tokio::test]
async fn a_stale_name_writes_to_the_new_table() {
    let sql = "UPDATE w SET v = v + 1 WHERE id = 1 RETURNING v, id";
    for kind in Kind::postgres_versions() {
        // While the proxy cannot tell what a new view uses, a write waits for all undecided rows, also those of other tests.
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "meanings", BEFORE).await.impatient();
        for (next, _) in NEXT {
            for way in tier::sample(&["query", "pipeline", "BEGIN query", "BEGIN locked"], &WAYS) {
                let place = format!("{kind:?}, {way}: {next}");
                let (mut reported, mut left) = (Vec::new(), Vec::new());
                for through_the_proxy in [false, true] {
                    schema.prepare(BEFORE).await.unwrap();
                    let mut session = schema.raw(through_the_proxy).await.unwrap();
                    let mut said = Vec::new();
                    for round in 0..4 {
                        if round == 2 {
                            change(&schema, &mut session, next).await;
                        }
                        // This invalidates the session's names, so the cached meanings are used.
                        said.push(line(&session.query("RESET ALL").await.unwrap()));
                        said.push(write(&mut session, way, sql).await);
                    }
                    let rows = session.query("SELECT id, v FROM w ORDER BY id").await.unwrap();
                    reported.push(said);
                    left.push((line(&rows), schema.dump().await));
                }
                assert_eq!(reported[1], reported[0], "{place}");
                assert_eq!(left[1], left[0], "{place}");
            }
        }
    }
}

/// Keys differ when rows arrive in another encoding.
#[tokio::test]
async fn the_cache_is_per_encoding() {
    let tables = "CREATE TABLE w (name text PRIMARY KEY, v int); INSERT INTO w VALUES ('é', 0), ('e', 0)";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "meanings_encoded", tables).await;
        let mut session = schema.raw(true).await.unwrap();
        let update = |name: &str| format!("UPDATE w SET v = v + 1 WHERE name = '{name}'");
        for _ in 0..2 {
            session.query("RESET ALL").await.unwrap();
            assert_eq!(error_of(&mut session, &update("é")).await, Default::default(), "{kind:?}");
        }
        let mut holder = holding(&schema, &update("é")).await;
        let options = format!("-c search_path={}", schema.name);
        let settings = [("options", options.as_str()), ("client_encoding", "LATIN1")];
        let mut latin = Raw::connect(schema.fixture.proxy.port(kind), APP, SHOP, &settings).await.unwrap();
        latin.query("RESET ALL").await.unwrap();
        let reported = error_of(&mut latin, "UPDATE w SET v = v + 1 WHERE name = chr(233)").await;
        assert_eq!(reported.0, "55P03", "{kind:?}: {}", reported.1);
        assert_eq!(error_of(&mut latin, &update("e")).await, Default::default(), "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn a_stale_name_is_checked_against_the_new_table() {
    let sql = "UPDATE w SET v = v + 1 WHERE id = 1";
    for kind in Kind::postgres_versions() {
        for (next, _) in NEXT.iter().filter(|(_, held)| *held) {
            for way in tier::sample(&["alone", "flush", "BEGIN pipeline", "begins"], &WAYS) {
                let schema = impatient_schema(kind, "meanings_guarded", BEFORE).await;
                let mut session = schema.raw(true).await.unwrap();
                for _ in 0..2 {
                    session.query("RESET ALL").await.unwrap();
                    write(&mut session, way, sql).await;
                }
                change(&schema, &mut session, next).await;
                let mut holder = holding(&schema, "UPDATE w SET v = 5 WHERE id = 1").await;
                session.query("RESET ALL").await.unwrap();
                let reported = write(&mut session, way, sql).await;
                assert!(reported.contains("55P03"), "{kind:?}, {way}: {next}: {reported}");
                assert_eq!(
                    holder.one("SELECT atone_rollback()").await.unwrap(),
                    "rolled_back",
                    "{kind:?}: {next}"
                );
            }
        }
    }
}
