//! Locking reads take global locks in a global transaction, and wait for them outside one. The rows that they
//! return are never undone later.

use crate::case::{TABLE, error_in, error_of, impatient_schema, schema};
use atone_tests::postgres::{PgSchema, Raw, message, script::play};
use atone_tests::servers::Kind;

async fn inside(schema: &PgSchema<'_>, sql: &str) -> Raw {
    let mut raw = schema.raw(true).await.unwrap();
    raw.one("SELECT atone_begin('reader')").await.unwrap();
    assert_eq!(error_of(&mut raw, sql).await, Default::default(), "{sql}");
    raw
}

/// Reads that lock row 1 and no other.
const READS: [&str; 7] = [
    "SELECT * FROM t WHERE id = 1 FOR UPDATE",
    "SELECT s, v AS x FROM t AS y WHERE y.id = 1 FOR NO KEY UPDATE",
    "SELECT c.id, t.* FROM c JOIN t ON t.id = c.t_id FOR UPDATE OF t",
    "SELECT c.id FROM t LEFT JOIN c ON c.t_id = t.id WHERE t.id = 1 FOR UPDATE OF t",
    "SELECT FROM t WHERE v = 10 FOR UPDATE NOWAIT",
    "SELECT id FROM t ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
    "BEGIN; SELECT id FROM t WHERE id < 2 FOR UPDATE; COMMIT",
];

#[tokio::test]
async fn a_global_transaction_holds_what_it_has_read_for_update() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "read_holds", TABLE).await;
        let before = schema.dump().await;
        for read in READS {
            let mut reader = inside(&schema, read).await;
            let mut other = schema.raw(true).await.unwrap();
            let (state, message) = error_of(&mut other, "DELETE FROM c; DELETE FROM t WHERE id = 1").await;
            assert_eq!(state, "55P03", "{kind:?}: {read}: {message}");
            assert_eq!(
                error_of(&mut other, "UPDATE t SET v = v WHERE id = 2").await,
                Default::default(),
                "{kind:?}: {read}"
            );
            let (state, _) = error_of(&mut other, "SELECT v FROM t WHERE id = 1 FOR SHARE NOWAIT").await;
            assert_eq!(state, "55P03", "{kind:?}: {read}");
            assert_eq!(other.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "10", "{kind:?}: {read}");
            let xid = reader.one("SELECT atone_xid()").await.unwrap();
            let (end, ended) = match read.len() % 2 {
                0 => ("SELECT atone_commit()", "committed"),
                _ => ("SELECT atone_rollback()", "rolled_back"),
            };
            assert_eq!(reader.one(end).await.unwrap(), ended, "{kind:?}: {read}");
            schema.wait_until_idle(&xid).await;
            assert_eq!(schema.dump().await, before, "{kind:?}: {read}");
            assert_eq!(
                error_of(&mut other, "UPDATE t SET v = v WHERE id = 1").await,
                Default::default(),
                "{kind:?}: {read}"
            );
        }
    }
}

/// Within a local transaction a portal may be run long after it was bound.
#[tokio::test]
async fn a_portal_meets_locks_whenever_it_is_run() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "read_portals", TABLE).await;
        let mut holder = inside(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        for (text, parts) in [
            ("UPDATE t SET v = 7 WHERE id = 1", ""),
            ("SELECT v FROM t WHERE id = 1 FOR UPDATE", ""),
            ("SELECT v FROM t ORDER BY id DESC FOR UPDATE", "E p 1\nS\nE p 1\nS\n"),
        ] {
            let script = format!(
                "Q SET atone.lock_wait = '50ms'\nQ BEGIN\nP s {text}\nB p s\nS\n{parts}E p\nS\nQ COMMIT\nQ SELECT 'end'"
            );
            let reported = play(&script, async || schema.raw(true).await).await.unwrap().join("\n");
            assert!(reported.contains("55P03") && reported.contains("end"), "{kind:?}: {text}: {reported}");
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn for_key_share_locks_only_the_referenced_values() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "read_key_shares", TABLE).await;
        let mut holder = inside(&schema, "SELECT id FROM t WHERE id = 2 FOR KEY SHARE").await;
        let mut writer = inside(&schema, "UPDATE t SET v = 21 WHERE id = 2").await;
        let (state, message) = error_of(&mut writer, "DELETE FROM t WHERE id = 2").await;
        assert_eq!(state, "55P03", "{kind:?}: {message}");
        for session in [&mut writer, &mut holder] {
            assert_eq!(session.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

#[tokio::test]
async fn for_share_takes_a_shared_lock() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "read_shares", TABLE).await;
        for read in [
            "SELECT * FROM t WHERE id = 1 FOR SHARE",
            "BEGIN; SELECT c.id, t.* FROM c JOIN t ON t.id = c.t_id FOR SHARE OF t; COMMIT",
        ] {
            let (mut one, mut two) = (inside(&schema, read).await, inside(&schema, read).await);
            // Reads outside a global transaction can share it too.
            let mut other = schema.raw(true).await.unwrap();
            assert_eq!(
                error_of(&mut other, "SELECT v FROM t WHERE id = 1 FOR SHARE").await,
                Default::default(),
                "{kind:?}: {read}"
            );
            let mut writer = inside(&schema, "SELECT 1").await;
            for writes in [&mut other, &mut writer, &mut two] {
                let (state, message) = error_of(writes, "UPDATE t SET v = 11 WHERE id = 1").await;
                assert_eq!(state, "55P03", "{kind:?}: {read}: {message}");
            }
            assert_eq!(one.one("SELECT atone_commit()").await.unwrap(), "committed");
            let (state, message) = error_of(&mut other, "UPDATE t SET v = 11 WHERE id = 1").await;
            assert_eq!(state, "55P03", "{kind:?}: {read}: {message}");
            // The last holder can update it, which makes the lock exclusive.
            let update = error_of(&mut two, "UPDATE t SET v = 12 WHERE id = 1").await;
            assert_eq!(update, Default::default(), "{kind:?}: {read}");
            let (state, _) = error_of(&mut writer, "SELECT v FROM t WHERE id = 1 FOR SHARE").await;
            assert_eq!(state, "55P03", "{kind:?}: {read}");
            assert_eq!(two.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
            assert_eq!(
                writer.one("SELECT v FROM t WHERE id = 1 FOR SHARE").await.unwrap(),
                "10",
                "{kind:?}: {read}"
            );
            // It has not repeated its failed UPDATE.
            assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        }
    }
}

/// The rows of a read that must succeed.
async fn rows_of(raw: &mut Raw, read: &str) -> Vec<Vec<String>> {
    let answer = raw.query(read).await.unwrap();
    assert_eq!(error_in(&answer), Default::default(), "{read}");
    answer.iter().filter(|message| message.kind == b'D').map(message::Message::texts).collect()
}

#[tokio::test]
async fn what_is_returned_is_never_undone() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "read_restored", TABLE).await;
        let mut direct = schema.raw(false).await.unwrap();
        for read in READS.into_iter().chain(["SELECT * FROM t WHERE id = 1 FOR SHARE"]) {
            for bound in [false, true] {
                let case = format!("{kind:?}, bound: {bound}: {read}");
                let restored = rows_of(&mut direct, read).await;
                assert_eq!(restored.len(), 1, "{case}");
                let mut holder = inside(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
                let xid = holder.one("SELECT atone_xid()").await.unwrap();
                let mut roll_back = async || {
                    assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{case}");
                };
                let mut reader = schema.raw(true).await.unwrap();
                if bound {
                    reader.one("SELECT atone_begin()").await.unwrap();
                }

                let rows = if read.ends_with("NOWAIT") {
                    assert_eq!(error_of(&mut reader, read).await.0, "55P03", "{case}");
                    roll_back().await;
                    rows_of(&mut reader, read).await
                } else if read.ends_with("SKIP LOCKED") {
                    assert_eq!(rows_of(&mut reader, read).await, [["2"]], "{case}");
                    roll_back().await;
                    rows_of(&mut reader, read).await
                } else {
                    let undo = async {
                        schema.fixture.api().await_waiters(&xid, 1).await;
                        roll_back().await;
                    };
                    tokio::join!(rows_of(&mut reader, read), undo).0
                };
                assert_eq!(rows, restored, "{case}");
                if bound {
                    assert_eq!(reader.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{case}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_read_within_a_local_transaction_holds_until_its_end() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "read_block", TABLE).await;
        let mut reader = inside(&schema, "BEGIN").await;
        assert_eq!(reader.one("SELECT v FROM t WHERE id = 1 FOR UPDATE").await.unwrap(), "10");
        assert_eq!(error_of(&mut reader, "SAVEPOINT s").await, Default::default());
        assert_eq!(reader.one("SELECT v FROM t WHERE id = 2 FOR UPDATE").await.unwrap(), "20");
        for sql in ["ROLLBACK TO s", "UPDATE t SET v = 31 WHERE id = 3", "COMMIT"] {
            assert_eq!(error_of(&mut reader, sql).await, Default::default(), "{kind:?}: {sql}");
        }
        let mut other = schema.raw(true).await.unwrap();
        let (first, _) = error_of(&mut other, "UPDATE t SET v = 5 WHERE id = 1").await;
        let (second, reported) = error_of(&mut other, "UPDATE t SET v = 21 WHERE id = 2").await;
        assert_eq!((first.as_str(), second.as_str()), ("55P03", ""), "{kind:?}: {reported}");
        assert_eq!(reader.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        assert_eq!(
            other.one("SELECT string_agg(v::text, ' ' ORDER BY id) FROM t").await.unwrap(),
            "10 21 30"
        );
    }
}

#[tokio::test]
async fn reads_of_unknown_rows_are_refused_inside() {
    for kind in Kind::postgres_versions() {
        let schema =
            impatient_schema(kind, "read_unclear", &format!("{TABLE}; CREATE VIEW tv AS SELECT * FROM t"))
                .await;
        let mut inside = inside(&schema, "SELECT 1").await;
        for read in [
            "SELECT to_json(x) FROM (SELECT * FROM t WHERE id = 1) x FOR UPDATE",
            "SELECT count(*) FROM (SELECT * FROM t WHERE id = 1 FOR UPDATE) x",
            "SELECT * FROM t, c FOR UPDATE OF t FOR SHARE OF c",
            "SELECT * FROM tv FOR UPDATE",
            "COPY (SELECT * FROM t WHERE id = 1 FOR UPDATE) TO STDOUT",
            "BEGIN; DECLARE x CURSOR FOR SELECT * FROM t WHERE id = 1 FOR UPDATE",
            "ROLLBACK; PREPARE x AS SELECT * FROM t WHERE id = 1 FOR UPDATE; EXECUTE x",
        ] {
            let (state, reported) = error_of(&mut inside, read).await;
            assert!(
                state == "0A000" && reported.starts_with("atone: "),
                "{kind:?}: {read}: {state} {reported}"
            );
        }
    }
}

/// Outside a global transaction, such a read waits for every table in which it locked rows.
#[tokio::test]
async fn reads_of_unknown_rows_wait_outside() {
    for kind in Kind::postgres_versions() {
        let schema =
            impatient_schema(kind, "read_untold", &format!("{TABLE}; CREATE VIEW tv AS SELECT * FROM t"))
                .await;
        let cursor = "Q BEGIN\nQ DECLARE x CURSOR FOR SELECT v FROM t ORDER BY id FOR UPDATE\n";
        let reads = [
            "Q SELECT v FROM (SELECT * FROM t WHERE id = 1) x FOR UPDATE".to_owned(),
            "Q SELECT max(v) FROM (SELECT * FROM t WHERE id = 1 FOR SHARE) x".to_owned(),
            "Q BEGIN\nQ SELECT t.v FROM t, c WHERE t.id = 1 FOR UPDATE OF t FOR SHARE OF c\nQ COMMIT"
                .to_owned(),
            "P s SELECT v FROM tv WHERE id = 1 FOR UPDATE\nB p s\nE p\nS".to_owned(),
            "Q COPY (SELECT v FROM t WHERE id = 1 FOR UPDATE) TO STDOUT".to_owned(),
            "Q PREPARE x AS SELECT v FROM t WHERE id = 1 FOR UPDATE\nQ EXECUTE x".to_owned(),
            "P x SELECT v FROM t WHERE id = 1 FOR UPDATE\nS\nQ EXECUTE x".to_owned(),
            format!("{cursor}Q FETCH 1 FROM x\nQ COMMIT"),
            format!("{cursor}P s FETCH x\nB p s\nE p\nS\nQ COMMIT"),
            format!("{cursor}E x 1\nS\nQ COMMIT"),
        ];
        let run = async |read: &str| {
            let script = format!("Q SET atone.lock_wait = '50ms'\n{read}\nQ SELECT 'end'");
            play(&script, async || schema.raw(true).await).await.unwrap().join("\n")
        };
        for read in &reads {
            let free = run(read).await;
            assert!(free.contains("10") && !free.contains("atone: "), "{kind:?}: {read}: {free}");
            let mut holder = inside(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
            let held = run(read).await;
            assert!(held.contains("55P03") && held.contains("end"), "{kind:?}: {read}: {held}");
            assert!(!held.contains("\"5\"") && !held.contains("D 5"), "{kind:?}: {read}: {held}");
            assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        }
        // A shared lock on a row of these tables is no conflict.
        let holder = inside(&schema, "UPDATE c SET t_id = 1 WHERE id = 1").await;
        let other = run("Q SELECT max(v) FROM (SELECT * FROM t WHERE id = 2 FOR UPDATE) x, c").await;
        assert!(other.contains("20") && !other.contains("atone: "), "{kind:?}: {other}");
        drop(holder);
    }
}
