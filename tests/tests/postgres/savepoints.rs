//! Savepoints in a branch: writes rolled back to a savepoint are neither recorded nor locked.

use super::case::{Mode, TABLE, check_modes, error_of, schema};
use atone_tests::servers::Kind;

const LOCAL: [Mode; 2] = [Mode::Local, Mode::PreparedLocal];

#[tokio::test]
async fn nested_and_of_the_same_name() {
    let statements = [
        "UPDATE t SET v = 1 WHERE id = 1",
        "SAVEPOINT a",
        "UPDATE t SET v = 2 WHERE id = 1",
        "SAVEPOINT \"A\"",
        "INSERT INTO t VALUES (7, 7)",
        "SAVEPOINT a",
        "DELETE FROM t WHERE id = 2",
        "ROLLBACK TO SAVEPOINT a",
        "UPDATE t SET v = 4 WHERE id = 3",
        "RELEASE a",
        "ROLLBACK TO \"A\"",
        "UPDATE t SET s = 'after' WHERE id = 3",
        "ROLLBACK TRANSACTION TO a",
        "INSERT INTO t VALUES (8, 8)",
        "SAVEPOINT b",
        "UPDATE t SET v = v + 1",
        "RELEASE SAVEPOINT b",
    ];
    check_modes("savepoints", TABLE, &statements, &LOCAL).await;
}

#[tokio::test]
async fn an_error_and_back() {
    let statements = [
        "INSERT INTO t VALUES (7, 7)",
        "SAVEPOINT a",
        "INSERT INTO t VALUES (8, 8)",
        "INSERT INTO t VALUES (1, 1)",
        "SELECT 1",
        "UPDATE t SET v = 100",
        "ROLLBACK TO a",
        "UPDATE t SET v = 9 WHERE id = 7",
        "SELEC",
        "ROLLBACK TO a",
        "SAVEPOINT a",
        "DELETE FROM t WHERE id = 2",
        "ROLLBACK TO nope",
        "ROLLBACK TO a",
        "DELETE FROM t WHERE id = 3",
    ];
    check_modes("savepoint_error", TABLE, &statements, &LOCAL).await;
}

#[tokio::test]
async fn rows_rolled_back_are_not_locked() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "savepoint_locks", TABLE).await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.begin_global().await.unwrap();
        for statement in [
            "BEGIN",
            "UPDATE t SET v = 1 WHERE id = 2",
            "SAVEPOINT a",
            "UPDATE t SET v = 2 WHERE id = 3",
            "INSERT INTO t VALUES (9)",
            "ROLLBACK TO a",
            "COMMIT",
        ] {
            assert_eq!(error_of(&mut raw, statement).await, Default::default(), "{kind:?}: {statement}");
        }
        let locks = schema.fixture.api().locks(&format!("xid={xid}")).unwrap();
        assert_eq!(locks.len(), 1, "{kind:?}: {locks:?}");
        assert_eq!(raw.roll_back_global().await.unwrap(), "rolled_back");
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn all_rolled_back_leaves_no_branch() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "savepoint_none", TABLE).await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.begin_global().await.unwrap();
        for statement in ["BEGIN", "SAVEPOINT a", "UPDATE t SET v = 2", "ROLLBACK TO a", "COMMIT"] {
            assert_eq!(error_of(&mut raw, statement).await, Default::default(), "{kind:?}: {statement}");
        }
        assert!(schema.fixture.api().locks(&format!("xid={xid}")).unwrap().is_empty(), "{kind:?}");
        assert_eq!(raw.commit_global().await.unwrap(), "committed");
        assert_eq!(schema.wait_until_idle(&xid).await, "committed");
    }
}
