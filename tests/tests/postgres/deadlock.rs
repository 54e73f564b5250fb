//! Deadlocks between a wait in the database and a wait at the coordinator, and lock wait timeouts.

use super::case::{TABLE, error_in, error_of, schema};
use atone_tests::postgres::PgFixture;
use atone_tests::postgres::{PgSchema, Raw};
use atone_tests::servers::Kind;
use atone_tests::wait;
use std::time::Instant;

/// One session holds the global lock on row 1. Another holds row 2 in the database, and its COMMIT waits for
/// row 1.
async fn facing(schema: &PgSchema<'_>, global: bool) -> (Raw, Raw, [String; 2]) {
    let (mut one, mut two) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
    let first = one.one("SELECT atone_begin('one')").await.unwrap();
    assert_eq!(error_of(&mut one, "UPDATE t SET v = 11 WHERE id = 1").await, Default::default());
    let second = match global {
        true => two.one("SELECT atone_begin('two')").await.unwrap(),
        false => String::new(),
    };
    for statement in [
        "SET atone.lock_wait = '3s'",
        "BEGIN",
        "UPDATE t SET v = 22 WHERE id = 2",
        "UPDATE t SET v = 12 WHERE id = 1",
    ] {
        assert_eq!(error_of(&mut two, statement).await, Default::default(), "{statement}");
    }
    two.send(&query("COMMIT")).await.unwrap();
    waited_for(schema, &first).await;
    (one, two, [first, second])
}

/// Waits until a request queues for a lock of this transaction.
async fn waited_for(schema: &PgSchema<'_>, xid: &str) {
    let api = schema.fixture.api();
    wait::until("somebody waits", async || {
        let locks = api.locks(&format!("xid={xid}")).unwrap();
        if locks.iter().any(|lock| lock["waiting"] == 1) { Ok(()) } else { Err(locks) }
    })
    .await;
}

fn query(sql: &str) -> Vec<u8> {
    let mut frame = vec![b'Q'];
    frame.extend(u32::try_from(sql.len() + 5).unwrap().to_be_bytes());
    frame.extend(sql.as_bytes());
    frame.push(0);
    frame
}

#[tokio::test]
async fn the_session_waiting_for_a_global_lock_is_the_deadlock_victim() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        for global in [true, false] {
            let schema = fixture.schema(kind, "deadlock_mixed", TABLE).await;
            let (mut one, mut two, [first, second]) = facing(&schema, global).await;
            // The monitor goes to sleep while the only statement waits at the coordinator. The next must wake it.
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            let begun = Instant::now();
            one.send(&query("UPDATE t SET v = 21 WHERE id = 2")).await.unwrap();
            let refused = two.until(b'Z').await.unwrap();
            let took = begun.elapsed();
            println!("{kind:?}, global {global}: {took:?}");
            let (state, message) = error_in(&refused);
            // Not 55P03: the wait did not time out.
            assert_eq!(state, "40P01", "{kind:?}, global {global}: {message}");
            let other = if global { second.as_str() } else { "connection " };
            assert!(
                message.contains(&format!("deadlock: {other:.14}"))
                    && message.contains(&format!(" waits for {first:.14}")),
                "{kind:?}, global {global}: {message}"
            );
            assert_eq!(error_in(&one.until(b'Z').await.unwrap()).0, "", "{kind:?}, global {global}");
            assert_eq!(one.one("SELECT atone_commit()").await.unwrap(), "committed");
            assert_eq!(
                one.one("SELECT string_agg(v::text, ',' ORDER BY id) FROM t").await.unwrap(),
                "11,21,30",
                "{kind:?}, global {global}"
            );
            if global {
                assert_eq!(two.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
            }
        }
    }
}

#[tokio::test]
async fn the_younger_of_two_coordinator_waiters_is_the_victim() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "deadlock_global", TABLE).await;
        let (mut one, mut two) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        let first = one.one("SELECT atone_begin()").await.unwrap();
        // An xid has the millisecond of its begin. Within one millisecond, its random bits would decide which is younger.
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        let second = two.one("SELECT atone_begin()").await.unwrap();
        for (session, id) in [(&mut one, 1), (&mut two, 2)] {
            assert_eq!(error_of(session, "SET atone.lock_wait = '3s'").await, Default::default());
            let update = format!("UPDATE t SET v = v + 1 WHERE id = {id}");
            assert_eq!(error_of(session, &update).await, Default::default());
        }
        one.send(&query("UPDATE t SET v = v + 1 WHERE id = 2")).await.unwrap();
        waited_for(&schema, &second).await;
        let (state, message) = error_of(&mut two, "UPDATE t SET v = v + 1 WHERE id = 1").await;
        assert_eq!(state, "40P01", "{kind:?}: {message}");
        let cycle = format!("deadlock: {second:.14} waits for {first:.14} waits for {second:.14}");
        assert!(message.contains(&cycle), "{kind:?}: {message}");
        assert_eq!(two.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        // The first session gets the row after that rollback.
        let (state, message) = error_in(&one.until(b'Z').await.unwrap());
        assert_eq!(state, "", "{kind:?}: {state} {message}");
        assert_eq!(one.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
    }
}

#[tokio::test]
async fn a_session_can_set_its_lock_wait() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "lock_wait", TABLE).await;
        let (mut one, mut two) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        let first = one.begin_global().await.unwrap();
        assert_eq!(error_of(&mut one, "UPDATE t SET v = 11 WHERE id = 1").await, Default::default());
        // With a zero wait, the request never appears in the queue.
        assert_eq!(error_of(&mut two, "SET atone.lock_wait = 0").await, Default::default());
        let (state, message) = error_of(&mut two, "UPDATE t SET v = 12 WHERE id = 1").await;
        assert_eq!(state, "55P03", "{kind:?}: {message}");
        for (value, wrong) in [("601s", "'601s'"), ("soon", "'soon'")] {
            let (state, said) = error_of(&mut two, &format!("SET atone.lock_wait = '{value}'")).await;
            assert!(state == "22023" && said.contains(wrong) && said.contains("600000"), "{kind:?}: {said}");
            // A value set by a function is read when it is needed.
            let sets = format!("SELECT set_config('atone.lock_wait', '{value}', false)");
            assert_eq!(error_of(&mut two, &sets).await, Default::default());
            let (_, message) = error_of(&mut two, "UPDATE t SET v = 12 WHERE id = 2").await;
            assert!(message.contains(wrong) && message.contains("600000"), "{kind:?}: {message}");
        }
        // Long enough for the first transaction to end.
        assert_eq!(error_of(&mut two, "SET atone.lock_wait TO '3s'").await, Default::default());
        two.send(&query("UPDATE t SET v = 12 WHERE id = 1")).await.unwrap();
        waited_for(&schema, &first).await;
        assert_eq!(one.commit_global().await.unwrap(), "committed");
        assert_eq!(error_in(&two.until(b'Z').await.unwrap()), Default::default(), "{kind:?}");
        assert_eq!(two.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "12", "{kind:?}");
    }
}
