//! Tables and statements that ORMs use: no key, cascades, derived tables under a lock, and temporary functions.

use crate::case::{Mode, TABLE, check, check_modes, error_of, impatient_schema};
use atone_tests::servers::Kind;

#[tokio::test]
async fn tables_without_a_key() {
    let tables = "CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1), (2), (3);
        CREATE TABLE link (p_id int REFERENCES p ON DELETE CASCADE, n numeric, j json, a int[], u text UNIQUE);
        INSERT INTO link VALUES (1, 1.0, '{ }', '{1}'), (1, 1.0, '{ }', '{1}'), (1, 1.00, '{}', NULL), (NULL, NULL, NULL, NULL), (3, 3, '3', '{NULL}');
        CREATE TABLE parts (a int, twice int GENERATED ALWAYS AS (a * 2) STORED) PARTITION BY LIST (a);
        CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1); CREATE TABLE parts_2 PARTITION OF parts DEFAULT;
        INSERT INTO parts VALUES (1), (2);
        CREATE TABLE heir (extra int) INHERITS (p); INSERT INTO heir VALUES (9, 9)";
    let statements = [
        "INSERT INTO link SELECT * FROM link WHERE n = 1",
        "DELETE FROM link WHERE p_id IS NULL",
        "INSERT INTO link VALUES (2, 1.000, '[]', '{}', 'u'), (NULL, NULL, NULL, NULL, NULL)",
        "SELECT n FROM link WHERE p_id = 2 FOR UPDATE",
        "UPDATE link SET n = n + 1 WHERE p_id = 1 AND a IS NOT NULL",
        "INSERT INTO link (u) VALUES ('u') ON CONFLICT (u) DO UPDATE SET n = 7",
        "DELETE FROM p WHERE id = 3",
        "UPDATE p SET id = 10 WHERE id = 9",
        "INSERT INTO parts VALUES (2), (3)",
        "UPDATE parts SET a = 2 WHERE a = 1",
    ];
    check("keyless", tables, &statements).await;
}

/// The proxy adds columns to a locking read. The server would name those after their types and functions.
#[tokio::test]
async fn a_locking_read_may_order_by_any_name() {
    let tables = "CREATE TABLE post (id int PRIMARY KEY, text text, encode int, concat int);
        INSERT INTO post VALUES (1, 'b', 1, 2), (2, 'a', 2, 1)";
    let statements = [
        "SELECT id, text FROM post ORDER BY text LIMIT 1 FOR UPDATE",
        "SELECT id FROM post ORDER BY text FOR SHARE",
        "SELECT * FROM post ORDER BY encode DESC, concat LIMIT 1 FOR UPDATE",
        "SELECT id FROM (SELECT id, text FROM post ORDER BY text LIMIT 1 FOR UPDATE) d ORDER BY text",
        "(SELECT a.id FROM post a JOIN (post b JOIN post c USING (id)) ON b.id = a.concat ORDER BY a.text FOR UPDATE)",
        "UPDATE ONLY (post) SET text = 'moved to Atone; undo_log is gone' WHERE (1 = id)",
    ];
    check("ordered_locks", tables, &statements).await;
}

#[tokio::test]
async fn a_row_without_a_key_is_locked() {
    let schema = impatient_schema(
        Kind::Pg15,
        "keyless_locks",
        "CREATE TABLE k (a int, b int[]); INSERT INTO k VALUES (1), (2)",
    )
    .await;
    let (mut holder, mut other) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
    let before = schema.dump().await;
    holder.begin_global().await.unwrap();
    holder.query("INSERT INTO k VALUES (3, '{3}')").await.unwrap();
    other.query("SET atone.lock_wait = 0").await.unwrap();
    for write in ["DELETE FROM k WHERE a = 3", "UPDATE k SET a = 4 WHERE a = 3"] {
        assert_eq!(error_of(&mut other, write).await.0, "55P03", "{write}");
    }
    assert_eq!(error_of(&mut other, "UPDATE k SET a = a WHERE a = 2").await, Default::default());
    assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back");
    assert_eq!(schema.dump().await, before);
}

const FAMILY: &str = "CREATE TABLE a (id int PRIMARY KEY, code text UNIQUE); INSERT INTO a SELECT n, 'c' || n FROM generate_series(1, 6) n;
    CREATE TABLE b (id int PRIMARY KEY, a_id int REFERENCES a ON DELETE CASCADE, up int REFERENCES b ON DELETE CASCADE, v int);
    INSERT INTO b VALUES (1, 1, NULL), (2, 2, 1), (3, 2, 2), (4, 2, NULL), (5, 3, NULL), (6, 4, NULL);
    CREATE TABLE c (id int PRIMARY KEY, b_id int REFERENCES b ON DELETE SET NULL, code text REFERENCES a (code) ON UPDATE CASCADE);
    INSERT INTO c VALUES (1, 3, NULL), (2, 4, NULL), (3, NULL, 'c5')";

#[tokio::test]
async fn cascades_at_any_isolation_level() {
    for level in ["repeatable read", "serializable"] {
        let statements = [
            &format!("SET TRANSACTION ISOLATION LEVEL {level}"),
            "DELETE FROM a WHERE id = 1",
            "UPDATE b SET v = 1 WHERE id IN (4, 5)",
            "INSERT INTO b VALUES (7, 3, NULL)",
            "UPDATE b SET a_id = 6 WHERE id = 6",
            "DELETE FROM a WHERE id IN (3, 4)",
            "UPDATE a SET code = 'new' WHERE id = 5",
        ];
        check_modes("cascade_levels", FAMILY, &statements, &[Mode::Local, Mode::PreparedLocal]).await;
    }
}

#[tokio::test]
async fn a_cascade_reads_only_its_children() {
    let tables = "CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a SELECT generate_series(1, 2000);
        CREATE TABLE b (id int PRIMARY KEY, a_id int REFERENCES a ON DELETE CASCADE);
        INSERT INTO b SELECT n, n FROM generate_series(1, 2000) n; CREATE INDEX ON b (a_id); ANALYZE b";
    let schema = impatient_schema(Kind::Pg15, "cascade_by_index", tables).await;
    let mut app = schema.raw(true).await.unwrap();
    // The counts carry over into a chained transaction.
    let scanned = "SELECT pg_stat_get_xact_tuples_returned('b'::regclass)";
    app.begin_global().await.unwrap();
    app.query("BEGIN; DELETE FROM a WHERE id = 7; COMMIT AND CHAIN").await.unwrap();
    assert_eq!(app.one(scanned).await.unwrap(), "0");
    app.query("COMMIT").await.unwrap();
    assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back");
    assert_eq!(app.one("SELECT count(*) FROM b").await.unwrap(), "2000");
}

#[tokio::test]
async fn a_cascade_beside_other_hidden_writes() {
    let tables = format!(
        "{FAMILY}; CREATE TABLE link (a_id int REFERENCES a ON UPDATE CASCADE, n int, PRIMARY KEY (a_id, n)); INSERT INTO link VALUES (6, 1);
         CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE b SET v = OLD.id WHERE id = 6; RETURN NULL; END';
         CREATE TRIGGER touch AFTER DELETE ON a FOR EACH ROW EXECUTE FUNCTION touch()"
    );
    check("cascade_and_more", &tables, &["DELETE FROM a WHERE id = 1", "UPDATE a SET id = 60 WHERE id = 6"])
        .await;
}

#[tokio::test]
async fn locking_reads_of_a_derived_table() {
    let reads = [
        "SELECT x.*, c.id FROM (SELECT t.id, v AS \"V\" FROM t ORDER BY 1 LIMIT 1 FOR UPDATE) x LEFT JOIN c ON c.t_id = x.id",
        "SELECT * FROM (SELECT * FROM t ORDER BY id LIMIT 1) AS t LEFT JOIN c ON c.t_id = t.id FOR UPDATE OF t",
        "SELECT x.v FROM c JOIN (SELECT t.* FROM t WHERE id = 1 FOR UPDATE OF t) x ON c.t_id = x.id FOR UPDATE OF x",
    ];
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "derived_locks", TABLE).await;
        let (mut app, mut other) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        let mut direct = schema.raw(false).await.unwrap();
        other.query("SET atone.lock_wait = 0").await.unwrap();
        for read in reads {
            app.begin_global().await.unwrap();
            assert_eq!(
                app.prepared(read, 1).await.unwrap(),
                direct.prepared(read, 1).await.unwrap(),
                "{read}"
            );
            assert_eq!(app.query(read).await.unwrap()[1..], direct.query(read).await.unwrap()[1..], "{read}");
            assert_eq!(error_of(&mut other, "UPDATE t SET v = v WHERE id = 1").await.0, "55P03", "{read}");
            assert_eq!(
                error_of(&mut other, "UPDATE t SET v = v WHERE id = 2").await,
                Default::default(),
                "{read}"
            );
            app.commit_global().await.unwrap();
        }
    }
}

#[tokio::test]
async fn temporary_functions() {
    let find_or_create = |id: u32| {
        format!(
            "CREATE OR REPLACE FUNCTION pg_temp.testfunc(OUT response t, OUT caught text) RETURNS RECORD AS $f$ BEGIN
                INSERT INTO t (id) VALUES ({id}) RETURNING * INTO response;
                EXCEPTION WHEN unique_violation THEN GET STACKED DIAGNOSTICS caught = PG_EXCEPTION_DETAIL; END $f$ LANGUAGE plpgsql;
             SELECT (testfunc.response).*, testfunc.caught FROM pg_temp.testfunc(); DROP FUNCTION IF EXISTS pg_temp.testfunc();"
        )
    };
    let statements = [&*find_or_create(9), &find_or_create(1), "UPDATE t SET v = 9 WHERE id = 9"];
    check_modes("temporary_functions", TABLE, &statements, &[Mode::Autocommit, Mode::Local]).await;
}
