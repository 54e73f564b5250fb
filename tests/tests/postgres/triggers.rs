//! Tables with triggers.

use crate::case::{Mode, check, check_modes, error_of, schema};
use atone_tests::postgres::{PgFixture, sql};
use atone_tests::servers::Kind;

/// What triggers write is captured, and the undo fires none.
#[tokio::test]
async fn triggers() {
    let tables = "CREATE TABLE log (id serial PRIMARY KEY, what text, at int);
        CREATE TABLE total (one bool PRIMARY KEY, n int); INSERT INTO total VALUES (true, 2);
        CREATE TABLE kind (k text PRIMARY KEY); INSERT INTO kind VALUES ('a'), ('b');
        CREATE TABLE fires (id int PRIMARY KEY, v int, k text REFERENCES kind, touched int DEFAULT 0);
        INSERT INTO fires VALUES (1, 1, 'a'), (2, 2, 'b');
        CREATE TABLE leans (id int PRIMARY KEY, f int REFERENCES fires); INSERT INTO leans VALUES (1, 1);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
            INSERT INTO log (what, at) VALUES (TG_OP, coalesce(NEW.id, OLD.id));
            UPDATE total SET n = (SELECT count(*) FROM fires); RETURN NULL; END$$;
        CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS
          $$BEGIN NEW.touched := NEW.touched + 1; IF NEW.v = 77 THEN NEW.id := NEW.id + 70; END IF; RETURN NEW; END$$;
        CREATE FUNCTION again() RETURNS trigger LANGUAGE plpgsql AS
          $$BEGIN IF NEW.v = 5 THEN UPDATE fires SET v = 6 WHERE id = NEW.id; END IF; RETURN NULL; END$$;
        CREATE TRIGGER a AFTER INSERT OR UPDATE OR DELETE ON fires FOR EACH ROW EXECUTE FUNCTION note();
        CREATE TRIGGER b BEFORE INSERT OR UPDATE ON fires FOR EACH ROW EXECUTE FUNCTION touch();
        CREATE TRIGGER c AFTER UPDATE ON fires FOR EACH ROW EXECUTE FUNCTION again()";
    check(
        "triggers",
        tables,
        &[
            "INSERT INTO fires (id, v, k) VALUES (3, 3, 'a') RETURNING *",
            "UPDATE fires SET v = 5 WHERE id = 2 RETURNING v, touched",
            "UPDATE fires SET v = 77 WHERE id = 3 RETURNING id",
            "DELETE FROM fires WHERE id = 2",
            "INSERT INTO fires VALUES (1, 9, 'b') ON CONFLICT (id) DO UPDATE SET v = 8",
            "DELETE FROM leans",
            "INSERT INTO fires VALUES (73, 9, 'b') ON CONFLICT (id) DO UPDATE SET v = 77",
        ],
    )
    .await;
    check(
        "at_commit",
        "CREATE TABLE log (id serial PRIMARY KEY, what text);
         CREATE TABLE fires (id int PRIMARY KEY, v int); INSERT INTO fires VALUES (1, 1);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
           $$BEGIN INSERT INTO log (what) VALUES (TG_OP); RETURN NULL; END$$;
         CREATE CONSTRAINT TRIGGER trg AFTER INSERT OR UPDATE OR DELETE ON fires DEFERRABLE INITIALLY DEFERRED
           FOR EACH ROW EXECUTE FUNCTION note()",
        &["INSERT INTO fires VALUES (2, 2)", "UPDATE fires SET v = 2", "DELETE FROM fires WHERE id = 1"],
    )
    .await;
    check(
        "deferrable_key",
        "CREATE TABLE log (id serial PRIMARY KEY, what text);
         CREATE TABLE late (id int PRIMARY KEY DEFERRABLE, v int); INSERT INTO late VALUES (1, 1);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
           $$BEGIN INSERT INTO log (what) VALUES (TG_OP); RETURN NULL; END$$;
         CREATE TRIGGER trg AFTER UPDATE ON late FOR EACH STATEMENT EXECUTE FUNCTION note()",
        &["INSERT INTO late VALUES (2, 2)", "UPDATE late SET v = 3"],
    )
    .await;
}

/// Deferred triggers fire at COMMIT, whatever was rolled back to a savepoint before.
#[tokio::test]
async fn deferred_triggers_behind_a_savepoint() {
    let tables = "CREATE TABLE log (id serial PRIMARY KEY, what text);
        CREATE TABLE fires (id int PRIMARY KEY, v int); INSERT INTO fires VALUES (1, 1);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
          $$BEGIN INSERT INTO log (what) VALUES (TG_OP); RETURN NULL; END$$;
        CREATE CONSTRAINT TRIGGER trg AFTER INSERT OR UPDATE ON fires DEFERRABLE INITIALLY DEFERRED
          FOR EACH ROW EXECUTE FUNCTION note()";
    let statements = [
        "INSERT INTO fires VALUES (2, 2)",
        "SAVEPOINT s",
        "INSERT INTO fires VALUES (2, 9)",
        "ROLLBACK TO s",
        "RELEASE s",
    ];
    let local = [Mode::Local, Mode::PreparedLocal];
    check_modes("deferred_behind_savepoint", tables, &statements, &local).await;
    // Django runs this before it commits.
    let reported = [&statements[..], &["SET CONSTRAINTS ALL IMMEDIATE"]].concat();
    check_modes("deferred_until_told", tables, &reported, &local).await;
    let text = ["INSERT INTO fires VALUES (2, 2); RESET ALL"];
    check_modes("deferred_behind_reset", tables, &text, &[Mode::Autocommit]).await;
}

/// A write that returns no row may still have written through its triggers.
#[tokio::test]
async fn triggers_that_write_in_the_place_of_a_statement() {
    let tables =
        "CREATE TABLE t (id int PRIMARY KEY, v int, gone boolean); INSERT INTO t VALUES (1, 1), (2, 2);
        CREATE FUNCTION softly() RETURNS trigger LANGUAGE plpgsql AS
          $$BEGIN UPDATE t SET gone = true WHERE id = OLD.id; RETURN NULL; END$$;
        CREATE TRIGGER softly BEFORE DELETE ON t FOR EACH ROW EXECUTE FUNCTION softly()";
    check("soft_delete", tables, &["DELETE FROM t WHERE id = 1"]).await;
}

/// The server does not check foreign keys while triggers are disabled.
#[tokio::test]
async fn references_to_rows_restored_quietly_or_not() {
    for (kind, quietly) in Kind::postgres_versions().flat_map(|kind| [(kind, true), (kind, false)]) {
        let tables = "CREATE TABLE kind (k text PRIMARY KEY); INSERT INTO kind VALUES ('a'), ('b');
            CREATE TABLE fires (id int PRIMARY KEY, k text REFERENCES kind); INSERT INTO fires VALUES (1, 'a'), (2, 'b');
            CREATE TABLE leans (id int PRIMARY KEY, f int REFERENCES fires);
            CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RETURN NEW; END$$";
        let trigger =
            "CREATE TRIGGER a BEFORE INSERT OR UPDATE ON fires FOR EACH ROW EXECUTE FUNCTION nothing()";
        let tables = &if quietly { format!("{tables}; {trigger}") } else { tables.to_owned() };
        for (write, outsider, fix, why) in [
            (
                "UPDATE fires SET k = 'b' WHERE id = 1",
                "DELETE FROM kind WHERE k = 'a'",
                "INSERT INTO kind VALUES ('a')",
                "kind that no longer exists",
            ),
            (
                "INSERT INTO fires VALUES (9, 'b')",
                "INSERT INTO leans VALUES (1, 9)",
                "DELETE FROM leans",
                "leans now reference",
            ),
        ] {
            let schema = schema(kind, "quietly", tables).await;
            let before = schema.dump().await;
            let (mut raw, mut other) = (schema.raw(true).await.unwrap(), schema.raw(false).await.unwrap());
            let xid = raw.begin_global().await.unwrap();
            assert_eq!(error_of(&mut raw, write).await, Default::default(), "{kind:?}: {write}");
            assert_eq!(error_of(&mut other, outsider).await, Default::default(), "{kind:?}: {outsider}");
            assert_eq!(raw.roll_back_global().await.unwrap(), "blocked", "{kind:?}: {write}");
            let shown = schema.fixture.api().transaction(&xid).unwrap().1.to_string();
            assert!(shown.contains(why), "{kind:?}: {write}: {shown}");
            assert_eq!(error_of(&mut other, fix).await, Default::default(), "{kind:?}: {fix}");
            schema.fixture.api().rollback(&xid).unwrap();
            assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
            assert_eq!(schema.dump().await, before, "{kind:?}: {write}");
        }
    }
}

/// Disabling a trigger also disables the checks of foreign keys, and the undo cannot repeat one on a generated column.
#[tokio::test]
async fn an_undo_breaks_no_foreign_key_on_a_generated_column() {
    let tables =
        "CREATE TABLE parent (id int PRIMARY KEY, code int GENERATED ALWAYS AS (id + 100) STORED UNIQUE);
        INSERT INTO parent VALUES (1);
        CREATE TABLE by_id (id int PRIMARY KEY, parent int GENERATED ALWAYS AS (id) STORED REFERENCES parent);
        INSERT INTO by_id VALUES (1);
        CREATE TABLE by_code (id int PRIMARY KEY, code int REFERENCES parent (code));
        CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER noted AFTER INSERT OR DELETE ON # FOR EACH ROW EXECUTE FUNCTION nothing()";
    let orphans = "SELECT (SELECT count(*) FROM by_id WHERE parent NOT IN (SELECT id FROM parent))
        + (SELECT count(*) FROM by_code WHERE code NOT IN (SELECT code FROM parent))";
    // Each case has the table with the trigger, a global write, and a direct write with which the undo conflicts.
    let cases = [
        ("by_id", "DELETE FROM by_id", "DELETE FROM parent"),
        ("parent", "INSERT INTO parent VALUES (2)", "INSERT INTO by_code VALUES (1, 102)"),
    ];
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        for (table, global_write, direct_write) in cases {
            let schema =
                fixture.schema(kind, &format!("generated_{table}"), &tables.replace('#', table)).await;
            let app = schema.app().await;
            let direct = schema.direct().await;
            app.batch_execute("SELECT atone_begin()").await.unwrap();
            let (code, message) = sql::error_of(&app, global_write).await;
            // The direct write fails if the global one was refused.
            let _ = direct.batch_execute(direct_write).await;
            app.batch_execute("SELECT atone_rollback()").await.unwrap();

            let count: i64 = direct.query_one(orphans, &[]).await.unwrap().get(0);
            assert_eq!(count, 0, "{kind:?}: {global_write}");
            assert!(code == "0A000" && message.contains("generated column"), "{kind:?}: {code} {message}");
        }
    }
}
