//! The cost of checking local writes, in database round trips counted on the wire.

use crate::case::schema;
use atone_tests::postgres::script::play;
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Kind, Proxy, RoundTripCounter};
use atone_tests::session::Session;
use std::fmt::Write;

const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, v int, w int); INSERT INTO t SELECT n, 0, n FROM generate_series(0, 99) n;
    CREATE TABLE s (code text PRIMARY KEY, v int, name text UNIQUE); INSERT INTO s SELECT 'k' || id, 0, 'n' || id FROM t;
    CREATE TABLE f (id int PRIMARY KEY, w int, s text REFERENCES s); INSERT INTO f VALUES (1, 1, 'k1'), (2, 1, NULL), (3, 99, 'k3');
    CREATE TABLE n (id serial PRIMARY KEY, v int);
    CREATE TABLE counted_source (id int PRIMARY KEY, v int); INSERT INTO counted_source SELECT id, 0 FROM t;
    CREATE TABLE e (id int PRIMARY KEY, v int, w int, name text); INSERT INTO e SELECT id, 0, id, 'N' || id FROM t;
    CREATE UNIQUE INDEX ON e (lower(name)) WHERE v >= 0; CREATE UNIQUE INDEX ON e (w) WHERE name <> '';
    CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p SELECT id FROM t;
    CREATE TABLE c (id int PRIMARY KEY REFERENCES p ON DELETE CASCADE); INSERT INTO c SELECT id FROM t;
    CREATE TABLE log (id int PRIMARY KEY, n int); INSERT INTO log VALUES (1, 0);
    CREATE TABLE g (id int PRIMARY KEY, v int); INSERT INTO g SELECT id, 0 FROM t;
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN UPDATE log SET n = n + 1 WHERE id = 1; RETURN NULL; END$$;
    CREATE TRIGGER noted AFTER UPDATE ON g FOR EACH ROW EXECUTE FUNCTION note();
    CREATE FUNCTION bump(at int) RETURNS int LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = at RETURNING v';
    CREATE PROCEDURE bumps(at int) LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = at'";

/// Statements that are prepared first.
const PREPARED: &str = "P ut UPDATE t SET v = v + 1 WHERE id = $1
P is INSERT INTO s VALUES ($1, 0, $2)
S
";

/// Local transactions, and their extra round trips beyond one per command. # is the round number.
const SHAPES: &[(&str, usize)] = &[
    // Reads cost nothing extra.
    ("Q SELECT v FROM t WHERE id = #", 0),
    ("Q BEGIN\nQ SELECT v FROM t WHERE id = #\nQ COMMIT", 0),
    // Autocommit.
    ("Q UPDATE t SET v = 5 WHERE id = #", 1),
    // Without the primary key, one more reads the keys to reserve.
    ("Q UPDATE s SET name = 'm#' WHERE name = 'n#'", 2),
    ("Q UPDATE f SET s = 'k#' WHERE w = 1", 2),
    ("Q DELETE FROM t WHERE id = #", 1),
    ("Q UPDATE e SET name = 'M#', w = -# WHERE id = #", 1),
    ("Q BEGIN\nQ UPDATE e SET name = 'M#' WHERE id = #\nQ DELETE FROM e WHERE id = #\nQ COMMIT", 0),
    ("Q INSERT INTO n (v) VALUES (#)", 1),
    ("Q INSERT INTO s VALUES ('m#', 0, 'm#') ON CONFLICT (code) DO UPDATE SET v = 1", 1),
    // No other test has a table of this name: see `a_source_is_looked_up_while_a_table_of_its_name_is_undecided`.
    ("Q INSERT INTO n (v) SELECT v FROM counted_source LIMIT 2", 1),
    ("Q DELETE FROM p WHERE id = #", 1),
    ("Q UPDATE g SET v = 5 WHERE id = #", 1),
    ("Q SELECT bump(#)", 1),
    ("Q CALL bumps(#)", 1),
    ("Q SET application_name = 'a#'\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    // As applications pass the user to row-level security and audit triggers.
    ("Q SET app.role = 'a#'\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    ("Q SELECT set_config('app.who', '#', false)\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    ("Q BEGIN\nQ SELECT set_config('app.who', '#', true)\nQ UPDATE t SET v = 5 WHERE id = #\nQ COMMIT", 0),
    // One is the syntax check of the whole text.
    ("Q UPDATE t SET v = 5 WHERE id = #; UPDATE t SET v = 6 WHERE id = 1", 2),
    // Prepared, autocommit.
    ("B - ut #\nE -\nS", 1),
    ("B - is m# | m#\nE -\nS", 1),
    ("P - UPDATE t SET v = 5 WHERE w = #\nB - -\nD P -\nE -\nS", 2),
    // Within a local transaction.
    (
        "Q BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nQ UPDATE t SET v = 6 WHERE w = #\nQ DELETE FROM s WHERE code = 'k#'\nQ COMMIT",
        1,
    ),
    ("Q BEGIN\nQ INSERT INTO s VALUES ('m#', 0, 'm#')\nQ INSERT INTO n (v) VALUES (#)\nQ COMMIT", 0),
    ("Q BEGIN\nB - ut #\nE -\nS\nB - is m# | m#\nE -\nS\nQ COMMIT", 0),
    ("Q BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nP - COMMIT\nB - -\nE -\nS", 0),
    ("Q BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nQ ROLLBACK", 0),
    ("Q BEGIN\nQ SAVEPOINT a\nQ UPDATE t SET v = 5 WHERE id = #\nQ RELEASE a\nQ COMMIT", 0),
    (
        "Q BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nQ SAVEPOINT a\nQ INSERT INTO t VALUES (1, 1, 1)\nQ ROLLBACK TO a\nQ COMMIT",
        0,
    ),
    // As drivers do: BEGIN is sent with the first statement.
    ("P - BEGIN\nB - -\nE -\nB - ut #\nE -\nS\nQ COMMIT", 0),
    // Only the server's counters show writes of triggers and cascades.
    ("Q BEGIN\nQ DELETE FROM p WHERE id = #\nQ UPDATE g SET v = 5 WHERE id = #\nQ COMMIT", 1),
    // Names are resolved again after a statement that may change their meaning.
    ("Q SET search_path = shop_round_trips\nQ BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nQ COMMIT", 0),
    (
        "Q RESET ALL\nQ BEGIN\nQ SELECT v FROM s WHERE code = 'k#' FOR UPDATE\nQ UPDATE t SET v = 5 WHERE id = #\nQ UPDATE f SET w = 1 WHERE id = 1\nQ COMMIT",
        1,
    ),
    ("Q SET search_path = shop_round_trips\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    ("Q SET search_path = shop_round_trips\nB - ut #\nE -\nS", 1),
    ("Q SET search_path = shop_round_trips\nP - UPDATE t SET v = 5 WHERE w = #\nB - -\nD P -\nE -\nS", 2),
    ("Q SET ROLE NONE\nQ UPDATE g SET v = 5 WHERE id = #", 1),
    ("Q RESET ALL\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    ("Q DISCARD ALL\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    ("Q BEGIN\nQ SELECT 1\nQ ROLLBACK\nQ UPDATE t SET v = 5 WHERE id = #", 1),
    (
        "Q BEGIN\nQ UPDATE g SET v = 5 WHERE id = #\nQ SAVEPOINT a\nQ UPDATE g SET v = 6 WHERE id = #\nQ SAVEPOINT b\nQ RELEASE b\nQ COMMIT",
        1,
    ),
];

async fn connect(schema: &PgSchema<'_>, port: u16) -> atone_tests::Result<Raw> {
    let options = format!("-c search_path={}", schema.name);
    Raw::connect(port, APP, SHOP, &[("options", &options)]).await.map(Raw::gathering)
}

/// Only writes to enlisted tables are checked.
async fn enlist(kind: Kind, port: u16, schema: &PgSchema<'_>) {
    let mut app = Session::open(kind, port, &schema.name).await.unwrap();
    app.enlist(&["t", "s", "f", "n", "e"]).await.unwrap();
}

/// Counts the round trips of this many rounds in a new session.
async fn trips(
    (fixture, kind): (&PgFixture, Kind),
    round_trips: &RoundTripCounter,
    port: u16,
    shape: &str,
    rounds: usize,
) -> usize {
    let schema = fixture.schema(kind, "round_trips", TABLES).await;
    let mut script = PREPARED.to_owned();
    for round in 10..10 + rounds {
        let _ = writeln!(script, "{}", shape.replace('#', &round.to_string()));
    }
    let before = round_trips.connections();
    let log = play(&script, async || connect(&schema, port).await).await.unwrap();
    let unknown = |line: &String| line.contains("C=\"42") || line.contains("atone");
    assert!(!log.iter().any(unknown), "{kind:?}: {shape}: {log:#?}");
    round_trips.most_since(before)
}

/// It has its own servers. On the shared ones, its proxy would get other tests' undos for as long as it runs.
#[tokio::test]
async fn guarded_writes_cost_what_is_promised() {
    let mut wrong = Vec::new();
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let round_trips = RoundTripCounter::to(fixture.database(kind).port()).unwrap();
        let databases = [(kind, round_trips.port())];
        let proxy =
            Proxy::start_at(Profile::Debug, Some(&fixture.coordinator.grpc()), &databases, "").unwrap();
        let port = proxy.port(kind);
        enlist(kind, port, &fixture.schema(kind, "round_trips", TABLES).await).await;
        for (shape, extra) in SHAPES {
            let commands = shape.lines().filter(|line| line.starts_with('Q') || *line == "S").count();
            let trips = async |rounds| trips((&fixture, kind), &round_trips, port, shape, rounds).await;
            let each = RoundTripCounter::in_a_round(commands + extra, trips).await;
            if each != commands + extra {
                wrong
                    .push(format!("{kind:?}: {each} for {commands} commands, and not {extra} more: {shape}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Only the server can rule out that a name without a schema means the table in the other schema.
#[tokio::test]
async fn a_source_is_looked_up_while_a_table_of_its_name_is_undecided() {
    let kind = Kind::Pg15;
    let tables =
        "CREATE TABLE twin_source (id int PRIMARY KEY, v int); INSERT INTO twin_source VALUES (1, 0);
        CREATE TABLE n (id serial PRIMARY KEY, v int)";
    let own = schema(kind, "round_trips_own", tables).await;
    let other = schema(kind, "round_trips_other", tables).await;
    let round_trips = RoundTripCounter::to(own.fixture.database(kind).port()).unwrap();
    let (coordinator, databases) = (own.fixture.coordinator.grpc(), [(kind, round_trips.port())]);
    let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator), &databases, "").unwrap();
    let port = proxy.port(kind);
    Session::open(kind, port, &own.name).await.unwrap().enlist(&["n"]).await.unwrap();
    let trips = async |rounds: usize| {
        let (connection, mut app) =
            round_trips.open_session(async || connect(&own, port).await.unwrap()).await;
        for _ in 0..rounds {
            assert_eq!(
                app.one("INSERT INTO n (v) SELECT v FROM twin_source RETURNING v").await.unwrap(),
                "0"
            );
        }
        round_trips.of_connection(connection)
    };
    assert_eq!(RoundTripCounter::in_a_round(2, &trips).await, 2);

    let mut holder = Session::open(kind, port, &other.name).await.unwrap();
    holder.query("SELECT atone_begin()").await.unwrap();
    holder.query("UPDATE twin_source SET v = 1 WHERE id = 1").await.unwrap();
    assert_eq!(RoundTripCounter::in_a_round(3, &trips).await, 3);
    holder.query("SELECT atone_commit()").await.unwrap();
}

/// The view's table may have a hidden row. No other test may leave rows undecided, so this one has its own server.
#[tokio::test]
async fn a_write_through_a_known_view_needs_no_lookup() {
    let kind = Kind::Pg15;
    let fixture = PgFixture::private(kind);
    let tables = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (2, 0);
        CREATE VIEW tv AS SELECT id, v FROM t; CREATE TABLE other (id int PRIMARY KEY)";
    let schema = fixture.schema(kind, "round_trips_view", tables).await;
    let round_trips = RoundTripCounter::to(fixture.database(kind).port()).unwrap();
    let databases = [(kind, round_trips.port())];
    let proxy = Proxy::start_at(Profile::Debug, Some(&fixture.coordinator.grpc()), &databases, "").unwrap();
    let port = proxy.port(kind);
    Session::open(kind, port, &schema.name).await.unwrap().enlist(&["t", "other"]).await.unwrap();
    let trips = async |rounds: usize| {
        let (connection, mut app) =
            round_trips.open_session(async || connect(&schema, port).await.unwrap()).await;
        for _ in 0..rounds {
            app.query("SET search_path = shop_round_trips_view").await.unwrap();
            assert_eq!(app.one("UPDATE tv SET v = 5 WHERE id = 1 RETURNING v").await.unwrap(), "5");
        }
        round_trips.of_connection(connection)
    };
    assert_eq!(RoundTripCounter::in_a_round(3, &trips).await, 3);

    let mut holder = Session::open(kind, port, &schema.name).await.unwrap();
    holder.query("SELECT atone_begin()").await.unwrap();
    holder.query("INSERT INTO other VALUES (1)").await.unwrap();
    assert_eq!(RoundTripCounter::in_a_round(3, &trips).await, 3);
    holder.query("SELECT atone_commit()").await.unwrap();
}

/// For applications that connect per request: names cached by a similar session are confirmed with the write,
/// not queried first.
#[tokio::test]
async fn a_new_session_pays_no_more() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "round_trips_new", TABLES).await;
        let round_trips = RoundTripCounter::to(schema.fixture.database(kind).port()).unwrap();
        let (coordinator, databases) = (schema.fixture.coordinator.grpc(), [(kind, round_trips.port())]);
        let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator), &databases, "").unwrap();
        enlist(kind, proxy.port(kind), &schema).await;
        let connect = async || connect(&schema, proxy.port(kind)).await.unwrap();
        let write = async |mut raw: Raw| {
            assert_eq!(raw.one("UPDATE t SET v = 7 WHERE id = 1 RETURNING v").await.unwrap(), "7");
            raw
        };
        write(connect().await).await;
        assert_eq!(round_trips.in_new_session(connect, write).await, 2, "{kind:?}");
    }
}

/// A session's cached names expire while it is idle.
#[tokio::test]
async fn an_idle_session_pays_no_more() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "round_trips_idle", TABLES).await;
        let round_trips = RoundTripCounter::to(schema.fixture.database(kind).port()).unwrap();
        let (coordinator, databases) = (schema.fixture.coordinator.grpc(), [(kind, round_trips.port())]);
        let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator), &databases, "").unwrap();
        enlist(kind, proxy.port(kind), &schema).await;
        let block = "Q BEGIN\nQ UPDATE t SET v = 5 WHERE id = 1\nQ UPDATE s SET v = 5 WHERE code = 'k1'\nQ UPDATE e SET v = 5 WHERE id = 1\nQ COMMIT\n";
        let session = async |pause: &str| {
            let before = round_trips.connections();
            let say = format!("{block}Q SELECT pg_sleep({pause})\n{block}");
            play(&say, async || connect(&schema, proxy.port(kind)).await).await.unwrap();
            round_trips.most_since(before)
        };
        let (mut busy, mut idle) = (usize::MAX, usize::MAX);
        for _ in 0..RoundTripCounter::ATTEMPTS {
            busy = busy.min(session("0").await);
            idle = idle.min(session("5.5").await);
        }
        assert_eq!(idle, busy, "{kind:?}");
    }
}
