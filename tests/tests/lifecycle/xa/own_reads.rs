//! A read must not silently miss the rows that a prepared branch of its own global transaction has written.

use super::{Setup, fails};
use crate::deployment::{run, section};
use atone_tests::form::tagged;
use atone_tests::servers::Proxy;
use atone_tests::servers::binaries::Profile;

/// Each write, with the reads that must fail after it, and those that concern other rows.
const CASES: [(&str, &[&str], &[&str]); 4] = [
    (
        "INSERT INTO t VALUES (3, 30)",
        &[
            "SELECT v FROM t WHERE id = 3",
            "SELECT v FROM t WHERE id IN (1, '3')",
            "SELECT count(*) FROM t",
            "SELECT id FROM every_t",
        ],
        &[
            "SELECT v FROM t WHERE id = 1",
            "SELECT x.v FROM t x WHERE x.id IN (1, 2)",
            "SELECT id FROM t WHERE v = 20",
            "SELECT * FROM tag",
        ],
    ),
    (
        "UPDATE t SET v = 11 WHERE id = 1 AND v = 10",
        &[
            "SELECT v FROM t WHERE id = 1",
            "SELECT id FROM t WHERE v = 11",
            "SELECT v FROM t WHERE id = 2 OR id = 1",
            "SELECT sum_of_t()",
            "SELECT sum_of_t() AS updated_at",
            "SELECT sum_of_t() AS deleted, 'inserted'",
            "SELECT sum_of_t(), 'delete' FROM tag",
        ],
        &["SELECT v FROM t WHERE id = 2"],
    ),
    (
        "DELETE FROM t WHERE v > 15",
        &["SELECT v FROM t WHERE id = 2", "SELECT 1 FROM tag WHERE EXISTS (SELECT 1 FROM t)"],
        &["SELECT * FROM tag"],
    ),
    (
        "INSERT INTO tag (name) VALUES ('new')",
        &["SELECT * FROM tag WHERE name = 'NEW'", "SELECT * FROM t LEFT JOIN tag ON name <> '' WHERE id = 1"],
        &["SELECT * FROM tag WHERE name = 'old'", "SELECT id FROM every_t"],
    ),
];

pub(crate) async fn check(setup: &mut Setup) {
    let function = match setup.kind.is_postgres() {
        true => "CREATE FUNCTION sum_of_t() RETURNS bigint LANGUAGE sql AS 'SELECT sum(v) FROM t'",
        false => "CREATE FUNCTION sum_of_t() RETURNS INT READS SQL DATA RETURN (SELECT sum(v) FROM t)",
    };
    let (one, other) = (setup.proxy("xa"), setup.proxy("xa"));
    let (writer, reader) = (&mut setup.session(&one).await, &mut setup.session(&other).await);
    run(reader, "CREATE TABLE tag (name VARCHAR(9) PRIMARY KEY); CREATE VIEW every_t AS SELECT * FROM t")
        .await;
    run(reader, function).await;

    for (write, missing, passing) in CASES {
        // The reader's local transaction is open, and has just been told that nothing is prepared.
        let xid = run(writer, "SELECT atone_create()").await;
        run(reader, &format!("BEGIN; {}", tagged(missing[0], &xid))).await;
        run(writer, &tagged(write, &xid)).await;
        fails(reader, &tagged(missing[0], &xid), "@Transactional").await;
        run(reader, "ROLLBACK").await;

        for read in missing {
            fails(reader, &tagged(read, &xid), "ATOMIC_REQUESTS").await;
        }
        for read in passing {
            run(reader, &tagged(read, &xid)).await;
        }
        run(writer, &format!("SELECT atone_rollback('{xid}')")).await;
    }

    let keys = format!("{}mode = \"xa\"\ncheck_own_writes = false\n", section(&setup.database.url()));
    let unchecked = Proxy::start_at(Profile::Debug, Some(&setup.coordinator.grpc()), &[], &keys).unwrap();
    let session = &mut setup.session(&unchecked).await;
    let xid = run(session, "SELECT atone_create()").await;
    run(session, &tagged("UPDATE t SET v = 11 WHERE id = 1", &xid)).await;
    assert_eq!(run(session, &tagged("SELECT v FROM t WHERE id = 1", &xid)).await, "10");
    run(session, &format!("SELECT atone_rollback('{xid}')")).await;
    setup.until_finished().await;
}
