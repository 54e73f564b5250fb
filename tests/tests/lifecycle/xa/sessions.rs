//! `mode = "xa"`: every way to begin, join and end a local transaction, and waits for prepared branches.

use super::{Setup, fails};
use crate::deployment::{roll_back, run};
use atone_tests::api::atone;
use atone_tests::session::Session;

pub(crate) async fn check(setup: &mut Setup) {
    let proxy = setup.proxy("xa");
    let (mut session, mut other) = (setup.session(&proxy).await, setup.session(&proxy).await);
    local_transactions_become_prepared(setup, &mut session).await;
    waits_for_prepared_branches_end(setup, &mut session, &mut other).await;
    if !setup.kind.is_postgres() {
        a_late_join_keeps_what_it_can(setup, &mut session).await;
        a_deadlock_ends_the_xa_transaction(setup, &mut session, &mut other).await;
    }
}

async fn local_transactions_become_prepared(setup: &mut Setup, session: &mut Session) {
    let mut cases = vec![
        ("ONE", "xa", "11 20"),
        ("prepared ONE; TWO", "xa xa", "11 21"),
        ("TAG ONE; prepared TAG TWO", "xa xa", "11 21"),
        ("BEGIN; SELECT v FROM t; ONE; prepared TWO; ONE; COMMIT", "xa", "12 21"),
        ("BEGIN; ONE; prepared COMMIT", "xa", "11 20"),
        ("BEGIN; TAG SELECT v FROM t; ONE; TWO; COMMIT", "xa", "11 21"),
        ("BEGIN; SELECT atone_join_local('XID'); ONE; COMMIT", "xa", "11 20"),
        ("BEGIN; SAVEPOINT s; TAG ONE; ROLLBACK TO SAVEPOINT s; TWO; COMMIT", "xa", "10 21"),
        ("BEGIN; ONE; COMMIT AND CHAIN; TWO; ROLLBACK", "xa", "11 20"),
        ("BEGIN; SELECT v FROM t WHERE id = 1 FOR UPDATE; ONE; COMMIT", "xa", "11 20"),
        ("BEGIN;ONE;TWO;COMMIT", "xa", "11 21"),
        (
            "BEGIN; TAG SELECT v FROM t; COMMIT; START TRANSACTION READ ONLY; TAG SELECT v FROM t; COMMIT",
            "",
            "10 20",
        ),
    ];
    match setup.kind.is_postgres() {
        true => {
            cases.extend([("ONE;TWO", "xa", "11 21"), ("prepared TAG DO 'BEGIN ONE;END'", "xa", "11 20")])
        }
        false => cases.extend([
            ("SET autocommit = 0; SELECT v FROM t; ONE; COMMIT; TWO; SET autocommit = 1", "xa xa", "11 21"),
            ("BEGIN; ONE; BEGIN; TWO; ROLLBACK", "xa", "11 20"),
        ]),
    }
    // With this setting of MariaDB, a late join is refused.
    let guarded = "SHOW VARIABLES WHERE Variable_name = 'innodb_snapshot_isolation' AND Value = 'ON'";
    if setup.kind.is_postgres() || run(session, guarded).await.is_empty() {
        cases.push(("BEGIN; SELECT v FROM t; TAG ONE; TWO; COMMIT", "xa", "11 21"));
    }
    for (work, kinds, committed) in cases {
        let work = work.replace("ONE", "UPDATE t SET v = v + 1 WHERE id = 1");
        setup
            .both_ways(session, &work.replace("TWO", "UPDATE t SET v = v + 1 WHERE id = 2"), kinds, committed)
            .await;
    }

    // Failed and refused statements leave nothing prepared.
    let xid = run(session, "SELECT atone_begin()").await;
    fails(session, "INSERT INTO t VALUES (1, 0)", "uplicate").await;
    fails(session, "CREATE TABLE u (id INT)", "not supported in a global transaction").await;
    run(session, "BEGIN; INSERT INTO t VALUES (3, 30)").await;
    fails(session, "SELECT atone_commit()", "uncommitted writes").await;
    roll_back(session).await;
    assert_eq!((setup.kinds(&xid), setup.values().await), (String::new(), "10 20".to_owned()));

    // A local transaction that has only read can outlast its global one.
    run(session, "SELECT atone_begin(); BEGIN; SELECT v FROM t; SELECT atone_commit()").await;
    run(session, "UPDATE t SET v = 0; COMMIT").await;
    assert_eq!(setup.values().await, "0 0");
    setup.reset().await;
}

async fn waits_for_prepared_branches_end(setup: &mut Setup, session: &mut Session, other: &mut Session) {
    let xid = run(session, "SELECT atone_begin('', 60000, 'strict=false')").await;
    run(session, "UPDATE t SET v = 11 WHERE id = 1").await;
    let shown = atone(&setup.coordinator.url(), &["tx", "show", &xid]).unwrap().1;
    assert!(shown.split_whitespace().any(|word| word == "xa"), "{shown}");
    assert!(!setup.prepared().await[0].contains(&xid));
    assert_eq!(run(other, "SELECT v FROM t WHERE id = 1").await, "10");
    fails(session, "SELECT v FROM t WHERE id = 1", "an earlier local transaction").await;

    let code = fails(session, "UPDATE t SET v = 12 WHERE id = 1", "an earlier local transaction").await;
    assert_eq!(code, if setup.kind.is_postgres() { "55000" } else { "1568" });
    run(other, "SELECT atone_begin('', 60000, 'strict=false'); BEGIN").await;
    let code = fails(other, "UPDATE t SET v = 13 WHERE id = 1", "locked by a prepared XA branch").await;
    assert_eq!(code, if setup.kind.is_postgres() { "55P03" } else { "1213" });

    assert_eq!(run(session, "SELECT atone_commit(); SELECT v FROM t WHERE id = 1").await, "11");
    run(other, "ROLLBACK; UPDATE t SET v = v + 2 WHERE id = 1; SELECT atone_commit()").await;
    assert_eq!(setup.values().await, "13 20");
    setup.reset().await;
}

/// MySQL and MariaDB begin the local transaction again.
async fn a_late_join_keeps_what_it_can(setup: &mut Setup, session: &mut Session) {
    let xid = run(session, "SELECT atone_create()").await;
    let write = format!("/*atone_xid='{xid}'*/ UPDATE t SET v = 0 WHERE id = 1");
    for start in [
        "BEGIN; SELECT v FROM t FOR UPDATE",
        "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; BEGIN; SELECT v FROM t",
    ] {
        run(session, start).await;
        fails(session, &write, "Give the xid with its first statement").await;
        run(session, "ROLLBACK").await;
    }
    run(session, &format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; BEGIN; {write}; SELECT v FROM t"))
        .await;
    run(&mut setup.direct, "UPDATE shop.t SET v = 21 WHERE id = 2").await;
    assert_eq!(run(session, "SELECT v FROM t WHERE id = 2").await, "21");
    run(session, "ROLLBACK").await;

    // The session can run DDL, or be reset, while the proxy's XA transaction is open.
    run(
        session,
        "SELECT atone_begin(); BEGIN; SELECT v FROM t; SELECT atone_leave(); CREATE TABLE u (id INT)",
    )
    .await;
    run(session, &format!("BEGIN; {write}")).await;
    let Session::MySql(conn) = session else { unreachable!() };
    assert!(conn.reset().await.unwrap());
    run(session, "BEGIN; UPDATE t SET v = v + 1; COMMIT").await;
    assert_eq!(setup.values().await, "11 22");
    setup.reset().await;
}

async fn a_deadlock_ends_the_xa_transaction(setup: &mut Setup, one: &mut Session, other: &mut Session) {
    // The victim commits without repeating its failed INSERT.
    run(one, "SELECT atone_begin('', 60000, 'strict=false'); BEGIN; UPDATE t SET v = 1 WHERE id = 1").await;
    run(other, "SELECT atone_begin('', 60000, 'strict=false'); BEGIN; UPDATE t SET v = 2 WHERE id = 2").await;
    let (first, second) = tokio::join!(
        one.query("UPDATE t SET v = 1 WHERE id = 2"),
        other.query("UPDATE t SET v = 2 WHERE id = 1")
    );
    let (victim, winner, values) = if first.is_err() { (one, other, "3 2") } else { (other, one, "3 1") };
    assert_eq!(first.and(second).unwrap_err().0, "1213");
    fails(victim, "INSERT INTO t VALUES (3, 3)", "rolled back").await;
    run(winner, "COMMIT; SELECT atone_commit()").await;
    run(victim, "ROLLBACK; BEGIN; UPDATE t SET v = 3 WHERE id = 1; COMMIT; SELECT atone_commit()").await;
    assert_eq!(setup.values().await, values);
    setup.reset().await;
}
