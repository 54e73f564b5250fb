//! A local write to a table with triggers or cascades is checked by the row counters of the tables that those can reach. Its cost
//! does not depend on the number of other tables.

use crate::{case::error_of, local_writes::holding};
use atone_tests::postgres::{PgFixture, Raw};
use atone_tests::servers::Kind;

const LOCK_NOT_AVAILABLE: &str = "55P03";

const TABLES: &str = "CREATE TABLE page (id int PRIMARY KEY, n int, touched timestamp); INSERT INTO page VALUES (1, 0);
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.touched = now(); RETURN NEW; END';
    CREATE TRIGGER touch BEFORE UPDATE ON page FOR EACH ROW EXECUTE FUNCTION touch();

    CREATE TABLE total (id int PRIMARY KEY, n int); INSERT INTO total VALUES (1, 0), (2, 0);
    CREATE TABLE audit (id serial PRIMARY KEY, item int);
    CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE total SET n = n + 1 WHERE id = NEW.item; RETURN NULL; END';
    CREATE TRIGGER tally AFTER INSERT ON audit FOR EACH ROW EXECUTE FUNCTION tally();
    CREATE TABLE item (id int PRIMARY KEY, n int); INSERT INTO item VALUES (1, 0), (2, 0);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit (item) VALUES (NEW.id); RETURN NULL; END';
    CREATE TRIGGER note AFTER UPDATE ON item FOR EACH ROW EXECUTE FUNCTION note();

    CREATE TABLE basket (id int PRIMARY KEY); INSERT INTO basket SELECT generate_series(1, 50);
    CREATE TABLE line (id int PRIMARY KEY REFERENCES basket ON DELETE CASCADE, n int); INSERT INTO line SELECT id, 0 FROM basket;

    CREATE TABLE job (id int PRIMARY KEY, n int); INSERT INTO job VALUES (1, 0);
    CREATE FUNCTION relay() RETURNS trigger LANGUAGE plpgsql AS
        $$BEGIN EXECUTE 'UPDATE to' || 'tal SET n = n + 1 WHERE id = 1'; RETURN NULL; END$$;
    CREATE TRIGGER relay AFTER UPDATE ON job FOR EACH ROW EXECUTE FUNCTION relay()";

/// The rows of `pg_class` that this session has read and not yet reported. It reports only between transactions.
async fn rows_read_of_pg_class(session: &mut Raw) -> u64 {
    let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_sys_tables WHERE relid = 1259";
    session.one(read).await.unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_local_write_does_not_read_the_list_of_all_tables() {
    const OTHER_TABLES: u64 = 1000;
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let others = format!(
            "DO $$BEGIN FOR i IN 1..{OTHER_TABLES} LOOP EXECUTE format('CREATE TABLE other%s (id int)', i); END LOOP; END$$"
        );
        let schema = fixture.schema(kind, "knock_on_cost", &format!("{TABLES}; {others}")).await;
        let mut session = schema.raw(true).await.unwrap();
        for write in [
            "UPDATE page SET n = n + 1 WHERE id = 1",
            "UPDATE item SET n = n + 1 WHERE id = 1",
            "DELETE FROM basket WHERE id = (SELECT max(id) FROM basket)",
        ] {
            // The first round fills the server's caches.
            let mut read = 0;
            for _ in 0..2 {
                session.query("BEGIN").await.unwrap();
                let at_start = rows_read_of_pg_class(&mut session).await;
                let before = rows_read_of_pg_class(&mut session).await;
                assert_eq!(error_of(&mut session, write).await, Default::default(), "{write}");
                // A savepoint makes the proxy compare the counters, as the commit does.
                session.query("SAVEPOINT counted").await.unwrap();
                let after = rows_read_of_pg_class(&mut session).await;
                read = (after - before).saturating_sub(before - at_start);
                session.query("COMMIT").await.unwrap();
            }
            assert!(read < OTHER_TABLES, "{kind:?}: {read} rows of pg_class for {write}");
        }
    }
}

#[tokio::test]
async fn knock_on_writes_still_wait_for_global_locks() {
    for kind in Kind::postgres_versions() {
        // Dynamic SQL reaches all tables, so it would meet the rollbacks of other tests on a shared server.
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "knock_on_locks", TABLES).await.impatient();
        let mut holder =
            holding(&schema, "UPDATE total SET n = 7 WHERE id = 1; UPDATE line SET n = 7 WHERE id = 1").await;
        let mut session = schema.raw(true).await.unwrap();
        for (writes, expected) in [
            // Two triggers lead to the locked row.
            ("UPDATE item SET n = 1 WHERE id = 1", LOCK_NOT_AVAILABLE),
            ("UPDATE item SET n = 1 WHERE id = 2", ""),
            ("DELETE FROM basket WHERE id = 2", ""),
            // The trigger builds the table's name.
            ("UPDATE job SET n = 1", LOCK_NOT_AVAILABLE),
            // A later statement adds tables to those that are counted.
            ("DELETE FROM basket WHERE id = 3; UPDATE item SET n = 1 WHERE id = 1", LOCK_NOT_AVAILABLE),
            ("UPDATE item SET n = 1 WHERE id = 1; DELETE FROM basket WHERE id = 3", LOCK_NOT_AVAILABLE),
            ("DELETE FROM basket WHERE id = 3; UPDATE job SET n = 1", LOCK_NOT_AVAILABLE),
            (
                "UPDATE page SET n = 1; DELETE FROM basket WHERE id = 3; UPDATE item SET n = 2 WHERE id = 2",
                "",
            ),
        ] {
            assert_eq!(error_of(&mut session, writes).await.0, expected, "{kind:?}: {writes}");
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}
