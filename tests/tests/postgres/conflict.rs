//! Two global transactions that write the same row.

use super::case::{TABLE, error_in, error_of, impatient_schema, schema};
use atone_tests::postgres::PgFixture;
use atone_tests::postgres::Raw;
use atone_tests::servers::Kind;
use atone_tests::wait::until;

const CONFLICT: [&str; 3] = ["55P03", "40P01", "40001"];

#[tokio::test]
async fn the_second_gets_a_retryable_error() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "conflict", TABLE).await;
        let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        first.begin_global().await.unwrap();
        let answer = first.query("UPDATE t SET v = v + 1 WHERE id = 1").await.unwrap();
        assert_eq!(error_in(&answer).0, "", "{kind:?}");
        let xid = second.begin_global().await.unwrap();
        let (state, message) = error_of(&mut second, "UPDATE t SET v = v + 1 WHERE id = 1").await;
        assert_eq!(state, "55P03", "{kind:?}: {message}");
        assert!(message.starts_with("atone: "), "{kind:?}: {message}");
        // Another row is free.
        assert_eq!(
            error_of(&mut second, "UPDATE t SET v = 5 WHERE id = 2").await,
            Default::default(),
            "{kind:?}"
        );
        assert_eq!(first.commit_global().await.unwrap(), "committed");
        let again = error_of(&mut second, "UPDATE t SET v = v + 1 WHERE id = 1").await;
        assert_eq!(again, Default::default(), "{kind:?}: after the first has ended");
        assert_eq!(second.commit_global().await.unwrap(), "committed");
        assert_eq!(first.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "12", "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn it_rolls_the_local_transaction_back() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "conflict_local", TABLE).await;
        let before = schema.dump().await;
        let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        first.begin_global().await.unwrap();
        first.query("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        second.begin_global().await.unwrap();
        second.query("BEGIN").await.unwrap();
        second.query("UPDATE t SET v = 7 WHERE id = 2").await.unwrap();
        let update = second.query("UPDATE t SET v = 2 WHERE id = 1").await.unwrap();
        let commit = second.query("COMMIT").await.unwrap();
        let states = [error_in(&update).0, error_in(&commit).0];
        assert!(
            states.iter().any(|state| CONFLICT.contains(&state.as_str())),
            "{kind:?}: {update:?} {commit:?}"
        );
        assert_eq!(
            commit.last().map(|ready| ready.body.clone()),
            Some(b"I".to_vec()),
            "{kind:?}: {commit:?}"
        );
        assert_eq!(second.one("SELECT v FROM t WHERE id = 2").await.unwrap(), "20", "{kind:?}");
        second.roll_back_global().await.unwrap();
        first.roll_back_global().await.unwrap();
        assert_eq!(schema.dump().await, before, "{kind:?}");
    }
}

#[tokio::test]
async fn a_wait_that_ends_in_time_succeeds() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "conflict_wait", TABLE).await;
        let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        first.begin_global().await.unwrap();
        first.query("UPDATE t SET v = v + 1 WHERE id = 1").await.unwrap();
        second.one("SELECT atone_begin()").await.unwrap();
        let waiting = tokio::spawn(async move {
            let reported = error_of(&mut second, "UPDATE t SET v = v + 1 WHERE id = 1").await;
            (second, reported)
        });
        assert_eq!(first.commit_global().await.unwrap(), "committed");
        let (mut second, reported) = waiting.await.unwrap();
        assert_eq!(reported, Default::default(), "{kind:?}");
        assert_eq!(second.one("SELECT atone_commit()").await.unwrap(), "committed");
        assert_eq!(second.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "12", "{kind:?}");
    }
}

#[tokio::test]
async fn a_row_that_was_deleted_or_inserted_is_taken() {
    for kind in Kind::postgres_versions() {
        let tables = "CREATE TABLE u (id int PRIMARY KEY, name text UNIQUE, v int);
            INSERT INTO u VALUES (1, 'dup', 0), (2, 'two', 0)";
        let schema = impatient_schema(kind, "conflict_gone", tables).await;
        let before = schema.dump().await;
        for (write, then) in [
            ("DELETE FROM u WHERE id = 1", "INSERT INTO u VALUES (1, 'new', 1)"),
            ("DELETE FROM u WHERE id = 1", "INSERT INTO u VALUES (5, 'dup', 1)"),
            ("UPDATE u SET name = 'free' WHERE id = 1", "UPDATE u SET name = 'dup' WHERE id = 2"),
            ("UPDATE u SET name = 'free' WHERE id = 1", "INSERT INTO u VALUES (6, 'dup', 1)"),
            ("INSERT INTO u VALUES (7, 'seven', 0)", "DELETE FROM u WHERE id = 7"),
        ] {
            let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
            first.begin_global().await.unwrap();
            assert_eq!(error_of(&mut first, write).await, Default::default(), "{kind:?}: {write}");
            second.begin_global().await.unwrap();
            let (state, message) = error_of(&mut second, then).await;
            assert!(CONFLICT.contains(&state.as_str()), "{kind:?}: {write}, {then}: {state} {message}");
            assert_eq!(first.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}: {write}, {then}");
            second.roll_back_global().await.unwrap();
            assert_eq!(schema.dump().await, before, "{kind:?}: {write}, {then}");
        }
    }
}

#[tokio::test]
async fn keys_that_the_database_calls_equal_are_one_key() {
    let tables = "CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TABLE s (k text COLLATE loose PRIMARY KEY, v int); INSERT INTO s VALUES ('Ada', 0);
        CREATE TABLE n (k numeric PRIMARY KEY, v int); INSERT INTO n VALUES (1.50, 0);
        CREATE TABLE c (k char(5) PRIMARY KEY, v int); INSERT INTO c VALUES ('x', 0);
        CREATE TABLE f (k float8 PRIMARY KEY, v int); INSERT INTO f VALUES ('-0', 0)";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "conflict_equal", tables).await;
        let before = schema.dump().await;
        for (write, then) in [
            ("DELETE FROM s", "INSERT INTO s VALUES ('ADA', 1)"),
            ("DELETE FROM n", "INSERT INTO n VALUES (1.5000, 1)"),
            ("DELETE FROM c", "INSERT INTO c VALUES ('x  ', 1)"),
            ("DELETE FROM f", "INSERT INTO f VALUES (0, 1)"),
        ] {
            let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
            first.begin_global().await.unwrap();
            // A key type with several representations of a value is refused, or maps all of them to one lock.
            let (refused, _) = error_of(&mut first, write).await;
            assert!(["", "0A000"].contains(&refused.as_str()), "{kind:?}: {write}: {refused}");
            second.begin_global().await.unwrap();
            let (state, message) = error_of(&mut second, then).await;
            let stopped = CONFLICT.contains(&state.as_str()) || !refused.is_empty() && !state.is_empty();
            assert!(stopped, "{kind:?}: {write}, {then}: {state} {message}");
            assert_eq!(first.roll_back_global().await.unwrap(), "rolled_back");
            second.roll_back_global().await.unwrap();
            assert_eq!(schema.dump().await, before, "{kind:?}: {write}, {then}");
        }
    }
}

/// Every spelling of a key maps to the same lock.
#[tokio::test]
async fn all_spellings_of_a_row_are_one_lock() {
    let tables = "CREATE TABLE at (k timestamptz PRIMARY KEY, v int); INSERT INTO at VALUES ('2026-01-01 12:00+00', 0);
        CREATE TABLE \"Odd \"\"name\" (\"Id\" int PRIMARY KEY, v int); INSERT INTO \"Odd \"\"name\" VALUES (1, 0);
        CREATE TABLE s (code text PRIMARY KEY, v int); INSERT INTO s VALUES ('ada', 0)";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "conflict_spelt", tables).await;
        let name = &schema.name;
        for (first, second) in [
            (
                "SET TIME ZONE 'Asia/Tokyo' | UPDATE at SET v = 1 WHERE k = '2026-01-01 21:00'",
                "SET TIME ZONE 'UTC' | UPDATE at SET v = 2 WHERE k = '2026-01-01 12:00'",
            ),
            (
                "SET TIME ZONE 'Asia/Tokyo' | DELETE FROM at",
                "SET TIME ZONE 'America/Lima' | INSERT INTO at VALUES ('2026-01-01 07:00', 5)",
            ),
            ("UPDATE S SET V = 1", "UPDATE ONLY @.\"s\" AS x SET \"v\" = 2 WHERE x.CODE = 'ada'"),
            (
                "UPDATE \"Odd \"\"name\" SET v = 1",
                "UPDATE U&\"\\004fdd \"\"name\" SET v = 2 WHERE \"Id\" = 1",
            ),
            ("DELETE FROM s", "SET search_path = pg_catalog | INSERT INTO @.s VALUES ('ada', 5)"),
        ] {
            let mut holder = schema.raw(true).await.unwrap();
            holder.begin_global().await.unwrap();
            for statement in first.split(" | ") {
                assert_eq!(
                    error_of(&mut holder, statement).await,
                    Default::default(),
                    "{kind:?}: {statement}"
                );
            }
            for global in [true, false] {
                let mut other = schema.raw(true).await.unwrap();
                if global {
                    other.begin_global().await.unwrap();
                }
                let mut reported = Default::default();
                for statement in second.replace('@', name).split(" | ") {
                    reported = error_of(&mut other, statement).await;
                }
                assert!(
                    CONFLICT.contains(&reported.0.as_str()),
                    "{kind:?}: {first}; {second}, {global}: {reported:?}"
                );
            }
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back");
        }
    }
}

/// Adds one to the row in this client's way. Returns whether the increment was committed.
async fn one_more(raw: &mut Raw, client: usize, round: usize) -> bool {
    let mut reported = Vec::new();
    match client % 10 {
        // These clients use no global transactions.
        0 => reported.push(error_of(raw, "UPDATE t SET v = v + 1 WHERE id = 1").await),
        1 => {
            raw.query("BEGIN").await.unwrap();
            let answer = raw.query("SELECT v FROM t WHERE id = 1 FOR UPDATE").await.unwrap();
            reported.push(error_in(&answer));
            if let Some(row) = answer.iter().find(|message| message.kind == b'D') {
                let v: i64 = row.texts()[0].parse().unwrap();
                reported.push(error_of(raw, &format!("UPDATE t SET v = {} WHERE id = 1", v + 1)).await);
            }
            reported.push(error_of(raw, "COMMIT").await);
        }
        _ => {
            raw.one("SELECT atone_begin()").await.unwrap();
            reported.push(error_of(raw, "UPDATE t SET v = v + 1 WHERE id = 1").await);
            let done = reported[0].0.is_empty();
            let end = if done && (client + round) % 10 != 9 { "commit" } else { "rollback" };
            let ended = raw.one(&format!("SELECT atone_{end}()")).await.unwrap();
            assert_eq!(ended, if end == "commit" { "committed" } else { "rolled_back" });
            return done && end == "commit";
        }
    }
    for (state, message) in &reported {
        assert!(state.is_empty() || CONFLICT.contains(&state.as_str()), "{client}: {state} {message}");
    }
    reported.iter().all(|(state, _)| state.is_empty())
}

#[tokio::test]
#[ignore = "full tier"]
async fn two_hundred_clients_on_one_row() {
    let _alone = atone_tests::load::run_alone();
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "conflict_many", TABLE).await;
        let clients: Vec<_> = (0..200)
            .map(|client| {
                tokio::spawn(async move {
                    let schema = &super::case::existing_schema(kind, "conflict_many");
                    let mut raw = schema.raw(true).await.unwrap();
                    let mut done = [0, 0];
                    for round in 0..3 {
                        done[usize::from(client % 10 < 2)] +=
                            i64::from(one_more(&mut raw, client, round).await);
                    }
                    done
                })
            })
            .collect();
        let mut total = [0, 0];
        for client in clients {
            let done = client.await.unwrap();
            total = [total[0] + done[0], total[1] + done[1]];
        }
        assert!(total.iter().all(|done| *done > 0), "{kind:?}: nobody got on: {total:?}");
        let left = schema.raw(false).await.unwrap().one("SELECT v FROM t WHERE id = 1").await.unwrap();
        assert_eq!(left, (10 + total[0] + total[1]).to_string(), "{kind:?}: {total:?}");
    }
}

#[tokio::test]
async fn a_disconnected_client_leaves_the_queue() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "conflict_leaves", TABLE).await;
        let api = schema.fixture.api();
        let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        let holder = first.begin_global().await.unwrap();
        assert_eq!(error_of(&mut first, "UPDATE t SET v = 1 WHERE id = 1").await, Default::default());
        second.query("SET atone.lock_wait = 3000").await.unwrap();
        let gone = second.begin_global().await.unwrap();
        let waiting =
            tokio::spawn(async move { error_of(&mut second, "UPDATE t SET v = 2 WHERE id = 1").await });
        until("it waits", async || {
            let locks = api.locks(&format!("xid={holder}")).unwrap();
            if locks.iter().any(|lock| lock["waiting"] == 1) { Ok(()) } else { Err(locks) }
        })
        .await;
        waiting.abort();
        // A request that had timed out would not be registered and would have no branch.
        until("its branch is given up", async || {
            let (_, transaction) = api.transaction(&gone).unwrap();
            if transaction["branches"][0]["status"] == "failed" { Ok(()) } else { Err(transaction) }
        })
        .await;
        assert_eq!(first.commit_global().await.unwrap(), "committed");
        let reported = error_of(&mut first, "UPDATE t SET v = v + 1 WHERE id = 1").await;
        assert_eq!(reported, Default::default(), "{kind:?}");
        assert_eq!(first.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "2", "{kind:?}");
    }
}
