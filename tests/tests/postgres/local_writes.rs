//! Writes outside global transactions wait or fail on a globally locked row, as on a row lock. They never
//! overwrite a row that may be undone.

use crate::case::{TABLE, error_in, error_of, impatient_schema, schema};
use atone_tests::postgres::PgFixture;
use atone_tests::postgres::{PgSchema, Raw, message};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Kind, Proxy};

/// Tables with every kind of indirection between a statement and a row.
fn tables() -> String {
    format!(
        "{TABLE};
        CREATE TABLE u (id int PRIMARY KEY, name text UNIQUE, v int); INSERT INTO u VALUES (1, 'one', 0), (2, 'two', 0);
        CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1), (2);
        CREATE TABLE k (id int PRIMARY KEY, p_id int REFERENCES p ON DELETE CASCADE, v int);
        INSERT INTO k VALUES (1, 1, 0), (2, 2, 0);
        CREATE TABLE log (id int PRIMARY KEY, n int); INSERT INTO log VALUES (1, 0);
        CREATE TABLE f (id int PRIMARY KEY, v int); INSERT INTO f VALUES (1, 0);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
            $$BEGIN UPDATE log SET n = n + 1 WHERE id = 1; RETURN NULL; END$$;
        CREATE TRIGGER noted AFTER UPDATE ON f FOR EACH ROW EXECUTE FUNCTION note();
        CREATE VIEW tv AS SELECT id, v FROM t;
        CREATE FUNCTION bump(at int) RETURNS void LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = at';
        CREATE TABLE part (id int, y int, v int, PRIMARY KEY (id, y)) PARTITION BY LIST (y);
        CREATE TABLE part1 PARTITION OF part FOR VALUES IN (1); INSERT INTO part VALUES (1, 1, 0), (2, 1, 0);
        CREATE TABLE free (v int); INSERT INTO free VALUES (1)"
    )
}

/// A session that has run this in an undecided global transaction.
pub(crate) async fn holding(schema: &PgSchema<'_>, write: &str) -> Raw {
    let mut raw = schema.raw(true).await.unwrap();
    raw.one("SELECT atone_begin('holder')").await.unwrap();
    assert_eq!(error_of(&mut raw, write).await, Default::default(), "{write}");
    raw
}

#[tokio::test]
async fn a_locked_row_is_never_overwritten() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        for (held, local, free) in [
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "UPDATE t SET v = v + 1 WHERE id = 1",
                "UPDATE t SET v = v + 1 WHERE id = 2",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "UPDATE tv SET v = 7 WHERE id = 1",
                "UPDATE tv SET v = 7 WHERE id = 2",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "DELETE FROM c; DELETE FROM t WHERE v = 5",
                "DELETE FROM c WHERE id = 99",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 3",
                "UPDATE t SET id = id + 100 WHERE id = 3",
                "UPDATE t SET id = 50 WHERE id = 2",
            ),
            ("INSERT INTO t VALUES (7, 7)", "UPDATE t SET v = 0 WHERE id = 7", "INSERT INTO t VALUES (8, 8)"),
            ("DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (2, 0)", "INSERT INTO t VALUES (9, 9)"),
            (
                "DELETE FROM u WHERE id = 1",
                "INSERT INTO u VALUES (5, 'one', 0)",
                "INSERT INTO u VALUES (5, 'five', 0)",
            ),
            (
                "UPDATE u SET name = 'uno' WHERE id = 1",
                "UPDATE u SET name = 'one' WHERE id = 2",
                "UPDATE u SET v = 1 WHERE id = 2",
            ),
            (
                "UPDATE u SET v = 1 WHERE id = 1",
                "INSERT INTO u VALUES (1, 'x', 0) ON CONFLICT (id) DO UPDATE SET v = 9",
                "INSERT INTO u VALUES (2, 'x', 0) ON CONFLICT (id) DO UPDATE SET v = 9",
            ),
            ("UPDATE k SET v = 1 WHERE id = 1", "DELETE FROM p WHERE id = 1", "DELETE FROM p WHERE id = 2"),
            ("UPDATE log SET n = 5 WHERE id = 1", "UPDATE f SET v = 1", "UPDATE f SET v = 2 WHERE id = 7"),
            (
                "UPDATE part SET v = 1 WHERE id = 1",
                "UPDATE part1 SET v = 2 WHERE id = 1",
                "UPDATE part1 SET v = 2 WHERE id = 2",
            ),
            (
                "UPDATE part1 SET v = 1 WHERE id = 1",
                "UPDATE part SET v = 2",
                "UPDATE part SET v = 2 WHERE id = 2",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "MERGE INTO t USING (SELECT 1 AS id) n ON t.id = n.id WHEN MATCHED THEN UPDATE SET v = 0",
                "MERGE INTO t USING (SELECT 2 AS id) n ON t.id = n.id WHEN MATCHED THEN UPDATE SET v = 0",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "WITH x AS (UPDATE t SET v = 0 WHERE id = 1 RETURNING v) SELECT * FROM x",
                "WITH x AS (UPDATE t SET v = 0 WHERE id = 2 RETURNING v) SELECT * FROM x",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "PREPARE w AS UPDATE t SET v = 0 WHERE id = 1; EXECUTE w",
                "PREPARE w2 AS UPDATE t SET v = 0 WHERE id = 2; EXECUTE w2",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "BEGIN; SELECT 1; UPDATE t SET v = 0 WHERE id = 1; COMMIT",
                "BEGIN; SELECT 1; UPDATE t SET v = 0 WHERE id = 2; COMMIT",
            ),
            ("UPDATE t SET v = 5 WHERE id = 1", "SELECT bump(1)", "SELECT bump(2)"),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "SELECT bump(1) FROM u WHERE id = 2 FOR UPDATE",
                "SELECT bump(2) FROM u WHERE id = 2 FOR UPDATE",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "BEGIN; SELECT bump(1) FROM u WHERE id = 2 FOR UPDATE SKIP LOCKED; COMMIT",
                "BEGIN; SELECT bump(2) FROM u WHERE id = 2 FOR UPDATE SKIP LOCKED; COMMIT",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "SELECT bump(1) FROM u WHERE id IN (SELECT 2) FOR UPDATE",
                "SELECT bump(2) FROM u WHERE id IN (2) FOR UPDATE",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "SELECT count(*) FROM t WHERE bump(t.id) IS NULL AND id = 1",
                "SELECT count(*) FROM t",
            ),
            (
                "UPDATE t SET v = 5 WHERE id = 1",
                "BEGIN; DO $$BEGIN PERFORM bump(1); END$$; COMMIT",
                "BEGIN; DO $$BEGIN PERFORM bump(2); END$$; COMMIT",
            ),
        ] {
            let place = format!("{kind:?}: {held} | {local}");
            let schema = fixture.schema(kind, "local_over", &tables()).await;
            let mut writer = schema.raw(true).await.unwrap();
            let mut holder = holding(&schema, held).await;
            let (state, message) = error_of(&mut writer, local).await;
            assert_eq!(state, "55P03", "{place}: {message}");
            assert!(message.contains("is locked by global transaction"), "{place}: {message}");
            assert_eq!(error_of(&mut writer, free).await, Default::default(), "{place}: {free}");
            // The local writer leaves nothing that blocks the undo.
            assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{place}");
            error_of(&mut writer, "DEALLOCATE ALL").await;
            let (state, message) = error_of(&mut writer, local).await;
            // The deleted row and its key are restored.
            assert!(["", "23505"].contains(&state.as_str()), "{place}, afterwards: {message}");
        }
    }
}

#[tokio::test]
async fn a_commit_that_meets_a_lock_rolls_back() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "local_block", TABLE).await;
        let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = schema.raw(true).await.unwrap();
        for sql in [
            "BEGIN",
            "UPDATE t SET v = 7 WHERE id = 2",
            "UPDATE t SET v = 8 WHERE id = 1 RETURNING v",
            "SELECT 1",
        ] {
            assert_eq!(error_of(&mut writer, sql).await, Default::default(), "{kind:?}: {sql}");
        }
        let commit = writer.query("COMMIT").await.unwrap();
        assert_eq!(error_in(&commit).0, "55P03", "{kind:?}: {commit:?}");
        assert_eq!(commit.last().map(|ready| ready.body.clone()), Some(b"I".to_vec()), "{kind:?}");
        assert_eq!(writer.one("SELECT v FROM t WHERE id = 2").await.unwrap(), "20", "{kind:?}");
        // Writes rolled back to a savepoint need no lock.
        let script = "BEGIN; UPDATE t SET v = 7 WHERE id = 2; SAVEPOINT s; UPDATE t SET v = 8 WHERE id = 1; ROLLBACK TO s; COMMIT";
        for sql in script.split("; ") {
            assert_eq!(error_of(&mut writer, sql).await, Default::default(), "{kind:?}: {sql}");
        }
        assert_eq!(writer.one("SELECT v FROM t WHERE id = 2").await.unwrap(), "7", "{kind:?}");
        assert_eq!(holder.one("SELECT atone_commit()").await.unwrap(), "committed");
        assert_eq!(error_of(&mut writer, "UPDATE t SET v = v + 1 WHERE id = 1").await, Default::default());
        assert_eq!(writer.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "6", "{kind:?}");
    }
}

#[tokio::test]
async fn a_writer_waits_for_a_commit_and_gives_way_to_a_rollback() {
    for kind in Kind::postgres_versions() {
        for rolls_back in [false, true] {
            let schema = schema(kind, "local_waits", TABLE).await;
            let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
            let mut writer = schema.raw(true).await.unwrap();
            let waiting = tokio::spawn(async move {
                let reported = error_of(&mut writer, "UPDATE t SET v = v + 1 WHERE id = 1").await;
                (writer, reported)
            });
            atone_tests::wait::until("the writer waits", async || {
                let locks = schema.fixture.api().locks("table=shop_local_waits.t").unwrap();
                let waits = locks.iter().any(|lock| lock["waiting"] == 1);
                if waits || waiting.is_finished() { Ok(()) } else { Err("nobody".to_owned()) }
            })
            .await;
            let end = if rolls_back { "SELECT atone_rollback()" } else { "SELECT atone_commit()" };
            let ended = holder.one(end).await.unwrap();
            let (mut writer, reported) = waiting.await.unwrap();
            let value = writer.one("SELECT v FROM t WHERE id = 1").await.unwrap();
            if rolls_back {
                assert_eq!(ended, "rolled_back", "{kind:?}");
                assert!(
                    reported.0 == "40001" && value == "10" || reported.0.is_empty() && value == "11",
                    "{kind:?}: {reported:?} {value}"
                );
            } else {
                assert_eq!(
                    (ended.as_str(), reported, value.as_str()),
                    ("committed", Default::default(), "6"),
                    "{kind:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn prepared_writes_and_copies_are_guarded_too() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_prepared", TABLE).await;
        let app = schema.app().await;
        let update = app.prepare("UPDATE t SET v = v + $1 WHERE id = $2").await.unwrap();
        let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let refused = app.execute(&update, &[&1_i32, &1_i32]).await.unwrap_err();
        assert_eq!(refused.code().map(|c| c.code()), Some("55P03"), "{kind:?}: {refused:?}");
        assert_eq!(app.execute(&update, &[&1_i32, &2_i32]).await.unwrap(), 1, "{kind:?}");
        let mut copier = schema.raw(true).await.unwrap();
        copier.send(&message::message(b'Q', &message::texts(&["COPY t (id, v) FROM STDIN"]))).await.unwrap();
        copier.until(b'G').await.unwrap();
        let rows = [message::message(b'd', b"70\t1\n71\t2\n"), message::message(b'c', b"")].concat();
        copier.send(&rows).await.unwrap();
        assert_eq!(error_in(&copier.until(b'Z').await.unwrap()), Default::default(), "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(app.execute(&update, &[&1_i32, &1_i32]).await.unwrap(), 1, "{kind:?}");
        let sum = copier.one("SELECT string_agg(v::text, ' ' ORDER BY id) FROM t").await.unwrap();
        assert_eq!(sum, "11 21 30 1 2", "{kind:?}");
    }
}

#[tokio::test]
async fn checks_can_be_disabled_and_fail_without_a_coordinator() {
    let schema = impatient_schema(Kind::Pg15, "local_mode", TABLE).await;
    let fixture = schema.fixture;
    let options = format!("-c search_path={}", schema.name);
    let connect = async |port| Raw::connect(port, APP, SHOP, &[("options", options.as_str())]).await.unwrap();
    let letting = Proxy::start_with(
        Profile::Debug,
        Some(&fixture.coordinator.grpc()),
        &[fixture.database(Kind::Pg15)],
        "local_writes = \"pass\"",
    )
    .unwrap();
    let _holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
    let mut writer = connect(letting.port(Kind::Pg15)).await;
    assert_eq!(error_of(&mut writer, "UPDATE t SET v = 6 WHERE id = 1").await, Default::default());
    // Restore the global transaction's value so that the undo succeeds.
    assert_eq!(error_of(&mut writer, "UPDATE t SET v = 5 WHERE id = 1").await, Default::default());

    // Nothing listens on this port.
    let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    for (mode, state) in [("guard", "08006"), ("pass", "")] {
        let more = format!("local_writes = \"{mode}\"");
        let lonely =
            Proxy::start_with(Profile::Debug, Some(&nobody), &[fixture.database(Kind::Pg15)], &more).unwrap();
        let mut writer = connect(lonely.port(Kind::Pg15)).await;
        let (got, reported) = error_of(&mut writer, "UPDATE t SET v = v WHERE id = 3").await;
        assert_eq!(got, state, "{mode}: {reported}");
        assert_eq!(writer.one("SELECT v FROM t WHERE id = 3").await.unwrap(), "30", "{mode}");
    }
}

#[tokio::test]
async fn whatever_ends_a_pipeline_is_checked() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "local_pipeline", TABLE).await;
        let before = schema.raw(false).await.unwrap().one("SELECT v FROM t WHERE id = 2").await.unwrap();
        let _holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let update = |id: u8| {
            let text = format!("UPDATE t SET v = v + 1 WHERE id = {id}");
            [message::parse("", &text, &[]), message::bind("", "", &[], &[]), message::execute("", 0)]
                .concat()
        };
        let query = |text| message::message(b'Q', &message::texts(&[text]));
        let commit =
            [message::parse("", "COMMIT", &[]), message::bind("", "", &[], &[]), message::execute("", 0)]
                .concat();
        let sync = message::message(b'S', b"");
        for (end, expected) in [
            (sync.clone(), "55P03"),
            (query("SELECT 1"), "55P03"),
            (query("COMMIT"), "55P03"),
            (query("VACUUM t"), "25001"),
            ([commit, sync.clone()].concat(), "55P03"),
        ] {
            let mut writer = schema.raw(true).await.unwrap();
            writer.send(&[update(2), update(1), end.clone()].concat()).await.unwrap();
            let mut answer = writer.until(b'Z').await.unwrap();
            // On 18 a simple Query within a pipeline does not end it.
            if kind == Kind::Pg18 {
                writer.send(&sync).await.unwrap();
                answer.extend(writer.until(b'Z').await.unwrap());
            }
            let (state, message) = error_in(&answer);
            assert_eq!(state, expected, "{kind:?}: {end:?}: {message}");
            drop(writer);
            let after = schema.raw(false).await.unwrap().one("SELECT v FROM t WHERE id = 2").await.unwrap();
            assert_eq!(after, before, "{kind:?}: {end:?}");
        }
    }
}

/// Sends the parts of a pipeline, and reads the reply to each Query before it goes on. Returns the SQLSTATE of the first error.
async fn first_error(raw: &mut Raw, pipeline: &[Vec<u8>]) -> String {
    for part in pipeline {
        raw.send(part).await.unwrap();
        if !matches!(part.first(), Some(b'Q' | b'S')) {
            continue;
        }
        loop {
            let message = raw.receive().await.unwrap();
            match message.kind {
                b'E' => return error_in(&[message]).0,
                b'Z' => break,
                _ => {}
            }
        }
    }
    String::new()
}

/// PostgreSQL 18 answers a Query within a pipeline with ReadyForQuery, and keeps the implicit transaction open. A session that then
/// waits for a global lock must not send a Sync, which would commit that transaction unchecked.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_wait_after_a_query_in_a_pipeline_commits_nothing() {
    let execute = |text| {
        [message::parse("", text, &[]), message::bind("", "", &[], &[]), message::execute("", 0)].concat()
    };
    let query = |text| message::message(b'Q', &message::texts(&[text]));
    let locked_write = "UPDATE t SET v = v + 1 WHERE id = 1";

    // Each pipeline writes a free row and a locked one. A Query may come before and after the second write.
    let mut pipelines = Vec::new();
    for before in [Vec::new(), query("SELECT 1")] {
        for write in [execute(locked_write), query(locked_write)] {
            for after in [Vec::new(), query("SELECT 1")] {
                let free_write = execute("UPDATE t SET v = v + 1 WHERE id = 2");
                let sync = message::message(b'S', b"");
                pipelines.push([free_write, before.clone(), write.clone(), after, sync]);
            }
        }
    }

    for has_reservations in [true, false] {
        let mut fixture = PgFixture::private(Kind::Pg18);
        if has_reservations {
            fixture.proxy.shorten_lock_wait().unwrap();
        } else {
            fixture.proxy.lose_reservations().unwrap();
        }
        let schema = fixture.schema(Kind::Pg18, "wait_in_pipeline", TABLE).await;
        let _holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let rows = schema.dump().await;
        for is_global in [false, true] {
            for pipeline in &pipelines {
                let text = String::from_utf8_lossy(&pipeline.concat()).into_owned();
                let case = format!("reservations: {has_reservations}, global: {is_global}, {text:?}");
                let mut writer = schema.raw(true).await.unwrap();
                if is_global {
                    writer.one("SELECT atone_begin('writer')").await.unwrap();
                }
                assert_eq!(first_error(&mut writer, pipeline).await, "55P03", "{case}");
                assert_eq!(schema.dump().await, rows, "{case}");
            }
        }
    }
}

#[tokio::test]
async fn one_prepared_statement_serves_outside_and_inside() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_inside", TABLE).await;
        let app = schema.app().await;
        let update = app.prepare("UPDATE t SET v = v + $1, s = 'new' WHERE id = 1").await.unwrap();
        let read = app.prepare("SELECT v, s FROM t WHERE id = 1 FOR UPDATE").await.unwrap();
        for round in 0..2 {
            assert_eq!(app.execute(&update, &[&1_i32]).await.unwrap(), 1, "{kind:?}");
            app.batch_execute("UPDATE t SET s = 'one' WHERE id = 1").await.unwrap();
            let before = schema.dump().await;
            let xid = atone_tests::postgres::sql::begin(&app).await.unwrap();
            assert_eq!(app.execute(&update, &[&5_i32]).await.unwrap(), 1, "{kind:?}");
            assert_eq!(app.query_one(&read, &[]).await.unwrap().get::<_, i32>(0), 16 + round, "{kind:?}");
            assert_eq!(atone_tests::postgres::sql::rollback(&app).await.unwrap(), "rolled_back", "{kind:?}");
            schema.wait_until_idle(&xid).await;
            assert_eq!(schema.dump().await, before, "{kind:?}");
            assert_eq!(app.query_one(&read, &[]).await.unwrap().get::<_, &str>(1), "one", "{kind:?}");
        }
    }
}

#[tokio::test]
async fn a_transaction_that_is_prepared_is_checked_before() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "local_phases", TABLE).await;
        let _holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = schema.raw(true).await.unwrap();
        for sql in ["BEGIN", "UPDATE t SET v = 6 WHERE id = 1"] {
            assert_eq!(error_of(&mut writer, sql).await, Default::default(), "{kind:?}: {sql}");
        }
        let (state, message) = error_of(&mut writer, "PREPARE TRANSACTION 'local_phases'").await;
        // A transaction that was prepared anyway must not outlive the test.
        let (left, _) = error_of(&mut writer, "ROLLBACK PREPARED 'local_phases'").await;
        assert_eq!((state.as_str(), left.as_str()), ("55P03", "42704"), "{kind:?}: {message}");
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn more_rows_than_are_kept_are_checked_by_their_table() {
    let _alone = atone_tests::load::run_alone();
    let tables = format!(
        "{TABLE}; CREATE TABLE many (id int PRIMARY KEY, v int);
        INSERT INTO many SELECT g, 0 FROM generate_series(1, 100100) g"
    );
    let schema = impatient_schema(Kind::Pg15, "local_many", &tables).await;
    let mut writer = schema.raw(true).await.unwrap();
    assert_eq!(error_of(&mut writer, "UPDATE many SET v = 1").await, Default::default());
    let mut holder = holding(&schema, "UPDATE many SET v = 2 WHERE id = 100100").await;
    let (state, message) = error_of(&mut writer, "UPDATE many SET v = 3").await;
    assert_eq!(state, "55P03", "{message}");
    assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    assert_eq!(writer.one("SELECT count(*) FROM many WHERE v = 1").await.unwrap(), "100100");
}

/// From 18 on, a simple Query does not end a pipeline. The following statements are not in a client's block.
#[tokio::test]
async fn a_query_within_a_pipeline_does_not_hide_a_write() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_within", TABLE).await;
        let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        for read in ["SELECT 2", "SELECT 2; SELECT 3", "", "SET work_mem = 1000"] {
            let mut writer = schema.raw(true).await.unwrap();
            let run = |name: &str, sql: &str| {
                let parse = message::parse(name, sql, &[]);
                [parse, message::bind("", name, &[], &[]), message::execute("", 0)].concat()
            };
            let query = message::message(b'Q', &message::texts(&[read]));
            writer.send(&[run("r", "SELECT 1"), query].concat()).await.unwrap();
            writer.until(b'Z').await.unwrap();
            let write = run("w", "UPDATE t SET v = 6 WHERE id = 1");
            writer.send(&[write, message::message(b'S', b"")].concat()).await.unwrap();
            let (state, message) = error_in(&writer.until(b'Z').await.unwrap());
            assert_eq!(state, "55P03", "{kind:?}: behind {read:?}: {message}");
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    }
}

/// The server reports an open block only at a Sync.
#[tokio::test]
async fn the_end_of_a_block_within_a_pipeline_does_not_hide_a_write() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_ended", TABLE).await;
        let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        for end in ["COMMIT", "ROLLBACK", "/* x */ end", "ABORT WORK"] {
            let mut writer = schema.raw(true).await.unwrap();
            for sql in ["BEGIN", "SELECT 1"] {
                assert_eq!(error_of(&mut writer, sql).await, Default::default());
            }
            let run = |sql: &str| {
                let parse = message::parse("", sql, &[]);
                [parse, message::bind("", "", &[], &[]), message::execute("", 0)].concat()
            };
            let sync = message::message(b'S', b"");
            let both = [run(end), run("UPDATE t SET v = 6 WHERE id = 1"), sync].concat();
            writer.send(&both).await.unwrap();
            let (state, message) = error_in(&writer.until(b'Z').await.unwrap());
            assert_eq!(state, "55P03", "{kind:?}: behind {end}: {message}");
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    }
}

/// The insert has no plan of its own, and its table's name is cached from the first write on.
#[tokio::test]
async fn an_insert_that_execute_runs_is_not_skipped_for_an_undecided_row() {
    let tables =
        "CREATE TABLE member (id int PRIMARY KEY, mail int UNIQUE); INSERT INTO member VALUES (1, 1)";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "executed_inserts", tables).await;
        let mut holder = holding(&schema, "INSERT INTO member VALUES (5, 5)").await;
        let mut session = schema.raw(true).await.unwrap();
        assert_eq!(error_of(&mut session, "INSERT INTO member VALUES (2, 2)").await, Default::default());
        for insert in [
            "INSERT INTO member VALUES (6, $1) ON CONFLICT DO NOTHING",
            "INSERT INTO member VALUES ($1, 6) ON CONFLICT (id) DO NOTHING",
            "INSERT INTO member SELECT 6, $1 ON CONFLICT (mail) DO UPDATE SET id = 7 WHERE false",
            "WITH made AS (INSERT INTO member VALUES (6, $1) ON CONFLICT DO NOTHING RETURNING id) SELECT * FROM made",
        ] {
            session.query(&format!("DEALLOCATE ALL; PREPARE add (int) AS {insert}")).await.unwrap();
            assert_eq!(error_of(&mut session, "EXECUTE add(5)").await.0, "55P03", "{kind:?}: {insert}");
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    }
}
