//! Writes outside global transactions whose lock conflicts are easy to miss.

use crate::case::{error_in, error_of, impatient_schema};
use crate::local_writes::holding;
use atone_tests::postgres::message::{bind, execute, message, parse};
use atone_tests::servers::Kind;

const TABLES: &str = "CREATE TABLE users (id int PRIMARY KEY, email text, deleted_at timestamptz,
        UNIQUE NULLS NOT DISTINCT (email, deleted_at));
    INSERT INTO users VALUES (1, 'ada', NULL), (2, 'bob', NULL);
    CREATE TABLE members (id int PRIMARY KEY, email text, seen int, gone boolean,
        live text GENERATED ALWAYS AS (CASE WHEN gone IS NULL THEN email END) STORED UNIQUE);
    INSERT INTO members VALUES (1, 'Ada', 1), (2, 'bob', 0);
    CREATE TYPE state AS ENUM ('live', 'gone');
    CREATE TABLE accounts (id int PRIMARY KEY, email text, owner int, main boolean, price numeric, is_now state DEFAULT 'live', seen int);
    CREATE UNIQUE INDEX ON accounts (lower(email)) WHERE is_now = 'live';
    CREATE UNIQUE INDEX ON accounts (owner) WHERE main;
    CREATE UNIQUE INDEX ON accounts ((price * 2), owner);
    INSERT INTO accounts VALUES (1, 'Ada', 7, true, 1.5), (2, 'bob', 7, false, 2), (3, 'eve', 8, true, 2);
    CREATE TABLE orders (id int PRIMARY KEY, u int REFERENCES users); INSERT INTO orders VALUES (1, 1);
    CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0), (2, 0)";

/// The global transaction's write, statements that must wait, and statements that must not.
const CASES: &[(&str, &[&str], &[&str])] = &[
    (
        "DELETE FROM users WHERE id = 2",
        &["INSERT INTO users VALUES (3, 'bob', NULL)", "UPDATE users SET email = 'bob' WHERE id = 1"],
        &["INSERT INTO users VALUES (3, 'bob', now())", "INSERT INTO users VALUES (4, 'eve', NULL)"],
    ),
    // Generated columns can be unique too.
    (
        "DELETE FROM members WHERE id = 1",
        &["INSERT INTO members VALUES (3, 'Ada', 7)", "UPDATE members SET email = 'Ada'"],
        &["INSERT INTO members VALUES (3, 'ada', 0)", "UPDATE members SET seen = 2 WHERE id = 2"],
    ),
    (
        "UPDATE members SET gone = true WHERE id = 1",
        &["INSERT INTO members VALUES (3, 'Ada', 0)"],
        &["INSERT INTO members VALUES (3, 'ada', 0)"],
    ),
    // So can expressions, and a partial index covers only some rows.
    (
        "DELETE FROM accounts WHERE id = 1",
        &[
            "INSERT INTO accounts VALUES (9, 'ADA')",
            "INSERT INTO accounts VALUES (9, 'x', 7, true)",
            "INSERT INTO accounts VALUES (9, 'x', 7, false, 1.50)",
            "UPDATE accounts SET email = 'aDA' WHERE id = 2",
            "UPDATE accounts SET main = true WHERE id = 2",
            "UPDATE accounts SET email = 'ada', seen = 1 WHERE email = 'bob'",
        ],
        &[
            "INSERT INTO accounts VALUES (9, 'ADA', 7, false, 1.51, 'gone')",
            "UPDATE accounts SET is_now = 'gone' WHERE id = 2",
            "UPDATE accounts SET email = 'Ada' WHERE id = 2",
            "UPDATE accounts SET main = NULL, seen = 7 WHERE id = 3",
        ],
    ),
    (
        "UPDATE accounts SET is_now = 'gone', main = false WHERE id = 1",
        &["INSERT INTO accounts VALUES (9, 'ADA')", "UPDATE accounts SET main = true WHERE id = 2"],
        &["INSERT INTO accounts VALUES (9, 'x', 7, false)", "UPDATE accounts SET seen = 2 WHERE id = 2"],
    ),
    // A table created in the same local transaction may reference others.
    (
        "INSERT INTO users VALUES (9, 'new', NULL)",
        &[
            "BEGIN; CREATE TABLE profile (id int PRIMARY KEY REFERENCES users); INSERT INTO profile SELECT id FROM users; COMMIT",
            "BEGIN; CREATE TABLE profile (id int REFERENCES users); INSERT INTO profile VALUES (9); COMMIT",
            // It has no foreign key, but stores what it has loaded.
            "BEGIN; CREATE TEMP TABLE copied (id int); INSERT INTO copied SELECT id FROM users; COMMIT",
            "BEGIN; ALTER TABLE t ADD u int REFERENCES users; UPDATE t SET u = 9; COMMIT",
        ],
        &[
            "BEGIN; CREATE TABLE profile (id int PRIMARY KEY REFERENCES users); COMMIT",
            "BEGIN; CREATE TEMP TABLE mine (id int); INSERT INTO mine VALUES (9); COMMIT",
            "DELETE FROM orders WHERE id = 1",
        ],
    ),
];

#[tokio::test]
async fn unusual_writes_wait_for_locks() {
    for kind in Kind::postgres_versions() {
        for (held, waits, free) in CASES {
            let schema = impatient_schema(kind, "unusual_writes", TABLES).await;
            let mut writer = schema.raw(true).await.unwrap();
            error_of(&mut writer, "SET atone.lock_wait = '50ms'").await;
            let mut holder = holding(&schema, held).await;
            for local in *waits {
                let (state, message) = error_of(&mut writer, local).await;
                assert_eq!(state, "55P03", "{kind:?}: {held}, then {local}: {message}");
                error_of(&mut writer, "ROLLBACK").await;
            }
            for local in *free {
                let reported = error_of(&mut writer, local).await;
                assert_eq!(reported, Default::default(), "{kind:?}: {held}, then {local}");
            }
            assert_eq!(
                holder.one("SELECT atone_rollback()").await.unwrap(),
                "rolled_back",
                "{kind:?}: {held}"
            );
        }
    }
}

/// An account that can write a table may lack privileges on what its indexes use.
#[tokio::test]
async fn an_index_may_use_what_its_writers_may_not() {
    let tables = "CREATE TABLE names (id int PRIMARY KEY, name text); INSERT INTO names VALUES (1, 'Ada'), (2, 'bob');
        CREATE SCHEMA apart; CREATE FUNCTION apart.plain(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
        CREATE UNIQUE INDEX ON names (apart.plain(name)) WHERE name <> ''";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "unusual_apart", tables).await;
        let mut writer = schema.raw(true).await.unwrap();
        error_of(&mut writer, "SET atone.lock_wait = '50ms'").await;
        for _ in 0..2 {
            let mut holder = holding(&schema, "DELETE FROM names WHERE id = 1").await;
            let (state, message) = error_of(&mut writer, "INSERT INTO names VALUES (3, 'ADA')").await;
            assert_eq!(state, "55P03", "{kind:?}: {message}");
            let free = "INSERT INTO names VALUES (4, 'eve'); DELETE FROM names WHERE id = 4";
            assert_eq!(error_of(&mut writer, free).await, Default::default(), "{kind:?}");
            assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        }
        // The session has locked the whole table, so the server cannot return the index definition to the
        // proxy.
        let all = "BEGIN; LOCK TABLE names; UPDATE names SET name = 'Eve' WHERE id = 2; COMMIT";
        assert_eq!(error_of(&mut writer, all).await, Default::default(), "{kind:?}");
        error_of(&mut schema.raw(false).await.unwrap(), "DROP SCHEMA apart CASCADE").await;
    }
}

/// PREPARE and Parse create the same kind of statement.
#[tokio::test]
async fn what_was_prepared_in_sql_is_guarded_when_the_protocol_executes_it() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "unusual_prepared", TABLES).await;
        let mut writer = schema.raw(true).await.unwrap();
        let update = "PREPARE s AS UPDATE t SET v = 6 WHERE id = 1";
        assert_eq!(error_of(&mut writer, update).await, Default::default(), "{kind:?}");
        let mut holder = holding(&schema, "UPDATE t SET v = 5 WHERE id = 1").await;
        let run = [bind("", "s", &[], &[]), execute("", 0), message(b'S', b"")].concat();
        writer.send(&run).await.unwrap();
        let (state, reported) = error_in(&writer.until(b'Z').await.unwrap());
        assert_eq!(state, "55P03", "{kind:?}: {reported}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// A cached name is confirmed in the same message as the write, unless an error comes first.
#[tokio::test]
async fn an_error_confirms_nothing() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "unusual_error", TABLES).await;
        error_of(&mut schema.raw(true).await.unwrap(), "UPDATE t SET v = 1 WHERE id = 1").await;
        let mut direct = schema.raw(false).await.unwrap();
        for sql in [
            "ALTER TABLE t RENAME TO former",
            "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (2, 0)",
            "CREATE FUNCTION sees() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE former SET v = 9 WHERE id = 1; RETURN NULL; END'",
            "CREATE TRIGGER sees AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION sees()",
        ] {
            assert_eq!(error_of(&mut direct, sql).await, Default::default(), "{kind:?}: {sql}");
        }
        // The lifetime of the proxy's table cache.
        tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
        let mut holder = holding(&schema, "UPDATE former SET v = 5 WHERE id = 1").await;
        let mut writer = schema.raw(true).await.unwrap();
        let wrong = [(0, Some(b"x".to_vec()))];
        let update = "UPDATE t SET v = $1 WHERE id = 2";
        let run = [parse("", update, &[]), bind("", "", &wrong, &[]), execute("", 0), message(b'S', b"")];
        writer.send(&run.concat()).await.unwrap();
        assert_eq!(error_in(&writer.until(b'Z').await.unwrap()).0, "22P02", "{kind:?}");
        let (state, reported) = error_of(&mut writer, "UPDATE t SET v = 5 WHERE id = 2").await;
        assert_eq!(state, "55P03", "{kind:?}: {reported}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}
