//! The cost of checking local writes, in database round trips counted on the wire.

use crate::case::schema;
use crate::differential::connect;
use atone_tests::fixture::Schema;
use atone_tests::mysql::raw::{Capabilities, Raw};
use atone_tests::mysql::script::play;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Kind, Proxy, RoundTripCounter};
use atone_tests::session::Session;
use std::fmt::Write;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT, w INT, KEY (w));
INSERT INTO t SELECT seq.n, 0, seq.n FROM (SELECT a.n * 10 + b.n AS n FROM (SELECT 0 n UNION SELECT 1 UNION SELECT 2 UNION SELECT 3 UNION SELECT 4 UNION SELECT 5 UNION SELECT 6 UNION SELECT 7 UNION SELECT 8 UNION SELECT 9) a, (SELECT 0 n UNION SELECT 1 UNION SELECT 2 UNION SELECT 3 UNION SELECT 4 UNION SELECT 5 UNION SELECT 6 UNION SELECT 7 UNION SELECT 8 UNION SELECT 9) b) seq;
CREATE TABLE s (code VARCHAR(36) PRIMARY KEY, v INT, name VARCHAR(20) UNIQUE);
INSERT INTO s SELECT CONCAT('k', id), 0, CONCAT('n', id) FROM t;
CREATE TABLE f (id INT PRIMARY KEY, w INT, s VARCHAR(36), FOREIGN KEY (s) REFERENCES s (code));
INSERT INTO f VALUES (1, 1, 'k1'), (2, 1, NULL), (3, 99, 'k3');
CREATE TABLE a (id INT AUTO_INCREMENT PRIMARY KEY, v INT, name VARCHAR(20) UNIQUE);
CREATE TABLE n (id INT AUTO_INCREMENT PRIMARY KEY, v INT);
CREATE TABLE g (w INT, at DATETIME UNIQUE, stamp TIMESTAMP NULL UNIQUE, price DECIMAL(8,2) UNIQUE, raw BINARY(4) UNIQUE, kind ENUM('a', 'b') DEFAULT 'b', id INT PRIMARY KEY, UNIQUE (w, kind));
INSERT INTO g (w, id) SELECT id, id FROM t;
CREATE PROCEDURE bump(at INT) BEGIN UPDATE t SET v = v + 1 WHERE id = at; SELECT v FROM t WHERE id = at; UPDATE t SET v = v + 1 WHERE id = at; END;
";

/// Statements that are prepared first.
const PREPARED: &str = "P ut UPDATE t SET v = v + 1 WHERE id = ?
P us UPDATE s SET v = v + 1 WHERE code = ? AND v >= 0
P uw UPDATE t SET v = v + 1 WHERE w = ?
P un UPDATE s SET name = ? WHERE code = ?
P ux UPDATE s SET name = ? WHERE name = ?
P uf UPDATE f SET s = ?, w = w + 1 WHERE w >= ? AND w < 99
P rn REPLACE INTO n VALUES (?, 5)
P ca CALL bump(?)
P dt DELETE FROM t WHERE id = ?
P ds DELETE FROM s WHERE code = ?
P in INSERT INTO n (v) VALUES (?)
P ia INSERT INTO a (v, name) VALUES (1, ?)
P is INSERT INTO s VALUES (?, 0, ?)
";

/// Local transactions, and their extra round trips beyond one per command. # is the round number.
const SHAPES: &[(&str, usize)] = &[
    // Reads cost nothing extra.
    ("Q SELECT v FROM t WHERE id = #", 0),
    ("Q BEGIN\nQ SELECT v FROM t WHERE id = #\nQ COMMIT", 0),
    // Text.
    ("Q UPDATE t SET v = 5 WHERE id = #", 1),
    ("Q UPDATE t SET v = 5 WHERE w = #", 1),
    ("Q UPDATE s SET v = 5 WHERE code = 'k#'", 1),
    ("Q UPDATE s SET name = 'm#' WHERE code = 'k#'", 1),
    ("Q UPDATE s SET name = 'm#' WHERE name = 'n#'", 2),
    ("Q UPDATE s SET name = CONCAT(name, 'x') WHERE code LIKE 'k#'", 2),
    ("Q UPDATE f SET s = 'k#' WHERE w = 1", 2),
    ("Q DELETE FROM t WHERE id = #", 1),
    // Statements with unknown keys.
    ("Q REPLACE INTO n VALUES (#, 5)", 1),
    ("Q INSERT INTO a (v, name) VALUES (1, 'm#') ON DUPLICATE KEY UPDATE v = v + 1", 1),
    ("Q CALL bump(#)", 1),
    ("Q INSERT IGNORE INTO n VALUES (1, 5), (1, 6)", 1),
    ("Q INSERT INTO n (v) SELECT v FROM t LIMIT 2", 1),
    ("Q DELETE FROM t ORDER BY id LIMIT 1", 1),
    ("Q INSERT INTO n (v) VALUES (#)", 1),
    ("Q INSERT INTO a (v, name) VALUES (1, 'm#')", 1),
    (
        "Q BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nQ UPDATE t SET v = 6 WHERE w = #\nQ DELETE FROM s WHERE code = 'k#'\nQ COMMIT",
        0,
    ),
    (
        "Q BEGIN\nQ INSERT INTO a (v, name) VALUES (1, 'm#')\nQ INSERT INTO s VALUES ('m#', 0, 'm#')\nQ COMMIT",
        1,
    ),
    // Values that the server converts, stores with a warning, or computes.
    ("Q UPDATE g SET at = '20#-01-01 10:00' WHERE w = #", 2),
    ("Q UPDATE g SET stamp = '20#-01-01', kind = 'a' WHERE w = #", 2),
    ("Q UPDATE g SET price = '#', raw = 'r#', kind = 1 WHERE w = #", 2),
    ("Q UPDATE g SET kind = DEFAULT WHERE w = #", 2),
    ("Q UPDATE s SET name = CONCAT('m#', SPACE(30)) WHERE name = 'n#'", 2),
    // After a statement that may change settings, they are queried again with the next write.
    ("Q BEGIN\nQ CALL bump(#)\nQ COMMIT", 0),
    ("Q BEGIN\nQ CALL bump(#)\nQ UPDATE t SET v = 5 WHERE id = #\nQ COMMIT", 0),
    ("Q SET NAMES utf8mb4\nQ BEGIN\nQ UPDATE t SET v = 5 WHERE id = #\nQ COMMIT", 0),
    ("Q SET NAMES utf8mb4\nQ BEGIN\nQ UPDATE t SET v = 5 WHERE w = #\nQ COMMIT", 0),
    ("Q SET NAMES utf8mb4\nQ UPDATE s SET v = 5 WHERE name = \"n#\"", 1),
    ("Q SET @who = #\nQ REPLACE INTO n VALUES (#, @who)", 1),
    ("Q SET @who = #\nQ BEGIN\nQ REPLACE INTO n VALUES (#, @who)\nQ COMMIT", 0),
    ("Q SET @who = #\nE uw #", 1),
    ("Q SET @who = #\nQ BEGIN\nE ut #\nQ COMMIT", 0),
    ("Q SET sql_mode = ''\nQ UPDATE t SET v = 5 WHERE id = #\nQ SET sql_mode = 'STRICT_ALL_TABLES'", 1),
    (
        "Q SET sql_mode = 'ANSI_QUOTES'\nP x UPDATE t SET v = v + 1 WHERE id = ?\nE x #\nQ SET sql_mode = ''",
        1,
    ),
    // A failed statement rolls back only itself.
    ("Q BEGIN\nQ INSERT INTO t VALUES (1, 1, 1)\nQ UPDATE t SET v = 5 WHERE id = #\nQ COMMIT", 0),
    // As connection pools do.
    ("Q SET autocommit = 0\nQ UPDATE t SET v = 5 WHERE id = #\nQ COMMIT\nQ SET autocommit = 1", 0),
    (
        "Q SET SESSION TRANSACTION READ WRITE\nQ SET autocommit=0\nQ INSERT INTO a (v, name) VALUES (1, 'm#')\nQ COMMIT\nQ SET autocommit=1",
        1,
    ),
    // Prepared, autocommit.
    ("E ut #", 1),
    ("E us 'k#", 1),
    ("E dt #", 1),
    ("E ds 'k#", 1),
    ("E in #", 1),
    ("E ia 'm#", 1),
    ("E is 'm# | 'm#", 1),
    ("E un 'm# | 'k#", 1),
    ("E uw #", 1),
    ("E ux 'm# | 'n#", 2),
    ("E uf 'k# | 1", 2),
    ("E rn #", 1),
    ("E ca #", 1),
    // Prepared, within a local transaction.
    ("Q BEGIN\nE ut #\nE ut 1\nE dt #\nE in 1\nQ COMMIT", 0),
    ("Q BEGIN\nE us 'k#\nE us 'k1\nE ia 'm#\nE is 'm# | 'm#\nQ COMMIT", 1),
    ("Q BEGIN\nE uw #\nE ds 'k#\nE uw 1\nE us 'k1\nQ COMMIT", 0),
    ("Q BEGIN\nE uw #\nE un 'm# | 'k#\nE ia 'm#\nE ds 'k5\nE un 'm2 | 'k2\nQ COMMIT", 1),
    (
        "Q BEGIN\nQ UPDATE s SET name = 'm#' WHERE code = 'k#'\nQ UPDATE s SET v = 1 WHERE name = 'm#'\nQ COMMIT",
        1,
    ),
];

/// MariaDB only.
const RETURNING: &[(&str, usize)] = &[
    ("Q INSERT INTO n (v) VALUES (#) RETURNING id", 1),
    ("Q INSERT INTO a (v, name) VALUES (1, 'm#') RETURNING id", 1),
    ("P ir INSERT INTO n (v) VALUES (?) RETURNING id\nE ir #", 1),
    (
        "Q BEGIN\nQ INSERT INTO n (v) VALUES (#) RETURNING id\nQ INSERT INTO t VALUES (#00, 1, 1) RETURNING *\nQ COMMIT",
        0,
    ),
    ("Q BEGIN\nQ INSERT INTO a (v, name) VALUES (1, 'm#') RETURNING id\nQ COMMIT", 0),
];

/// Counts the round trips of this many rounds in a new session.
async fn trips(
    schema: &Schema<'_>,
    kind: Kind,
    round_trips: &RoundTripCounter,
    port: u16,
    shape: &str,
    rounds: usize,
) -> usize {
    schema.prepare(kind, TABLES).await.expect("a fresh schema");
    let mut script = PREPARED.to_owned();
    for round in 10..10 + rounds {
        let _ = writeln!(script, "{}", shape.replace('#', &round.to_string()));
    }
    let before = round_trips.connections();
    let log = play(&script, async || connect(schema, port, Capabilities::Old).await).await.unwrap();
    assert!(
        !log.iter().any(|line| line.contains("#HY") || line.contains("#42")),
        "{kind:?}: {shape}: {log:#?}"
    );
    round_trips.most_since(before)
}

#[tokio::test]
async fn guarded_writes_cost_what_is_promised() {
    let schema = schema("round_trips", TABLES).await;
    let round_trips = Vec::from_iter(
        Kind::mysql_servers()
            .into_iter()
            .map(|kind| (kind, RoundTripCounter::to(schema.fixture.database(kind).port()).unwrap())),
    );
    let databases = Vec::from_iter(round_trips.iter().map(|(kind, round_trips)| (*kind, round_trips.port())));
    let coordinator = schema.fixture.coordinator.grpc();
    let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator), &databases, "").unwrap();
    let mut wrong = Vec::new();
    for (kind, round_trips) in &round_trips {
        let mut app = Session::open(*kind, proxy.port(*kind), &schema.name).await.unwrap();
        app.enlist(&["t", "s", "f", "a", "n", "g"]).await.unwrap();
        let more = if *kind == Kind::Maria { RETURNING } else { &[] };
        for (shape, extra) in SHAPES.iter().chain(more) {
            let port = proxy.port(*kind);
            let commands = shape.lines().count();
            let trips = async |rounds| trips(&schema, *kind, round_trips, port, shape, rounds).await;
            let each = RoundTripCounter::in_a_round(commands + extra, trips).await;
            if each != commands + extra {
                wrong
                    .push(format!("{kind:?}: {each} for {commands} commands, and not {extra} more: {shape}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// For applications that connect per request: a session like an earlier one needs no settings query.
#[tokio::test]
async fn a_new_session_pays_no_more() {
    let schema = schema("round_trips_new", TABLES).await;
    let round_trips = Vec::from_iter(
        Kind::mysql_servers()
            .into_iter()
            .map(|kind| (kind, RoundTripCounter::to(schema.fixture.database(kind).port()).unwrap())),
    );
    let databases = Vec::from_iter(round_trips.iter().map(|(kind, round_trips)| (*kind, round_trips.port())));
    let coordinator = schema.fixture.coordinator.grpc();
    let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator), &databases, "").unwrap();
    for (kind, round_trips) in &round_trips {
        let port = proxy.port(*kind);
        Session::open(*kind, port, &schema.name).await.unwrap().enlist(&["t"]).await.unwrap();
        let connect = async || connect(&schema, port, Capabilities::Old).await.unwrap();
        let write = async |mut raw: Raw| {
            raw.command(&raw.query(b"UPDATE t SET v = v + 1 WHERE id = 1")).await.unwrap();
            assert_eq!(raw.message().await.unwrap()[0].body[0], 0);
            raw
        };
        write(connect().await).await;
        assert_eq!(round_trips.in_new_session(connect, write).await, 2, "{kind:?}");
    }
}

/// Clients send parameter types once, and long data in advance. The server never saw the refused execution.
#[tokio::test]
async fn a_refused_execution_keeps_its_parameter_types() {
    let script = "2 Q SELECT atone_begin()
        2 Q UPDATE t SET v = 5 WHERE id = 1
        P up UPDATE t SET v = ? WHERE id = ?
        E up 7 | 1
        P name UPDATE u SET name = ? WHERE id = ?
        2 Q UPDATE u SET v = 5 WHERE id = 1
        L name 0 ab
        E name long | 1
        2 Q SELECT atone_rollback()
        A up 7 | 1
        L name 0 cd
        A name long | 1
        Q SELECT v, (SELECT name FROM u WHERE id = 1) FROM t WHERE id = 1";
    for kind in Kind::mysql_servers() {
        let schema = schema("local_refused", crate::local_writes::TABLES).await;
        let port = schema.fixture.proxy.port(kind);
        let log = play(script, async || connect(&schema, port, Capabilities::New).await).await.unwrap();
        let behind = |line: &str| {
            let at = log
                .iter()
                .position(|said| said.ends_with(line))
                .unwrap_or_else(|| panic!("{line}: {log:#?}"));
            log[at + 1].clone()
        };
        assert!(behind("E up 7 | 1").contains("is locked by"), "{kind:?}: {log:#?}");
        assert!(behind("E name long | 1").contains("is locked by"), "{kind:?}: {log:#?}");
        let rows = log.iter().rev().take(3).cloned().collect::<String>();
        assert!(rows.contains('7') && rows.contains("cd") && !rows.contains("abcd"), "{kind:?}: {log:#?}");
    }
}
