//! TRUNCATE, DROP and ALTER outside global transactions wait or fail while the table has global locks,
//! because an undo would not find its rows.

use crate::case::{TABLE, error_of, impatient_schema};
use atone_tests::postgres::{PgSchema, Raw};
use atone_tests::servers::Kind;

/// Tables with every kind of indirection between a statement and a table.
fn tables() -> String {
    format!(
        "{TABLE};
        CREATE TABLE part (id int, y int, v int, PRIMARY KEY (id, y)) PARTITION BY LIST (y);
        CREATE TABLE part1 PARTITION OF part FOR VALUES IN (1); CREATE TABLE part2 PARTITION OF part FOR VALUES IN (2);
        INSERT INTO part VALUES (1, 1, 0), (2, 2, 0);
        CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE m (id int PRIMARY KEY, m mood, v int); INSERT INTO m VALUES (1, 'sad', 0);
        CREATE TABLE ddl_source (id int PRIMARY KEY, v int); INSERT INTO ddl_source VALUES (1, 0);
        CREATE TABLE other (id int PRIMARY KEY, v int); INSERT INTO other VALUES (1, 0)"
    )
}

/// A session that has run this in an undecided global transaction, and its xid.
async fn holding(schema: &PgSchema<'_>, write: &str) -> (Raw, String) {
    let mut raw = schema.raw(true).await.unwrap();
    let xid = raw.one("SELECT atone_begin('holder')").await.unwrap();
    assert_eq!(error_of(&mut raw, write).await, Default::default(), "{write}");
    (raw, xid)
}

const HELD: &str = "UPDATE t SET v = 5 WHERE id = 1";

/// Rows that reference a table are inserted constantly, and do not conflict with the lock of CREATE INDEX.
#[tokio::test]
async fn an_index_is_not_refused_for_rows_that_only_refer_to_its_table() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "index_of_referred", &tables()).await;
        let (mut holder, _) = holding(&schema, "UPDATE c SET t_id = 2").await;
        let mut app = schema.raw(true).await.unwrap();
        let index = "CREATE UNIQUE INDEX ON t (v, id)";
        assert_eq!(error_of(&mut app, index).await, Default::default(), "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn a_table_with_a_locked_row_is_not_emptied_dropped_or_reshaped() {
    for kind in Kind::postgres_versions() {
        for (held, change, table) in [
            (HELD, "TRUNCATE t CASCADE", "t"),
            (HELD, "TRUNCATE TABLE ONLY other, c, t", "t"),
            (HELD, "TRUNCATE other *, c *, t", "t"),
            (HELD, "TRUNCATE ONLY (other), ONLY (c), ONLY (t)", "t"),
            (HELD, "ALTER TABLE ONLY (t) DROP v", "t"),
            (HELD, "ALTER TABLE t ADD extra int UNIQUE", "t"),
            (HELD, "alter table only t rename v to w", "t"),
            (HELD, "ALTER TABLE t RENAME TO t2", "t"),
            (HELD, "DROP TABLE IF EXISTS nothing, t CASCADE", "t"),
            (HELD, "DROP TABLE other; DROP TABLE t CASCADE", "t"),
            (HELD, "BEGIN; ALTER TABLE t DROP v; COMMIT", "t"),
            (HELD, "BEGIN; SAVEPOINT a; DROP TABLE other; ROLLBACK TO a; TRUNCATE t CASCADE; COMMIT", "t"),
            (HELD, "CREATE UNIQUE INDEX ON t (v)", "t"),
            (
                HELD,
                "CREATE TRIGGER a AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
                "t",
            ),
            ("UPDATE other SET v = 1", "ALTER TABLE other ADD FOREIGN KEY (id) REFERENCES t", "other"),
            ("UPDATE c SET t_id = t_id", "TRUNCATE t CASCADE", "c"),
            ("UPDATE part SET v = 1 WHERE id = 1", "TRUNCATE part1", "part"),
            ("UPDATE part1 SET v = 1", "TRUNCATE part", "part"),
            ("UPDATE part1 SET v = 1", "DROP TABLE part1", "part"),
            ("UPDATE m SET v = 1", "DROP TYPE mood CASCADE", "m"),
            (HELD, "DO $$BEGIN ALTER TABLE t ADD extra int; END$$", "t"),
            (HELD, "DO $$BEGIN TRUNCATE t CASCADE; END$$", "t"),
            (HELD, "BEGIN; DO $$BEGIN CREATE UNIQUE INDEX ON t (v); END$$; COMMIT", "t"),
            (HELD, "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)", "t"),
            (HELD, "CREATE RULE a AS ON UPDATE TO t DO INSTEAD NOTHING", "t"),
            (HELD, "ALTER INDEX t_pkey RENAME TO t_key", "t"),
            // After DDL, a read counts for the tables of its names in all schemas. No other test has this name.
            (
                "UPDATE ddl_source SET v = 1",
                "CREATE TABLE old AS WITH a AS (UPDATE ddl_source SET v = 0 RETURNING id) SELECT * FROM a",
                "ddl_source",
            ),
            (
                HELD,
                "ALTER SCHEMA shop_local_tables RENAME TO moved; ALTER SCHEMA moved RENAME TO shop_local_tables",
                "t",
            ),
            ("UPDATE m SET v = 1", "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'", "m"),
            ("UPDATE m SET v = 1", "DO $$BEGIN EXECUTE 'ALTER TYPE mood RENAME TO temper'; END$$", "m"),
            ("UPDATE part1 SET v = 1", "ALTER TABLE part DETACH PARTITION part1 CONCURRENTLY", "part"),
            (HELD, "DROP SCHEMA shop_local_tables CASCADE", "t"),
        ] {
            let schema = impatient_schema(kind, "local_tables", &tables()).await;
            let before = schema.dump().await;
            let (mut holder, xid) = holding(&schema, held).await;
            let left = schema.dump().await;
            let mut app = schema.raw(true).await.unwrap();
            let (state, sentence) = error_of(&mut app, change).await;
            assert_eq!(state, "55P03", "{kind:?}: {change}: {sentence}");
            let subject = format!("shop_local_tables.{table}.");
            for word in [subject, xid[..14].to_owned()] {
                assert!(sentence.contains(&word), "{kind:?}: {change}: no '{word}' in: {sentence}");
            }
            assert!(
                ["rolled back", "not executed", "the rows read"].iter().any(|words| sentence.contains(words)),
                "{kind:?}: {change}: {sentence}"
            );
            assert_eq!(schema.dump().await, left, "{kind:?}: {change}: nothing was done");
            assert_eq!(
                holder.one("SELECT atone_rollback()").await.unwrap(),
                "rolled_back",
                "{kind:?}: {change}"
            );
            assert_eq!(schema.dump().await, before, "{kind:?}: {change}");
            assert_eq!(error_of(&mut app, change).await, Default::default(), "{kind:?}: {change}");
        }
    }
}

#[tokio::test]
async fn prepared_and_pipelined_statements_are_no_way_around() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_tables_prepared", &tables()).await;
        let (mut holder, _) = holding(&schema, HELD).await;
        let app = schema.app().await;
        let change = app.prepare("TRUNCATE t, c").await.unwrap();
        let refused = app.execute(&change, &[]).await.unwrap_err();
        assert_eq!(refused.code().map(|code| code.code()), Some("55P03"), "{kind:?}: {refused:?}");
        assert_eq!(holder.one("SELECT atone_commit()").await.unwrap(), "committed", "{kind:?}");
        app.execute(&change, &[]).await.unwrap();
        assert_eq!(app.query("TABLE t", &[]).await.unwrap().len(), 0);
    }
}

#[tokio::test]
async fn it_waits_for_the_end_of_a_global_transaction() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_tables_waits", &tables()).await;
        // Other sessions are not blocked.
        let (mut holder, xid) = holding(&schema, HELD).await;
        let mut app = schema.raw(true).await.unwrap();
        for change in
            ["TRUNCATE other", "ALTER TABLE m ADD extra int", "DROP TABLE part", "CREATE INDEX ON t (v)"]
        {
            assert_eq!(error_of(&mut app, change).await, Default::default(), "{kind:?}: {change}");
        }
        assert_eq!(error_of(&mut app, "SET atone.lock_wait = '60s'").await, Default::default());
        let altered =
            tokio::spawn(async move { error_of(&mut app, "ALTER TABLE t ADD extra int UNIQUE").await });
        schema.fixture.api().await_waiters(&xid, 1).await;
        assert_eq!(holder.one("SELECT atone_commit()").await.unwrap(), "committed", "{kind:?}");
        let (state, _) = altered.await.unwrap();
        assert_eq!(state, "", "{kind:?}");
        let columns = "SELECT count(*) FROM information_schema.columns WHERE table_schema = 'shop_local_tables_waits' AND table_name = 't'";
        let now = schema.raw(false).await.unwrap().one(columns).await.unwrap();
        assert_eq!(now, "4", "{kind:?}");
    }
}

#[tokio::test]
async fn a_blocked_rollback_protects_its_tables_until_it_is_resolved() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_tables_blocked", &tables()).await;
        let (mut holder, xid) = holding(&schema, HELD).await;
        schema.raw(false).await.unwrap().query("UPDATE t SET v = 99 WHERE id = 1").await.unwrap();
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "blocked", "{kind:?}");
        let mut app = schema.raw(true).await.unwrap();
        let (state, sentence) = error_of(&mut app, "DROP TABLE t CASCADE").await;
        assert!(
            state == "40001" && sentence.contains(&xid[..14]) && sentence.contains("blocked"),
            "{kind:?}: {sentence}"
        );
        let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
        let branch = body["branches"][0]["branch"].as_str().unwrap();
        let page = format!("/v1/transactions/{xid}/branches/{branch}/resolve");
        let restore = serde_json::json!({ "how": "restore", "by": "anna", "reason": "it goes anyway" });
        assert_eq!(schema.fixture.api().post(&page, &restore).unwrap().0, 200);
        assert_eq!(error_of(&mut app, "DROP TABLE t CASCADE").await, Default::default(), "{kind:?}");
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
    }
}
