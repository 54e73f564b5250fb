//! With `atone.isolation = 'read_committed'`, plain reads never see undecided writes, or writes that were
//! undone during the read.

use crate::case::{error_in, error_of, impatient_schema, schema};
use atone_tests::postgres::message::{self, Message, line, message};
use atone_tests::postgres::{PgSchema, Raw, script::play};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Kind, Proxy};

const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, v int);
    INSERT INTO t VALUES (1, 10), (2, 20), (3, 30);
    CREATE TABLE other (id int PRIMARY KEY, t_id int);
    INSERT INTO other VALUES (1, 1), (2, 2), (4, 4);
    CREATE TABLE p (id int PRIMARY KEY, v int) PARTITION BY RANGE (id);
    CREATE TABLE p1 PARTITION OF p FOR VALUES FROM (1) TO (10);
    CREATE TABLE p2 PARTITION OF p FOR VALUES FROM (10) TO (20);
    INSERT INTO p VALUES (1, 10), (11, 110);
    CREATE VIEW seen AS SELECT id, v * 2 AS w FROM t;
    CREATE VIEW further AS SELECT sum(w) AS n FROM seen;
    CREATE FUNCTION total() RETURNS bigint LANGUAGE sql STABLE AS 'SELECT sum(v) FROM t';
    CREATE FUNCTION slow() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT sum(v) FROM t); END';
    CREATE MATERIALIZED VIEW kept AS SELECT 1 AS a";

/// The undecided writes: one update, one delete and one insert.
const WRITES: [&str; 4] = [
    "UPDATE t SET v = 11 WHERE id = 1",
    "DELETE FROM t WHERE id = 2",
    "INSERT INTO t VALUES (4, 40)",
    "UPDATE p SET v = 111 WHERE id = 11",
];

const READS: [&str; 16] = [
    "SELECT id, v FROM t ORDER BY id",
    "SELECT v FROM t WHERE id = 1",
    "SELECT count(*), sum(v) FROM t",
    "SELECT o.id, t.v FROM other o LEFT JOIN t ON t.id = o.t_id ORDER BY 1",
    "SELECT o.id FROM other o WHERE EXISTS (SELECT FROM t WHERE t.id = o.t_id) ORDER BY 1",
    "WITH a AS (SELECT max(v) AS m FROM t) SELECT m FROM a",
    "SELECT * FROM seen ORDER BY id",
    "TABLE further",
    "SELECT total()",
    "SELECT slow(), 1",
    "SELECT v FROM p ORDER BY id",
    "SELECT v FROM p2",
    "(SELECT id FROM t) UNION SELECT 99 ORDER BY 1",
    "WITH a AS (SELECT 1) (SELECT id FROM t ORDER BY id FETCH FIRST 2 ROWS ONLY)",
    "COPY (SELECT id, v FROM t ORDER BY id) TO STDOUT",
    "VALUES ((SELECT sum(v) FROM t))",
];

async fn run(raw: &mut Raw, sql: &str) {
    assert_eq!(error_of(raw, sql).await, Default::default(), "{sql}");
}

/// A proxy whose reads use no before images until their lock wait has ended.
fn patient(schema: &PgSchema<'_>) -> Proxy {
    let coordinator = schema.fixture.coordinator.grpc();
    Proxy::start_with(
        Profile::Debug,
        Some(&coordinator),
        &[schema.fixture.database(schema.kind)],
        "read_wait_ms = 600000",
    )
    .unwrap()
}

/// A read_committed session that waits for decisions.
async fn strict(schema: &PgSchema<'_>) -> Raw {
    with_level(schema.raw(true).await.unwrap()).await
}

async fn with_level(mut raw: Raw) -> Raw {
    run(&mut raw, "SET atone.isolation = 'read_committed'").await;
    run(&mut raw, "SET atone.lock_wait = '3s'").await;
    raw
}

async fn writer(schema: &PgSchema<'_>, writes: &[&str]) -> (Raw, String) {
    let mut raw = schema.raw(true).await.unwrap();
    let xid = raw.one("SELECT atone_begin('writer')").await.unwrap();
    for write in writes {
        run(&mut raw, write).await;
    }
    (raw, xid)
}

/// The setting's name may be a parameter, and a read may lock rows that cannot be determined.
#[tokio::test]
async fn every_way_to_set_the_level_and_to_read() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "wanted", TABLES).await;
        let (mut writer, _) = writer(&schema, &["UPDATE t SET v = 11 WHERE id = 1"]).await;
        for read in [
            "SELECT slow()",
            "SELECT w FROM seen FOR UPDATE",
            "SELECT v FROM t WHERE id = (SELECT 1) FOR SHARE",
        ] {
            let script = format!(
                "Q SET atone.lock_wait = '50ms'\nP - SELECT set_config($1, $2, false)\nB - - atone.isolation | read_committed\nE -\nS
                 P - {read}\nB - -\nE -\nS\nQ {read}"
            );
            let reported = play(&script, async || schema.raw(true).await).await.unwrap().join("\n");
            assert_eq!(reported.matches("55P03").count(), 2, "{kind:?}: {read}: {reported}");
        }
        assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// The same text has just run in another schema, so its plan knows only the routines that existed then.
#[tokio::test]
async fn a_function_that_was_just_created_directly_is_not_taken_for_its_namesake() {
    const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 10)";
    let bodies = ["RETURN (SELECT v FROM t)", "UPDATE t SET v = 0 WHERE v = 10; RETURN 0"];
    for kind in Kind::postgres_versions() {
        for (number, body) in bodies.into_iter().enumerate() {
            let create =
                format!("CREATE FUNCTION twin{number}() RETURNS int LANGUAGE plpgsql AS 'BEGIN {body}; END'");
            let call = format!("SELECT twin{number}()");
            let first = impatient_schema(kind, "first_twin", &format!("{TABLE}; {create}")).await;
            // Only routines in several schemas make the proxy choose by the `search_path`.
            impatient_schema(kind, "other_twin", &format!("{TABLE}; {create}")).await;
            let second = impatient_schema(kind, "second_twin", TABLE).await;
            let (mut writer, _) = writer(&second, &["UPDATE t SET v = 11 WHERE id = 1"]).await;
            let mut direct = second.raw(false).await.unwrap();
            let mut caller = second.raw(true).await.unwrap();

            run(&mut first.raw(true).await.unwrap(), &call).await;
            run(&mut direct, &create).await;
            let answer = line(&caller.query(&call).await.unwrap());
            assert!(answer.contains("55P03"), "{kind:?}: {body}: {answer}");
            assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

/// The rows of a response, or its error.
fn rows(answer: &[Message]) -> String {
    let kept = answer.iter().filter(|m| matches!(m.kind, b'D' | b'd' | b'E'));
    line(&kept.cloned().collect::<Vec<_>>())
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum How {
    Query,
    Prepared,
    Block,
    Text,
}

async fn read(raw: &mut Raw, sql: &str, how: How) -> String {
    let answer = match how {
        How::Query => raw.query(sql).await,
        How::Prepared => raw.prepared(sql, 0).await,
        How::Block => {
            run(raw, "BEGIN").await;
            let answer = raw.query(sql).await.unwrap();
            run(raw, "COMMIT").await;
            Ok(answer)
        }
        How::Text => raw.query(&format!("SELECT FROM other WHERE false; {sql}; SELECT 1 WHERE false")).await,
    };
    rows(&answer.unwrap_or_else(|error| panic!("{sql}: {error}")))
}

#[tokio::test]
async fn a_read_waits_for_the_decision_and_repeats_after_a_rollback() {
    for kind in Kind::postgres_versions() {
        for end in ["committed", "rolled_back"] {
            let schema = impatient_schema(kind, "isolation_waits", TABLES).await;
            let proxy = patient(&schema);
            let mut loose = schema.raw(true).await.unwrap();
            run(&mut loose, "SET atone.isolation = 'read_uncommitted'").await;
            let mut before = Vec::new();
            for sql in READS {
                before.push(read(&mut loose, sql, How::Query).await);
            }
            let (mut writer, xid) = writer(&schema, &WRITES).await;
            for (sql, before) in READS.iter().zip(&before) {
                // At that level undecided writes are visible, and reads do not wait.
                assert_ne!(&read(&mut loose, sql, How::Query).await, before, "{kind:?}: {sql}");
            }
            let mut readers = Vec::new();
            for sql in READS {
                for how in [How::Query, How::Prepared, How::Block, How::Text] {
                    if how == How::Prepared && sql.starts_with("COPY") {
                        continue;
                    }
                    // The first reader must still wait when the last one has arrived.
                    let mut raw = through(&proxy, &schema, "").await;
                    run(&mut raw, "SET atone.lock_wait = '600s'").await;
                    readers.push((sql, how, tokio::spawn(async move { read(&mut raw, sql, how).await })));
                }
            }
            schema.fixture.api().await_waiters(&xid, readers.len()).await;
            for (sql, how, reader) in &readers {
                assert!(!reader.is_finished(), "{kind:?}, {how:?}: {sql}");
            }
            // Reads of unlocked tables and of the transaction's own writes do not wait.
            let mut other = strict(&schema).await;
            run(&mut other, "SELECT * FROM other").await;
            run(&mut writer, "SET atone.isolation = 'read_committed'").await;
            assert_eq!(writer.one("SELECT sum(v) FROM t").await.unwrap(), "81");
            match end {
                "committed" => assert_eq!(writer.one("SELECT atone_commit()").await.unwrap(), end),
                _ => assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), end),
            }
            schema.wait_until_idle(&xid).await;
            for (sql, how, reader) in readers {
                let right = read(&mut loose, sql, How::Query).await;
                assert_eq!(reader.await.unwrap(), right, "{kind:?}, {end}, {how:?}: {sql}");
            }
        }
    }
}

/// A proxy that pauses between a read and its lock check.
fn pausing(schema: &PgSchema<'_>) -> Proxy {
    let mut proxy = Proxy::start(
        Profile::Debug,
        Some(&schema.fixture.coordinator.grpc()),
        &[schema.fixture.database(schema.kind)],
    )
    .unwrap();
    proxy.restart_with_hold_at("proxy.before_check_read").unwrap();
    proxy
}

async fn through(proxy: &Proxy, schema: &PgSchema<'_>, more: &str) -> Raw {
    let options = format!("-c search_path={} {more}", schema.name);
    Raw::connect(proxy.port(schema.kind), APP, SHOP, &[("options", &options)]).await.unwrap()
}

#[tokio::test]
async fn a_read_repeats_after_an_undo_just_before_its_check() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "isolation_undone", TABLES).await;
        let mut proxy = pausing(&schema);
        // The setting may be a startup parameter.
        let option = "-c atone.isolation=read_committed";
        let again = through(&proxy, &schema, option).await;
        let mut fixed = through(&proxy, &schema, option).await;
        run(&mut fixed, "BEGIN ISOLATION LEVEL REPEATABLE READ").await;
        let mut wrote = through(&proxy, &schema, option).await;
        run(&mut wrote, "BEGIN").await;
        run(&mut wrote, "UPDATE other SET t_id = 9 WHERE id = 4").await;
        let mut cursor = through(&proxy, &schema, option).await;
        run(&mut cursor, "BEGIN").await;
        let (mut writer, xid) = writer(&schema, &WRITES).await;
        let query = |mut raw: Raw, sql: &'static str| {
            tokio::spawn(async move { raw.query(sql).await.map(|answer| (rows(&answer), raw)).unwrap() })
        };
        proxy.hold();
        let again = query(again, "SELECT sum(v) FROM t");
        let fixed = query(fixed, "SELECT sum(v) FROM t");
        let wrote = query(wrote, "TABLE further");
        let cursor = query(cursor, "DECLARE c CURSOR FOR SELECT v FROM t ORDER BY id; FETCH 1 FROM c");
        proxy.await_held(4).await;
        assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        schema.wait_until_idle(&xid).await;
        proxy.release();
        let (answer, mut again) = again.await.unwrap();
        assert!(answer.contains("60") && !answer.contains("81"), "{kind:?}: {answer}");
        for (read, expected) in [(wrote, "120"), (cursor, "10"), (fixed, "60")] {
            let answer = read.await.unwrap().0;
            assert!(answer.contains(expected) && !answer.contains("40001"), "{kind:?}: {answer}");
        }
        assert_eq!(again.one("SELECT sum(v) FROM t").await.unwrap(), "60", "{kind:?}");
    }
}

#[tokio::test]
async fn the_setting_is_the_servers_and_has_two_values() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "isolation_setting", TABLES).await;
        let (mut writer, _) = writer(&schema, &WRITES[..1]).await;
        let mut raw = schema.raw(true).await.unwrap();
        run(&mut raw, "SET atone.lock_wait = 0").await;
        let sum = "SELECT sum(v) FROM t";
        for wrong in ["SET atone.isolation = 'serializable'", "SET LOCAL atone.isolation TO nonsense"] {
            let (state, message) = error_of(&mut raw, wrong).await;
            assert!(
                state == "22023" && message.contains("'read_committed' or 'read_uncommitted'"),
                "{message}"
            );
            let answer = raw.prepared(wrong, 0).await.unwrap();
            assert_eq!(error_in(&answer).0, "22023");
        }
        assert_eq!(raw.one(sum).await.unwrap(), "60");
        run(&mut raw, "SELECT set_config('atone.isolation', 'nonsense', false)").await;
        let (state, message) = error_of(&mut raw, sum).await;
        assert!(state == "22023" && message.contains("nonsense"), "{kind:?}: {message}");
        // The setting supports SET LOCAL, rollback, RESET and SHOW.
        run(&mut raw, "SET atone.isolation = read_uncommitted").await;
        assert_eq!(raw.one(sum).await.unwrap(), "61");
        run(&mut raw, "BEGIN; SET LOCAL atone.isolation = 'read_committed'").await;
        assert_eq!(raw.one("SHOW atone.isolation").await.unwrap(), "read_committed");
        assert_eq!(raw.one(sum).await.unwrap(), "60");
        let (state, message) = error_of(&mut raw, "TABLE further").await;
        assert_eq!(state, "55P03", "{kind:?}: {message}");
        assert!(
            message.contains("isolation_setting.t") && message.contains("global transaction"),
            "{message}"
        );
        run(&mut raw, "ROLLBACK").await;
        assert_eq!(raw.one(sum).await.unwrap(), "61");
        run(&mut raw, "SET atone.isolation = 'read_committed'").await;
        for answer in
            [raw.query("TABLE further").await.unwrap(), raw.prepared("TABLE further", 1).await.unwrap()]
        {
            assert_eq!(error_in(&answer).0, "55P03", "{kind:?}: {}", line(&answer));
            assert!(!answer.iter().any(|m| m.kind == b'D'), "{kind:?}: {}", line(&answer));
        }
        for reset in ["RESET atone.isolation", "SET atone.isolation TO DEFAULT"] {
            run(&mut raw, &format!("SET atone.isolation = 'read_uncommitted'; {reset}")).await;
            assert_eq!(raw.one(sum).await.unwrap(), "60");
        }
        assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    }
}

#[tokio::test]
async fn no_read_is_refused_and_a_transaction_that_wrote_outlasts_a_rollback() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "isolation_refused", TABLES).await;
        let mut raw = strict(&schema).await;
        assert_eq!(raw.one("SELECT * FROM kept").await.unwrap(), "1", "{kind:?}");
        let streamed =
            raw.query("SELECT repeat('x', 1000000) FROM seen, generate_series(1, 30)").await.unwrap();
        assert_eq!(streamed.iter().filter(|message| message.kind == b'D').count(), 90, "{kind:?}");
        run(&mut raw, "BEGIN; DECLARE c CURSOR WITH HOLD FOR SELECT v FROM t ORDER BY id; COMMIT").await;
        assert_eq!(raw.one("FETCH 1 FROM c").await.unwrap(), "10", "{kind:?}");
        run(&mut raw, "CLOSE c").await;
        run(&mut raw, "BEGIN; DECLARE c CURSOR FOR SELECT v FROM t ORDER BY id").await;
        assert_eq!(raw.one("FETCH 1 FROM c").await.unwrap(), "10", "{kind:?}");
        assert_eq!(raw.one("FETCH 1 FROM c").await.unwrap(), "20", "{kind:?}");
        run(&mut raw, "COMMIT").await;
        // Server errors pass unchanged.
        assert_eq!(error_of(&mut raw, "SELECT v / 0 FROM t").await.0, "22012", "{kind:?}");
        assert_eq!(error_of(&mut raw, "SELECT nothing FROM t").await.0, "42703", "{kind:?}");

        let (mut writer, xid) = writer(&schema, &WRITES).await;
        run(&mut raw, "BEGIN").await;
        run(&mut raw, "UPDATE other SET t_id = 9 WHERE id = 4").await;
        let waiting = tokio::spawn(async move { (raw.one("TABLE further").await.unwrap(), raw) });
        schema.fixture.api().await_waiters(&xid, 1).await;
        assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        let (sum, mut raw) = waiting.await.unwrap();
        assert_eq!(sum, "120", "{kind:?}");
        run(&mut raw, "ROLLBACK").await;
        schema.wait_until_idle(&xid).await;
        assert_eq!(raw.one("SELECT sum(v) FROM t").await.unwrap(), "60", "{kind:?}");
    }
}

#[tokio::test]
async fn it_does_not_need_local_writes_to_be_guarded() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "isolation_pass", TABLES).await;
        let coordinator = schema.fixture.coordinator.grpc();
        let more = "local_writes = \"pass\"";
        let databases = [schema.fixture.database(kind)];
        let proxy = Proxy::start_with(Profile::Debug, Some(&coordinator), &databases, more).unwrap();
        let mut raw = through(&proxy, &schema, "-c atone.isolation=read_committed").await;
        let (mut writer, _) = writer(&schema, &WRITES).await;
        run(&mut raw, "SET atone.lock_wait = 0").await;
        for how in [How::Query, How::Prepared] {
            let reported = read(&mut raw, "SELECT sum(v) FROM t", how).await;
            assert_eq!(reported, "D 60; ", "{kind:?}, {how:?}");
        }
        let (state, _) = error_of(&mut raw, "SELECT 1; SELECT sum(v) FROM t").await;
        assert_eq!(state, "55P03", "{kind:?}");
        run(&mut raw, "INSERT INTO other VALUES (7, 7)").await;
        run(&mut raw, "BEGIN").await;
        run(&mut raw, "UPDATE other SET t_id = 8 WHERE id = 7").await;
        assert_eq!(raw.one("SELECT t_id FROM other WHERE id = 7").await.unwrap(), "8");
        run(&mut raw, "COMMIT").await;
        let copy = [
            message::parse("", "COPY other FROM STDIN", &[]),
            message::bind("", "", &[], &[]),
            message::execute("", 0),
            message(b'S', b""),
        ];
        raw.send(&copy.concat()).await.unwrap();
        raw.until(b'G').await.unwrap();
        let rows = [message(b'd', b"9\t9\n"), message(b'c', b""), message(b'S', b"")].concat();
        raw.send(&rows).await.unwrap();
        assert_eq!(error_in(&raw.until(b'Z').await.unwrap()).0, "", "{kind:?}");
        assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        assert_eq!(raw.one("SELECT count(*) FROM other").await.unwrap(), "5", "{kind:?}");
    }
}

#[tokio::test]
async fn portals_and_pipelines_of_drivers_are_held_back_too() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "isolation_portals", TABLES).await;
        let mut raw = strict(&schema).await;
        let sync = message(b'S', b"");
        let flush = message(b'H', b"");
        let prepare = message::parse("s", "SELECT v FROM t ORDER BY id", &[]);
        raw.send(&[prepare, sync.clone()].concat()).await.unwrap();
        raw.until(b'Z').await.unwrap();
        let (mut writer, xid) = writer(&schema, &WRITES[..3]).await;
        // Bound and described before, executed for one row at a time.
        let first = [
            message::bind("p", "s", &[], &[0]),
            message::name(b'D', b'P', "p"),
            message::execute("p", 2),
            flush.clone(),
        ];
        raw.send(&first.concat()).await.unwrap();
        let undo = async {
            schema.fixture.api().await_waiters(&xid, 1).await;
            writer.one("SELECT atone_rollback()").await.unwrap()
        };
        let (answer, undone) = tokio::join!(raw.until(b's'), undo);
        let answer = answer.unwrap();
        assert_eq!(undone, "rolled_back");
        let values = |answer: &[Message]| -> Vec<String> {
            answer.iter().filter(|m| m.kind == b'D').flat_map(Message::texts).collect()
        };
        assert_eq!(values(&answer), ["10", "20"], "{kind:?}: {}", line(&answer));
        schema.wait_until_idle(&xid).await;
        raw.send(&[message::execute("p", 0), sync.clone()].concat()).await.unwrap();
        assert_eq!(values(&raw.until(b'Z').await.unwrap()), ["30"], "{kind:?}");
        // Reads and a write in one pipeline.
        let one = |sql: &str| {
            [message::parse("", sql, &[]), message::bind("", "", &[], &[0]), message::execute("", 0)].concat()
        };
        let all = [
            one("SELECT sum(v) FROM t"),
            one("UPDATE other SET t_id = 7 WHERE id = 4"),
            one("SELECT t_id FROM other WHERE id = 4"),
            one("SELECT slow()"),
            sync,
        ];
        raw.send(&all.concat()).await.unwrap();
        let answer = raw.until(b'Z').await.unwrap();
        assert_eq!(values(&answer), ["60", "7", "60"], "{kind:?}: {}", line(&answer));
    }
}

/// Above READ COMMITTED, the first message of a pipeline takes the snapshot, which still has the undecided row after its undo.
#[tokio::test]
async fn a_write_in_a_pipeline_stores_no_undone_value_from_its_snapshot() {
    let one = |sql: &str| {
        [message::parse("", sql, &[]), message::bind("", "", &[], &[]), message::execute("", 0)].concat()
    };
    let openings = [
        one("SELECT 1"),
        one("UPDATE other SET t_id = 7 WHERE id = 4"),
        [message::parse("", "SELECT id FROM other", &[]), message(b'H', b"")].concat(),
    ];
    let writes = [
        "UPDATE other SET t_id = (SELECT v FROM t WHERE id = 1) WHERE id = 1",
        "UPDATE other SET t_id = total() - 50 WHERE id = 1",
    ];
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "isolation_pipeline_snapshot", TABLES).await;
        let mut direct = schema.raw(false).await.unwrap();
        for level in ["read committed", "repeatable read", "serializable"] {
            for (opening, write) in openings.iter().flat_map(|opening| writes.map(|write| (opening, write))) {
                let mut raw = strict(&schema).await;
                run(&mut raw, &format!("SET default_transaction_isolation = '{level}'")).await;
                let (mut writer, xid) = writer(&schema, &WRITES[..1]).await;
                raw.send(&[opening.clone(), one(write), message(b'S', b"")].concat()).await.unwrap();
                schema.fixture.api().await_waiters(&xid, 1).await;
                assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
                let answer = raw.until(b'Z').await.unwrap();
                let stored = direct.one("SELECT t_id FROM other WHERE id = 1").await.unwrap();
                let expected = if level == "read committed" { ("", "10") } else { ("40001", "1") };
                let case = format!("{kind:?}, {level}, {write}: {}", line(&answer));
                assert_eq!((error_in(&answer).0.as_str(), stored.as_str()), expected, "{case}");
                run(&mut direct, "UPDATE other SET t_id = id").await;
            }
        }
    }
}

#[tokio::test]
async fn a_reader_can_be_a_deadlock_victim_and_stops_waiting_on_disconnect() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "isolation_cycle", TABLES).await;
        let (mut writer, xid) = writer(&schema, &WRITES[..1]).await;
        let mut reader = strict(&schema).await;
        reader.one("SELECT atone_begin('reader', 60000, 'strict=false')").await.unwrap();
        run(&mut reader, "UPDATE other SET t_id = 9 WHERE id = 4").await;
        let reading = tokio::spawn(async move {
            let reported = error_of(&mut reader, "SELECT slow()").await;
            (reported, reader)
        });
        schema.fixture.api().await_waiters(&xid, 1).await;
        let writing = tokio::spawn(async move {
            run(&mut writer, "UPDATE other SET t_id = 8 WHERE id = 4").await;
            writer
        });
        let ((state, message), mut reader) = reading.await.unwrap();
        assert!(state == "40P01" && message.contains("deadlock"), "{kind:?}: {state} {message}");
        assert_eq!(reader.one("SELECT atone_commit()").await.unwrap(), "committed");
        let mut writer = writing.await.unwrap();
        // A client that disconnects.
        let mut gone = strict(&schema).await;
        let mut frame = message::message(b'Q', b"SELECT v FROM t\0");
        frame.extend(message::message(b'X', b""));
        gone.send(&frame).await.unwrap();
        drop(gone);
        assert_eq!(writer.one("SELECT atone_commit()").await.unwrap(), "committed");
        assert_eq!(schema.wait_until_idle(&xid).await, "committed");
    }
}
