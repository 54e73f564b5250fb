//! A statement that cannot be undone exactly is refused with 0A000 and has no effect. Harmless statements
//! pass.

use crate::case::{TABLE, error_in, error_of, schema};
use atone_tests::servers::Kind;

/// Asserts that each statement is refused in both protocols, in autocommit and in a local transaction, and
/// that the table is unchanged.
async fn refused(name: &str, tables: &str, statements: &[&str]) {
    refused_after(name, tables, "", statements).await;
}

/// Like [`refused`], after a `migration` through the proxy. Objects that are created directly are unknown to it for up to a second.
async fn refused_after(name: &str, tables: &str, migration: &str, statements: &[&str]) {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, name, tables).await;
        schema.app().await.batch_execute(migration).await.unwrap();
        let before = schema.dump().await;
        let mut failed = Vec::new();
        for statement in statements {
            for (local, prepared) in [(false, false), (false, true), (true, false), (true, true)] {
                let mut raw = schema.raw(true).await.unwrap();
                let xid = raw.begin_global().await.unwrap();
                if local {
                    raw.query("BEGIN").await.unwrap();
                }
                let answer =
                    if prepared { raw.prepared(statement, 0).await } else { raw.query(statement).await }
                        .unwrap();
                // A function's or trigger's write may be detected only at the local COMMIT.
                let mut answer = answer;
                if local {
                    answer.extend(raw.query("COMMIT").await.unwrap());
                }
                let (state, message) = error_in(&answer);
                if state != "0A000" || !message.starts_with("atone: ") {
                    failed.push(format!("{statement} (local {local}, prepared {prepared}): {answer:?}"));
                }
                let status = raw.roll_back_global().await.unwrap();
                if schema.dump().await != before || status != "rolled_back" {
                    failed.push(format!(
                        "{statement} (local {local}, prepared {prepared}) left something: {status}"
                    ));
                }
                schema.wait_until_idle(&xid).await;
            }
        }
        assert!(failed.is_empty(), "{name} on {kind:?}:\n{}", failed.join("\n"));
    }
}

#[tokio::test]
async fn definitions_and_other_verbs() {
    let statements = [
        "CREATE TABLE made (id int)",
        "CREATE TABLE made AS SELECT 1",
        "SELECT 1 AS x INTO made",
        "SELECT id, v INTO UNLOGGED copied FROM t WHERE id = 1",
        "ALTER TABLE t ADD x int",
        "DROP TABLE c",
        "CREATE INDEX ON t (v)",
        "CREATE VIEW made AS SELECT 1",
        "COMMENT ON TABLE t IS 'x'",
        "GRANT SELECT ON t TO PUBLIC",
        "TRUNCATE c",
        "COPY t FROM PROGRAM 'true'",
        "EXPLAIN ANALYZE CREATE TABLE made AS SELECT 1",
        "REFRESH MATERIALIZED VIEW mv",
        "REINDEX TABLE t",
        "CLUSTER t USING t_pkey",
        "PREPARE TRANSACTION 'x'",
        "CREATE SEQUENCE made",
        "IMPORT FOREIGN SCHEMA x FROM SERVER y INTO z",
        "SECURITY LABEL ON TABLE t IS 'x'",
    ];
    let tables = format!("{TABLE}; CREATE SEQUENCE s; CREATE MATERIALIZED VIEW mv AS SELECT 1");
    refused("verbs", &tables, &statements).await;
}

#[tokio::test]
async fn tables_that_cannot_be_protected() {
    let tables = "CREATE TABLE nokey (a int UNIQUE, b int); INSERT INTO nokey VALUES (1, 1);
        CREATE TABLE points (a int REFERENCES nokey (a));
        CREATE TABLE log (id serial PRIMARY KEY, what text);
        CREATE TABLE fires (id int PRIMARY KEY, v int); INSERT INTO fires VALUES (1, 1);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
          $$BEGIN INSERT INTO log (what) VALUES (TG_OP); RETURN NULL; END$$;
        CREATE TRIGGER trg AFTER INSERT OR UPDATE OR DELETE ON fires FOR EACH ROW EXECUTE FUNCTION note();
        ALTER TABLE fires ENABLE ALWAYS TRIGGER trg;
        CREATE TABLE parent (id int PRIMARY KEY, v int); INSERT INTO parent VALUES (1, 1);
        CREATE UNLOGGED TABLE child (id int, p int REFERENCES parent ON DELETE CASCADE); INSERT INTO child VALUES (1, 1);
        CREATE TABLE ruled (id int PRIMARY KEY, v int); INSERT INTO ruled VALUES (1, 1);
        CREATE RULE r AS ON UPDATE TO ruled DO ALSO INSERT INTO log (what) VALUES ('rule');
        CREATE RULE i AS ON INSERT TO ruled DO INSTEAD INSERT INTO log (what) VALUES ('instead');
        CREATE TABLE base (id int PRIMARY KEY, v int); INSERT INTO base VALUES (1, 1);
        CREATE VIEW seen AS SELECT * FROM base;
        CREATE TABLE dad (id int PRIMARY KEY, v int); INSERT INTO dad VALUES (1, 1);
        CREATE UNLOGGED TABLE son (extra int) INHERITS (dad); INSERT INTO son VALUES (2, 2, 2);
        CREATE UNLOGGED TABLE light (id int PRIMARY KEY); INSERT INTO light VALUES (1)";
    let statements = [
        "INSERT INTO nokey VALUES (2, 2)",
        "UPDATE nokey SET b = 2",
        "DELETE FROM nokey",
        "INSERT INTO fires VALUES (2, 2)",
        "UPDATE fires SET v = 2",
        "DELETE FROM fires",
        "DELETE FROM parent",
        "UPDATE ruled SET v = 2",
        "UPDATE seen SET v = 2",
        "INSERT INTO seen VALUES (2, 2)",
        "DELETE FROM seen",
        "UPDATE dad SET v = 9",
        "DELETE FROM dad",
    ];
    refused("tables", tables, &statements).await;
}

#[tokio::test]
async fn keys_whose_equal_values_differ() {
    let tables = "CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TABLE ci (k text COLLATE loose PRIMARY KEY, n int); INSERT INTO ci VALUES ('Ada', 1), ('Bob', 2);
        CREATE TABLE vec (k tsvector PRIMARY KEY, n int); INSERT INTO vec VALUES ('a', 1);
        CREATE TABLE arr (k text[] COLLATE loose PRIMARY KEY, n int); INSERT INTO arr VALUES ('{Ada}', 1);
        CREATE TYPE loosely AS (a text COLLATE loose);
        CREATE TABLE com (k loosely PRIMARY KEY, n int); INSERT INTO com VALUES ('(Ada)', 1);
        CREATE TABLE many (k loosely[] PRIMARY KEY, n int); INSERT INTO many VALUES ('{(Ada)}', 1);
        CREATE TYPE words AS RANGE (subtype = text, collation = loose);
        CREATE TABLE rng (k words PRIMARY KEY, n int); INSERT INTO rng VALUES ('[Ada,Bob]', 1);
        CREATE TYPE digits AS (n numeric);
        CREATE TABLE img (k digits NOT NULL, n int); INSERT INTO img VALUES ('(1.0)', 1), ('(1.00)', 2);
        CREATE UNIQUE INDEX ON img (k record_image_ops)";
    let statements = [
        "UPDATE ci SET n = 5 WHERE k = 'ADA'",
        "INSERT INTO ci VALUES ('aDA', 7) ON CONFLICT (k) DO UPDATE SET n = EXCLUDED.n",
        "DELETE FROM vec",
        "DELETE FROM arr",
        "DELETE FROM com",
        "DELETE FROM many",
        "DELETE FROM rng",
        "DELETE FROM img",
    ];
    refused("loose_keys", tables, &statements).await;
}

#[tokio::test]
async fn hidden_functions_that_write_name_what_they_wrote() {
    let migration =
        "CREATE FUNCTION sly() RETURNS int LANGUAGE plpgsql VOLATILE AS $$BEGIN UPDATE c SET t_id = NULL; RETURN 1; END$$;
         CREATE FUNCTION sly_one(int) RETURNS int LANGUAGE sql AS 'SELECT sly()';
         CREATE OPERATOR ### (FUNCTION = sly_one, RIGHTARG = int);
         CREATE FUNCTION count(text) RETURNS int LANGUAGE sql AS 'SELECT sly()';
         CREATE VIEW sly_view AS SELECT sly() AS x";
    let statements = ["SELECT * FROM sly_view", "SELECT ### 1", "SELECT count('x'::text)"];
    refused_after("refused_functions", TABLE, migration, &statements).await;
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "functions_named", TABLE).await;
        schema.app().await.batch_execute(migration).await.unwrap();
        let before = schema.dump().await;
        for local in [false, true] {
            let mut raw = schema.raw(true).await.unwrap();
            raw.begin_global().await.unwrap();
            if local {
                raw.query("BEGIN").await.unwrap();
            }
            let mut answer = raw.query("SELECT * FROM sly_view").await.unwrap();
            if local {
                answer.extend(raw.query("COMMIT").await.unwrap());
            }
            let (state, message) = error_in(&answer);
            assert_eq!(state, "0A000", "{kind:?}: {message}");
            // Match whole words, because the message contains other letters c.
            let named = message.split(|c: char| !(c.is_alphanumeric() || c == '_' || c == '.'));
            assert!(named.into_iter().any(|word| word.ends_with(".c") || word == "c"), "{kind:?}: {message}");
            raw.roll_back_global().await.unwrap();
            assert_eq!(schema.dump().await, before, "{kind:?}");
        }
    }
}

/// A pool may send the next statement on another connection, as soon as the DDL has been answered.
#[tokio::test]
async fn a_new_view_that_writes_is_known_to_other_sessions_at_once() {
    let function =
        "CREATE FUNCTION unlink_all() RETURNS int LANGUAGE sql AS 'UPDATE c SET t_id = NULL; SELECT 1'";
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "refused_new_view", &format!("{TABLE}; {function}")).await;
        let migrator = schema.app().await;
        let mut raw = schema.raw(true).await.unwrap();
        for round in 0..3 {
            raw.begin_global().await.unwrap();
            migrator
                .batch_execute(&format!("CREATE VIEW unlinking{round} AS SELECT unlink_all()"))
                .await
                .unwrap();
            let (state, _) = error_of(&mut raw, &format!("SELECT * FROM unlinking{round}")).await;
            assert_eq!(state, "0A000", "{kind:?}, round {round}");
            raw.roll_back_global().await.unwrap();
        }
    }
}

/// A COPY after a refused write does not start, so the client sends no rows.
#[tokio::test]
async fn a_copy_behind_a_refusal() {
    for kind in Kind::postgres_versions() {
        let schema =
            schema(kind, "refused_copy", &format!("{TABLE}; CREATE UNLOGGED TABLE light (a int)")).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.begin_global().await.unwrap();
        let answer = raw.query("INSERT INTO light VALUES (1); COPY t FROM STDIN").await.unwrap();
        assert_eq!(error_in(&answer).0, "0A000", "{kind:?}: {answer:?}");
        assert!(!answer.iter().any(|message| message.kind == b'G'), "{kind:?}: {answer:?}");
        assert_eq!(raw.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump().await, before, "{kind:?}");
    }
}

#[tokio::test]
async fn a_refusal_leaves_the_session_usable() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "refused_well", TABLE).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.begin_global().await.unwrap();
        raw.query("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        assert_eq!(error_of(&mut raw, "TRUNCATE c").await.0, "0A000");
        let answer = raw.query("UPDATE t SET v = 2 WHERE id = 2").await.unwrap();
        assert_eq!(error_in(&answer).0, "", "{kind:?}: the global transaction goes on");
        // Like any error, it aborts the local transaction.
        raw.query("BEGIN").await.unwrap();
        raw.query("UPDATE t SET v = 3 WHERE id = 3").await.unwrap();
        let answer = raw.query("TRUNCATE c").await.unwrap();
        assert_eq!(
            answer.last().map(|ready| ready.body.clone()),
            Some(b"E".to_vec()),
            "{kind:?}: {answer:?}"
        );
        assert_eq!(error_of(&mut raw, "SELECT 1").await.0, "25P02", "{kind:?}");
        let answer = raw.query("COMMIT").await.unwrap();
        assert_eq!(answer[0].body, b"ROLLBACK\0", "{kind:?}: {answer:?}");
        assert_eq!(raw.one("SELECT v FROM t WHERE id = 3").await.unwrap(), "30", "{kind:?}");
        assert_eq!(raw.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn harmless_things_pass() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "harmless", TABLE).await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.begin_global().await.unwrap();
        for statement in [
            "LISTEN chan",
            "UNLISTEN *",
            "SET TimeZone = 'UTC'",
            "SET LOCAL TimeZone = 'UTC'",
            "RESET TimeZone",
            "SHOW ALL",
            "COPY t TO STDOUT",
            "COPY (SELECT 1) TO STDOUT",
            "EXPLAIN SELECT 1",
            "EXPLAIN ANALYZE SELECT count(*) FROM t",
            "SELECT nextval(pg_get_serial_sequence('pg_temp.x', 'y')) WHERE false",
            "SELECT * FROM t FOR SHARE",
            "BEGIN ISOLATION LEVEL REPEATABLE READ",
            "DECLARE cur CURSOR FOR SELECT * FROM t",
            "FETCH 1 FROM cur",
            "CLOSE cur",
            "LOCK TABLE t IN SHARE MODE",
            "SET TRANSACTION READ ONLY",
            "COMMIT",
            "SELECT 1; SELECT 2",
            "SELECT pg_advisory_lock(1), pg_advisory_unlock(1)",
        ] {
            let (state, message) = error_of(&mut raw, statement).await;
            // A harmless statement may get a server error (the sequence above), but not a refusal.
            assert!(
                state != "0A000" && !message.starts_with("atone"),
                "{kind:?}: {statement}: {state} {message}"
            );
        }
        assert_eq!(raw.commit_global().await.unwrap(), "committed");
        schema.wait_until_idle(&xid).await;
    }
}

/// The whole query fails, even if it opened a block.
#[tokio::test]
async fn what_stands_before_prepare_transaction_is_undone_with_it() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "prepared_texts", TABLE).await;
        let before = schema.dump().await;
        for text in [
            "UPDATE t SET v = 5; PREPARE TRANSACTION 'x'",
            "SET LOCAL lock_timeout = '1s'; UPDATE t SET v = 5; PREPARE TRANSACTION 'x'",
            "LOCK TABLE t IN SHARE MODE; UPDATE t SET v = 5; PREPARE TRANSACTION 'x'; UPDATE t SET v = 6",
        ] {
            let mut raw = schema.raw(true).await.unwrap();
            let xid = raw.begin_global_not_strict().await.unwrap();
            let (state, message) = error_of(&mut raw, text).await;
            assert!(
                state == "0A000" && message.contains("PREPARE TRANSACTION"),
                "{kind:?}: {text}: {message}"
            );
            assert_eq!(raw.commit_global().await.unwrap(), "committed", "{kind:?}: {text}");
            assert_eq!(schema.dump().await, before, "{kind:?}: {text}");
            schema.wait_until_idle(&xid).await;
        }
    }
}

/// A rollback could not restore such rows.
#[tokio::test]
async fn rows_that_could_not_be_restored() {
    let tables = "CREATE TABLE doc (id int PRIMARY KEY, seq bigint GENERATED ALWAYS AS IDENTITY, v int);
        INSERT INTO doc (id, v) VALUES (1, 1)";
    let statements = [
        "UPDATE doc SET seq = DEFAULT WHERE id = 1",
        "INSERT INTO doc (id, v) VALUES (1, 2) ON CONFLICT (id) DO UPDATE SET seq = DEFAULT",
    ];
    refused("given_back", tables, &statements).await;
}

/// A write returns its rows in the encoding that the previous statement set.
#[tokio::test]
async fn an_encoding_that_changes_before_a_write() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "recoded", TABLE).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.begin_global().await.unwrap();
        for text in [
            "SET client_encoding = 'LATIN1'; UPDATE t SET v = 1 WHERE id = 3",
            "SELECT set_config('client_encoding', 'LATIN1', false); UPDATE t SET v = 1 WHERE id = 3",
        ] {
            let (state, reported) = error_of(&mut raw, text).await;
            assert!(
                state == "0A000" && reported.contains("client_encoding"),
                "{kind:?}: {text}: {state} {reported}"
            );
        }
        assert_eq!(raw.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump().await, before, "{kind:?}");
    }
}

#[tokio::test]
async fn parents_by_a_generated_column() {
    let tables =
        "CREATE TABLE p (id int PRIMARY KEY, v int, g int GENERATED ALWAYS AS (v + 1) STORED UNIQUE);
        INSERT INTO p (id, v) VALUES (1, 1);
        CREATE TABLE c (id int PRIMARY KEY, g int REFERENCES p (g) ON DELETE CASCADE)";
    refused("generated_parent", tables, &["INSERT INTO p (id, v) VALUES (2, 2)"]).await;
}

/// The statement's result is small, but its before images are large.
#[tokio::test]
#[ignore = "full tier"]
async fn more_than_an_undo_record_may_hold() {
    let _alone = atone_tests::load::run_alone();
    let kind = Kind::Pg15;
    let tables = "CREATE TABLE docs (id int PRIMARY KEY, body text);
        INSERT INTO docs SELECT n, repeat('x', 1 << 20) FROM generate_series(1, 300) n";
    let schema = schema(kind, "too_large", tables).await;
    let mut raw = schema.raw(true).await.unwrap();
    raw.begin_global().await.unwrap();
    let (state, message) = error_of(&mut raw, "UPDATE docs SET body = ''").await;
    assert_eq!(state, "54000", "{message}");
    assert_eq!(raw.roll_back_global().await.unwrap(), "rolled_back");
    assert_eq!(raw.one("SELECT count(*) FROM docs WHERE body <> ''").await.unwrap(), "300");
}
