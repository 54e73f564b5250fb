//! Outside a global transaction the proxy is transparent: each session is played directly and through the
//! proxy, and all responses must be equal.

use crate::differential_binary::BINARY;
use crate::differential_local_writes::{GUARDED, WAITING};
use crate::differential_text::TEXT;
use crate::differential_transactions::{TRACKED, TRANSACTIONS};
use atone_tests::Result;
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::mysql::Raw;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::response::Response;
use atone_tests::mysql::script::play;
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;
use atone_tests::{sql, tier};
use futures_util::future::join_all;
use std::fmt::Write;
use std::sync::LazyLock;

/// Keeps query plans, which show in status flags, independent of when the server updates statistics.
const TABLES: &str = "CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY, v INT, s VARCHAR(20), UNIQUE KEY vs (v, s)) STATS_AUTO_RECALC=0;
INSERT INTO t VALUES (1, 10, 'ten'), (2, 20, 'twänty'), (3, NULL, NULL);
CREATE TABLE c (id INT PRIMARY KEY, t_id INT NOT NULL, FOREIGN KEY (t_id) REFERENCES t (id), CHECK (id > 0)) STATS_AUTO_RECALC=0;
INSERT INTO c VALUES (1, 1);
CREATE TABLE l (id INT AUTO_INCREMENT PRIMARY KEY, b LONGBLOB) STATS_AUTO_RECALC=0;
CREATE TABLE k (id INT PRIMARY KEY, i8 TINYINT, u8 TINYINT UNSIGNED, i16 SMALLINT, i24 MEDIUMINT, i64 BIGINT, u64 BIGINT UNSIGNED,
 f FLOAT, d DOUBLE, n DECIMAL(20,5), z INT(8) ZEROFILL, bits BIT(10), da DATE, ti TIME(3), dt DATETIME(6), ts TIMESTAMP NULL,
 y YEAR, ch CHAR(5), vc VARCHAR(9) CHARACTER SET latin1, bi BINARY(4), vb VARBINARY(4), tx TEXT, bl BLOB, e ENUM('a','ü'),
 se SET('x','y','z'), j JSON, g GEOMETRY) STATS_AUTO_RECALC=0;
INSERT INTO k (id) VALUES (1);
INSERT INTO k VALUES (2, -128, 255, -32768, 8388607, -9223372036854775808, 18446744073709551615, 1.5, -2.5e100, 12345.67891, 42,
 b'1010', '2024-02-29', '-838:59:59', '2024-02-29 12:34:56.789012', NULL, 1999, 'äöü', 'é', x'00ff', x'', 'text', x'deadbeef',
 'ü', 'x,z', '{\"a\": [1, null]}', ST_GeomFromText('POINT(1 2)'));
CREATE TABLE q (code VARCHAR(9) PRIMARY KEY, v INT) STATS_AUTO_RECALC=0;
CREATE PROCEDURE two() BEGIN SELECT id FROM t ORDER BY id; SELECT 'second' AS b, v FROM t WHERE id = 1; END;
CREATE PROCEDURE sums(IN a INT, INOUT b INT, OUT s VARCHAR(20)) BEGIN SET b = a + b; SET s = CONCAT('is ', b); SELECT a; END;
CREATE PROCEDURE fails() BEGIN SELECT 1; UPDATE t SET v = 5 WHERE id = 1; SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'no', MYSQL_ERRNO = 4711; END;
CREATE VIEW w AS SELECT id, s FROM t;
";

/// The schema without the tables that a script does not name. Creating them takes longer than the script.
pub(crate) fn tables_for(script: &str) -> String {
    let is_named = |table: &str| script.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word == table);
    let is_needed = |statement: &&str| {
        statement.split(' ').nth(2).is_none_or(|table| !["k", "l", "q"].contains(&table) || is_named(table))
    };
    TABLES.split_inclusive(";\n").filter(is_needed).collect()
}

/// Servers on which no other test holds a global lock. Unparsed statements wait for all locks of a database.
fn without_locks() -> &'static Fixture {
    static OWN: LazyLock<Fixture> = LazyLock::new(Fixture::private);
    &OWN
}

/// A connection that never reports the slow-query flag, which depends on machine load.
pub(crate) async fn connect(schema: &Schema<'_>, port: u16, capabilities: Capabilities) -> Result<Raw> {
    let mut raw = Raw::connect(port, APP, &schema.name, capabilities).await?;
    let patient = raw.query(b"SET long_query_time = 3600");
    raw.command(&patient).await?;
    raw.answer(Response::Results).await?;
    Ok(raw)
}

/// Plays a session directly and through the proxy, and returns the first difference.
async fn compare(
    schema: &Schema<'_>,
    kind: Kind,
    capabilities: Capabilities,
    name: &str,
    script: &str,
) -> std::result::Result<(), String> {
    let name = format!("{name}, {capabilities:?}");
    let mut reported = Vec::new();
    for port in [schema.fixture.database(kind).port(), schema.fixture.proxy.port(kind)] {
        schema.prepare(kind, &tables_for(script)).await.expect("a fresh schema");
        let log = play(script, async || connect(schema, port, capabilities).await).await;
        let log = log.map_err(|error| format!("{name}: {error}"))?;
        reported.push((log, schema.dump(kind).await));
    }
    let ((expected, right), (got, left)) = (&reported[0], &reported[1]);
    for (at, (left, right)) in got.iter().zip(expected).enumerate() {
        if left != right {
            let before = got[at.saturating_sub(4)..at].join("\n");
            return Err(format!("{name}: after\n{before}\nthrough the proxy:\n{left}\ndirect:\n{right}"));
        }
    }
    if got.len() != expected.len() || left != right {
        return Err(format!("{name}: the ends differ:\n{got:#?}\nand\n{expected:#?}\n{left}\nand\n{right}"));
    }
    Ok(())
}

/// The number of concurrent sessions. They mostly wait.
const LANES: usize = 3;

/// Plays all sessions, several schemas at a time, and returns what `play` reports. Some responses contain the
/// schema's name.
pub(crate) async fn in_lanes(
    (fixture, kind): (&Fixture, Kind),
    prefix: &str,
    sessions: &[(&str, &str)],
    play: impl AsyncFn(&Schema<'_>, &str, &str) -> Option<String>,
) -> Vec<String> {
    let (large, small): (Vec<_>, Vec<_>) = sessions.iter().partition(|session| is_large(session));
    let lane = async |lane: usize, sessions: Vec<&(&str, &str)>| {
        let schema = warm_schema(fixture, kind, &format!("{prefix}_{lane}")).await;
        let mut failed = Vec::new();
        for (name, script) in sessions {
            failed.extend(play(&schema, name, &script.replace("$SCHEMA", &schema.name)).await);
        }
        failed
    };
    let share = |at| lane(at, small.iter().copied().skip(at).step_by(LANES).collect());
    let mut failed = join_all((0..LANES.min(small.len())).map(share)).await.concat();
    if !large.is_empty() {
        failed.extend(lane(LANES, large).await);
    }
    failed
}

/// Whether a session has a value of a megabyte or more. That occupies an unoptimised proxy for seconds, during which
/// other sessions would time out.
pub(crate) fn is_large((_, script): &(&str, &str)) -> bool {
    script
        .split('*')
        .filter_map(|rest| rest.split_once('}')?.0.parse::<usize>().ok())
        .any(|count| count >= 1_000_000)
}

/// A schema in which the proxy has met the account, so that its grants stay as they are.
async fn warm_schema<'w>(fixture: &'w Fixture, kind: Kind, schema: &str) -> Schema<'w> {
    let schema = fixture.schema(schema, "").await;
    let mut app = schema.app(kind).await;
    sql::begin(&mut app).await.unwrap();
    sql::rollback(&mut app).await.unwrap();
    app.disconnect().await.unwrap();
    schema
}

/// Sessions with malformed executions. With query attributes they have no direct counterpart on MariaDB, where only
/// the proxy offers that format.
const MALFORMED: [&str; 4] =
    ["too few parameters", "too many parameters", "a time that is cut short", "empty and short commands"];

/// Runs each session with both sets of client capabilities. Outside the full tier, each server gets one set.
async fn differential(kind: Kind, schema: &str, sessions: &[(&str, &str)]) {
    let play = async |schema: &Schema<'_>, name: &str, script: &str| {
        let one = if kind == Kind::Maria { Capabilities::Old } else { Capabilities::New };
        let both = tier::is_full() && !(kind == Kind::Maria && MALFORMED.contains(&name));
        for capabilities in if both { vec![Capabilities::Old, Capabilities::New] } else { vec![one] } {
            if let Err(difference) = compare(schema, kind, capabilities, name, script).await {
                return Some(difference);
            }
        }
        None
    };
    let failed = in_lanes((without_locks(), kind), schema, sessions, play).await;
    assert!(failed.is_empty(), "{} sessions differ on {kind:?}:\n{}", failed.len(), failed.join("\n---\n"));
}

#[tokio::test]
#[ignore = "extended tier"]
async fn text_on_mysql() {
    differential(Kind::MySql, "differential_text_mysql", TEXT).await;
}

#[tokio::test]
async fn text_on_mariadb() {
    differential(Kind::Maria, "differential_text_mariadb", TEXT).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn binary_on_mysql() {
    differential(Kind::MySql, "differential_binary_mysql", BINARY).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn binary_on_mariadb() {
    differential(Kind::Maria, "differential_binary_mariadb", BINARY).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn guarded_on_mysql() {
    differential(Kind::MySql, "differential_guard_mysql", &[GUARDED, WAITING].concat()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn guarded_on_mariadb() {
    differential(Kind::Maria, "differential_guard_mariadb", &[GUARDED, WAITING].concat()).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn transactions_on_mysql() {
    differential(Kind::MySql, "differential_transactions_mysql", TRANSACTIONS).await;
}

#[tokio::test]
async fn transactions_on_mariadb() {
    differential(Kind::Maria, "differential_transactions_mariadb", TRANSACTIONS).await;
}

#[tokio::test]
async fn tracked_on_both() {
    for kind in Kind::mysql_servers() {
        // MariaDB leaves a flag set for clients whose capabilities cannot express it.
        let play = async |schema: &Schema<'_>, name: &str, script: &str| {
            compare(schema, kind, Capabilities::New, name, script).await.err()
        };
        let failed = in_lanes((without_locks(), kind), "differential_tracked", TRACKED, play).await;
        assert!(failed.is_empty(), "{kind:?}:\n{}", failed.join("\n---\n"));
    }
}

#[tokio::test]
async fn many_columns_and_parameters() {
    let mut columns = String::from("SELECT 0 AS c0");
    (1..3000).for_each(|n| write!(columns, ", {n} AS c{n}").unwrap());
    let marks = vec!["?"; 2000].join(", ");
    let values = (0..2000).map(|n| n.to_string()).collect::<Vec<_>>().join(" | ");
    let script = format!("Q {columns}\nP c {columns}\nE c\nP p SELECT {marks}\nE p {values}");
    let short = format!("P p SELECT {marks}\nE p {values}\nE p 1");
    for kind in Kind::mysql_servers() {
        differential(kind, "differential_wide", &[("wide", &script), (MALFORMED[0], &short)]).await;
    }
}
