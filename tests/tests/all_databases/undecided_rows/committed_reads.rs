//! Reads at `read_committed` in stored code, in transactions, with large results, and without a coordinator.

use super::client::Client;
use super::cluster::create_schema;
use super::loads::fixture::{Fixture, commit_globally, is_retryable, roll_back};
use atone_tests::postgres::{message, raw::Raw};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, RoundTripCounter};
use atone_tests::session::Session;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;
use std::time::{Duration, Instant};

const KEYS: &str = "isolation = \"read_committed\"\nread_wait_ms = 0";
const TABLES: [&str; 4] = [
    "CREATE TABLE bill (id int PRIMARY KEY, due int, note int)",
    "CREATE TABLE receipt (id int PRIMARY KEY, n int)",
    "INSERT INTO bill VALUES (1, 10, 0), (2, 20, 0), (3, 30, 0)",
    "INSERT INTO receipt VALUES (9, 0)",
];
const RAISE: &str = "UPDATE bill SET due = 99 WHERE id = 1";
const DUE: &str = "SELECT due FROM bill WHERE id = 1";

async fn start(kind: Kind, definitions: &[&str]) -> (Fixture, Client) {
    Fixture::on(Database::lease(kind).unwrap(), &[&TABLES[..], definitions].concat(), KEYS).await
}

pub(crate) async fn stored_code_reads_only_committed_rows(kind: Kind) {
    // Each script leaves the due amount of bill 1 in receipt 1.
    let (definitions, scripts): (&[&str], &[&str]) = if kind.is_postgres() {
        (
            &[
                "CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS \
                 $$ BEGIN SELECT due INTO NEW.n FROM bill WHERE id = NEW.id; RETURN NEW; END $$",
                "CREATE TABLE draft (id int PRIMARY KEY, n int)",
                "CREATE TRIGGER fill BEFORE INSERT ON draft FOR EACH ROW EXECUTE FUNCTION fill()",
                "CREATE FUNCTION due_of(b int) RETURNS int STABLE LANGUAGE sql AS 'SELECT due FROM bill WHERE id = $1'",
                "CREATE PROCEDURE issue(b int) LANGUAGE plpgsql AS $$ DECLARE d int := due_of(b); BEGIN INSERT INTO receipt VALUES (1, d); END $$",
            ],
            &[
                "INSERT INTO draft (id) VALUES (1) | INSERT INTO receipt SELECT * FROM draft | DELETE FROM draft",
                "INSERT INTO receipt VALUES (1, due_of(1))",
                "CALL issue(1)",
                "DO $$ BEGIN INSERT INTO receipt VALUES (1, due_of(1)); END $$",
                "CREATE TEMPORARY TABLE copy AS SELECT id, due FROM bill WHERE id = 1 | INSERT INTO receipt TABLE copy | DROP TABLE copy",
            ],
        )
    } else {
        (
            &[
                "CREATE TABLE draft (id int PRIMARY KEY, n int)",
                "CREATE TRIGGER fill BEFORE INSERT ON draft FOR EACH ROW SET NEW.n = (SELECT due FROM bill WHERE id = NEW.id)",
                "CREATE FUNCTION due_of(b int) RETURNS int READS SQL DATA RETURN (SELECT due FROM bill WHERE id = b)",
                "CREATE PROCEDURE issue(b int) BEGIN DECLARE d int; SELECT due INTO d FROM bill WHERE id = b; INSERT INTO receipt VALUES (1, d); END",
            ],
            &[
                "INSERT INTO draft (id) VALUES (1) | INSERT INTO receipt SELECT * FROM draft | DELETE FROM draft",
                "INSERT INTO receipt VALUES (1, due_of(1))",
                "CALL issue(1)",
                "SELECT due INTO @d FROM bill WHERE id = 1 | INSERT INTO receipt VALUES (1, @d)",
                "SET @e = (SELECT due FROM bill WHERE id = 1) | INSERT INTO receipt VALUES (1, @e)",
                "CREATE TEMPORARY TABLE copy SELECT id, due FROM bill WHERE id = 1 | INSERT INTO receipt SELECT * FROM copy | DROP TABLE copy",
            ],
        )
    };
    let (fixture, mut direct) = start(kind, definitions).await;
    let mut client = fixture.client(1).await;
    for script in scripts {
        let mut writer = fixture.writer(RAISE).await;
        fixture.once_waiting(&mut writer, client.run(script), roll_back).await.expect(script).expect(script);
        assert_eq!(direct.must("SELECT n FROM receipt WHERE id = 1").await, [["10"]], "{script}");
        direct.must("DELETE FROM receipt WHERE id = 1").await;
    }

    // The proofs hold in a trigger and a function too.
    for change in ["UPDATE bill SET note = 1", "DELETE FROM bill WHERE id = 2"] {
        let mut writer = fixture.writer(change).await;
        for script in ["INSERT INTO draft (id) VALUES (1) | DELETE FROM draft", "SELECT due_of(1)"] {
            fixture.without_wait(&writer, client.run(script)).await.expect(script);
        }
        roll_back(&mut writer).await.unwrap();
    }
}

pub(crate) async fn a_transaction_that_has_written_reads_from_images(kind: Kind) {
    let (fixture, _) = start(kind, &[]).await;
    let mut writer =
        fixture.writer("UPDATE bill SET due = 99 WHERE id = 1 | INSERT INTO bill VALUES (4, 40, 0)").await;
    for is_global in [false, true] {
        let mut client = fixture.client(1).await;
        if is_global {
            client.begin_global().await;
        }
        let script = "BEGIN | UPDATE bill SET due = 21 WHERE id = 2 | INSERT INTO bill VALUES (5, 500, 0) | SELECT SUM(due) FROM bill";
        assert_eq!(
            fixture.without_wait(&writer, client.run(script)).await.unwrap().rows,
            [["561"]],
            "global: {is_global}"
        );
        client.must("ROLLBACK").await;
    }
    roll_back(&mut writer).await.unwrap();
}

#[tokio::test]
async fn a_hidden_transaction_stays_hidden_in_a_snapshot_until_the_readers_own_change() {
    let (fixture, mut direct) = start(Kind::Maria, &[]).await;
    let mut reader = fixture.client(1).await;
    // What the reader does after the commit, and the due amount that it then reads. `None` stands for a retryable error.
    for (then, due) in [
        ("SELECT 1", Some("10")),
        ("UPDATE bill SET note = 1 WHERE id = 2", Some("10")),
        ("UPDATE bill SET due = due + 1 WHERE id = 1", Some("100")),
        ("UPDATE bill SET note = 0 WHERE id = 1", None),
        ("SAVEPOINT s | UPDATE bill SET due = due + 1 WHERE id = 1 | ROLLBACK TO s", Some("10")),
    ] {
        direct.run("UPDATE bill SET due = 10 * id, note = 0 | UPDATE receipt SET n = 0").await.unwrap();
        let mut writer = fixture
            .writer("UPDATE bill SET due = 99 WHERE id = 1 | UPDATE receipt SET n = 99 WHERE id = 9")
            .await;
        reader.must("BEGIN").await;
        assert_eq!(reader.must(DUE).await, [["10"]]);
        commit_globally(&mut writer).await.unwrap();
        assert_eq!(reader.must("SELECT n FROM receipt").await, [["0"]], "the transaction's other branch");
        reader.run(then).await.unwrap();
        match (reader.run(DUE).await, due) {
            (Ok(answer), Some(due)) => assert_eq!(answer.rows, [[due]], "{then}"),
            (Err(error), None) => assert!(is_retryable(&error), "{then}: {error}"),
            (answer, _) => panic!("{then}: {answer:?}"),
        }
        reader.must("ROLLBACK").await;
        assert_eq!(reader.must(DUE).await, [["99"]]);
    }
}

/// Each branch adds 1 to a bill, so a sum of 61 would have half of the transaction.
#[tokio::test]
async fn a_snapshot_shows_all_or_none_of_a_transaction_that_commits_later() {
    let (fixture, mut direct) = start(Kind::Maria, &[]).await;
    let mut reader = fixture.client(0).await;
    let raise = |id| format!("UPDATE bill SET due = due + 1 WHERE id = {id}");
    for (branches_before_snapshot, sum) in [(0, "60"), (1, "60"), (2, "62")] {
        direct.must("UPDATE bill SET due = 10 * id").await;
        let mut writer = fixture.writer("SELECT 1").await;
        for id in 1..=branches_before_snapshot {
            writer.run(&raise(id)).await.unwrap();
        }
        // The proxy hears of this commit only after the reports of those branches.
        commit_globally(&mut fixture.writer("UPDATE receipt SET n = n + 1").await).await.unwrap();
        reader.run("BEGIN | SELECT n FROM receipt").await.unwrap();
        for id in branches_before_snapshot + 1..=2 {
            writer.run(&raise(id)).await.unwrap();
        }
        commit_globally(&mut writer).await.unwrap();
        assert_eq!(
            reader.must("SELECT sum(due) FROM bill").await,
            [[sum]],
            "after {branches_before_snapshot} branches"
        );
        reader.must("ROLLBACK").await;
    }
}

/// 70 MB are more than the proxy buffers.
pub(crate) async fn a_result_of_any_size_is_returned(kind: Kind) {
    let values = Vec::from_iter((4..=70).map(|id| format!("({id}, 1, 0)"))).join(", ");
    let (fixture, _) = start(
        kind,
        &[
            &format!("INSERT INTO bill VALUES {values}"),
            "CREATE VIEW wide AS SELECT due, REPEAT('x', 1000000) AS text FROM bill",
        ],
    )
    .await;
    let mut reader = fixture.client(1).await;
    let total = |rows: Vec<Vec<String>>| rows.iter().map(|row| row[0].parse::<u32>().unwrap()).sum::<u32>();
    let read = "SELECT due, REPEAT('x', 1000000) FROM bill";
    assert_eq!(total(reader.must(read).await), 127);

    let mut writer = fixture.writer(RAISE).await;
    assert_eq!(total(fixture.without_wait(&writer, reader.run(read)).await.unwrap().rows), 127);
    let through_view = fixture
        .once_waiting(&mut writer, reader.run("WITH one AS (SELECT 1) SELECT * FROM wide"), commit_globally)
        .await;
    assert_eq!(total(through_view.unwrap().unwrap().rows), 216);
}

/// The read stops at its last row until the client has the first.
pub(crate) async fn a_cleared_read_streams(kind: Kind) {
    let (fixture, mut direct) = start(kind, &[]).await;
    let _writer = fixture.writer("UPDATE bill SET note = 1").await;
    let (lock, unlock) = match kind.is_postgres() {
        true => ("pg_advisory_lock(7)::text", "SELECT pg_advisory_unlock(7)::text"),
        false => ("GET_LOCK('stream', 600)", "SELECT RELEASE_LOCK('stream')"),
    };
    direct.must(&format!("SELECT {lock}")).await;
    let read =
        format!("SELECT due, REPEAT('x', 100000), CASE WHEN id = 3 THEN {lock} END FROM bill ORDER BY id");
    if kind.is_postgres() {
        let mut raw = Raw::connect(fixture.port(1), APP, "shop", &[("search_path", "shop")]).await.unwrap();
        raw.send(&message::message(b'Q', format!("{read}\0").as_bytes())).await.unwrap();
        raw.until(b'D').await.unwrap();
        direct.must(unlock).await;
        assert_eq!(raw.until(b'Z').await.unwrap().iter().filter(|reply| reply.kind == b'D').count(), 2);
    } else {
        let mut conn = sql::connect_app(fixture.port(1), "shop").await.unwrap();
        let mut result = conn.query_iter(read).await.unwrap();
        assert_eq!(result.next().await.unwrap().unwrap().get(0), Some(10));
        direct.must(unlock).await;
        assert_eq!(result.collect::<mysql_async::Row>().await.unwrap().len(), 2);
    }
}

pub(crate) async fn a_cleared_read_takes_one_round_trip(kind: Kind) {
    /// Background queries can only raise a count, so the lowest of several is exact.
    const RUNS: usize = 15;
    let database = Database::lease(kind).unwrap();
    create_schema(&database, &[&TABLES[..], &["CREATE VIEW debt AS SELECT id, due FROM bill"]].concat())
        .await;
    let (counter, coordinator) =
        (RoundTripCounter::to(database.port()).unwrap(), Coordinator::start(Profile::Debug).unwrap());
    let proxy =
        Proxy::start_at(Profile::Debug, Some(&coordinator.grpc()), &[(kind, counter.port())], KEYS).unwrap();
    let (mut writer, mut reader) =
        (Client::open(kind, proxy.port(kind)).await, Client::open(kind, proxy.port(kind)).await);
    writer.begin_global().await;
    for change in [
        "SELECT 1",
        "UPDATE receipt SET n = 1",
        "UPDATE bill SET note = 1 WHERE id = 1",
        "DELETE FROM bill WHERE id = 3",
    ] {
        writer.run(change).await.unwrap();
        for begin in ["SELECT 1", "BEGIN"] {
            reader.must(begin).await;
            for read in [DUE, "SELECT SUM(due) FROM bill WHERE id < 3", "SELECT due FROM debt WHERE id = 1"] {
                let mut trips = usize::MAX;
                for _ in 0..RUNS {
                    let before = counter.total();
                    reader.must(read).await;
                    trips = trips.min(counter.total() - before);
                }
                assert_eq!(trips, 1, "{begin}; {read}, beside {change}");
            }
            reader.must("ROLLBACK").await;
        }
    }
}

pub(crate) async fn reads_go_on_without_a_coordinator(kind: Kind) {
    let (mut fixture, mut direct) = start(kind, &[]).await;
    let mut reader = fixture.client(1).await;
    let _writer = fixture.writer(RAISE).await;
    assert_eq!(reader.must(DUE).await, [["10"]]);
    fixture.coordinator.kill9();

    assert_eq!(reader.must("SELECT due FROM bill WHERE id = 2").await, [["20"]]);
    assert_eq!(reader.must("SELECT SUM(due) FROM bill").await, [["60"]]);
    assert_eq!(
        reader
            .transaction("SELECT due FROM bill WHERE id = 2 | SELECT due FROM bill WHERE id = 1")
            .await
            .unwrap()
            .rows,
        [["10"]]
    );

    // The same record under another branch id is of unknown outcome. It fails only the reads that it concerns.
    let mut admin =
        Client::over(Session::open_as(SERVICE, kind, fixture.database.port(), "shop").await.unwrap());
    admin.must("UPDATE atone.undo_log SET branch_id = branch_id + 1").await;
    assert_eq!(reader.must("SELECT due FROM bill WHERE id = 2").await, [["20"]]);
    let error = reader.run(DUE).await.unwrap_err();
    assert!(error.contains("cannot check whether the rows read are committed"), "{error}");
    assert_eq!(direct.must(DUE).await, [["99"]]);
}

/// A proxy without a coordinator relies on this lower bound. The rollbacks fall on different phases of the sweep.
pub(crate) async fn an_undone_record_outlasts_the_gap_between_two_lists(kind: Kind) {
    let (fixture, _) = start(kind, &[]).await;
    let mut admin =
        Client::over(Session::open_as(SERVICE, kind, fixture.database.port(), "shop").await.unwrap());
    for phase_ms in [300, 700] {
        let mut writer = fixture.writer(RAISE).await;
        tokio::time::sleep(Duration::from_millis(phase_ms)).await;
        let before_undo = Instant::now();
        roll_back(&mut writer).await.unwrap();
        wait::until("the record is swept", async || {
            let left = admin.must("SELECT xid FROM atone.undo_log").await;
            if left.is_empty() { Ok(()) } else { Err(left) }
        })
        .await;
        assert!(before_undo.elapsed() >= Duration::from_secs(1));
    }
}

pub(crate) async fn no_error_of_an_undone_change_reaches_the_reader(kind: Kind) {
    // Each read passes on the committed rows, and fails once bill 1 has the due amount 99.
    let (function, own_reads) = if kind.is_postgres() {
        (
            "CREATE FUNCTION checked(b int) RETURNS int STABLE LANGUAGE plpgsql AS $$ DECLARE d int := (SELECT due FROM bill WHERE id = b); \
             BEGIN IF d > 50 THEN RAISE 'too high: %', d; END IF; RETURN d; END $$",
            [
                "SELECT 890 / (99 - due) FROM bill WHERE id = 1",
                "SELECT CAST(REPLACE(due::text, '99', 'x99') AS int) FROM bill WHERE id = 1",
            ],
        )
    } else {
        (
            "CREATE FUNCTION checked(b int) RETURNS int READS SQL DATA BEGIN DECLARE d int DEFAULT (SELECT due FROM bill WHERE id = b); \
             IF d > 50 THEN SIGNAL SQLSTATE '45000'; END IF; RETURN d; END",
            [
                "SELECT due FROM bill WHERE id = 1 AND CAST(50 AS UNSIGNED) - due > 0",
                "SELECT due FROM bill WHERE id = (SELECT id - 2 FROM bill WHERE due > 25)",
            ],
        )
    };
    let common_reads = ["SELECT checked(1)", "SELECT (SELECT due - 20 FROM bill WHERE due > 25)"];
    let (fixture, mut direct) = start(kind, &[function]).await;
    let mut reader = fixture.client(1).await;
    for read in own_reads.into_iter().chain(common_reads) {
        for begin in ["", "BEGIN | SELECT n FROM receipt | "] {
            let script = format!("{begin}{read}");
            let mut writer = fixture.writer(RAISE).await;
            direct.run(read).await.expect_err(read);
            match fixture.beside(&mut writer, reader.run(&script), roll_back).await.unwrap() {
                Ok(answer) => assert_eq!(answer.rows, [["10"]], "{script}"),
                Err(error) => assert!(is_retryable(&error), "{script}: {error}"),
            }
            reader.must("ROLLBACK").await;
        }
    }

    // The error stands once the change has committed, and one that no row causes does not wait.
    let mut writer = fixture.writer(RAISE).await;
    let unknown_column = async { Ok(reader.run("SELECT nothing FROM bill").await) };
    assert!(!is_retryable(&fixture.without_wait(&writer, unknown_column).await.unwrap().unwrap_err()));
    let answer = fixture.once_waiting(&mut writer, reader.run("SELECT checked(1)"), commit_globally).await;
    assert_eq!(answer.unwrap().unwrap_err(), direct.run("SELECT checked(1)").await.unwrap_err());
}

/// The proxy predicts a session's settings from its statements. Here the same statements lead two sessions into different schemas.
#[tokio::test]
async fn a_wrong_prediction_of_the_schema_does_not_hide_what_stored_code_reads() {
    let definitions = [
        "CREATE TABLE draft (id int PRIMARY KEY, n int)",
        "CREATE TRIGGER fill BEFORE INSERT ON draft FOR EACH ROW SET NEW.n = (SELECT due FROM bill WHERE id = NEW.id)",
        "CREATE PROCEDURE issue() BEGIN DECLARE d int; SELECT due INTO d FROM bill WHERE id = 1; INSERT INTO receipt VALUES (1, d); END",
    ];
    let (fixture, mut direct) = start(Kind::Maria, &definitions).await;
    let mut admin =
        Client::over(Session::open_as(APP, Kind::Maria, fixture.database.port(), "shop").await.unwrap());
    for (write, table) in [("INSERT INTO draft (id) VALUES (1)", "draft"), ("CALL issue()", "receipt")] {
        let mut first = fixture.client(1).await;
        admin
            .run("CREATE DATABASE shop_new | CREATE TABLE shop_new.draft (id int PRIMARY KEY, n int)")
            .await
            .unwrap();
        first.run("USE shop_new | SELECT n FROM draft").await.unwrap();
        admin.must("DROP DATABASE shop_new").await;

        let mut second = fixture.client(1).await;
        second.run("USE shop_new").await.unwrap_err();
        let mut writer = fixture.writer(RAISE).await;
        fixture.once_waiting(&mut writer, second.run(write), roll_back).await.expect(write).expect(write);
        assert_eq!(direct.must(&format!("SELECT n FROM {table} WHERE id = 1")).await, [["10"]], "{write}");
    }
}

#[tokio::test]
async fn a_copy_of_a_statement_waits_only_for_what_that_statement_reads() {
    let (fixture, _) = start(Kind::Pg15, &[]).await;
    let mut raw = Raw::connect(
        fixture.port(1),
        APP,
        atone_tests::servers::postgres::SHOP,
        &[("options", "-c search_path=shop")],
    )
    .await
    .unwrap();
    let mut copy = async |statement: &str| {
        let reply =
            raw.query(&format!("COPY ({statement}) TO STDOUT")).await.map_err(|error| error.to_string())?;
        Ok(message::line(&reply))
    };
    let mut writer = fixture.writer(RAISE).await;
    fixture.without_wait(&writer, copy("INSERT INTO bill VALUES (4, 40, 0) RETURNING id")).await.unwrap();
    let copied = copy("INSERT INTO receipt SELECT id, due FROM bill WHERE id = 1 RETURNING n");
    match fixture.once_waiting(&mut writer, copied, roll_back).await.unwrap() {
        Ok(reply) => assert!(!reply.contains("99"), "{reply}"),
        Err(error) => assert!(error.contains("40001"), "{error}"),
    }
}
