//! Accounts that may see only some rows or columns.

use super::after_rollback;
use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::Session;

#[tokio::test]
async fn tenants_under_row_security_pass_each_other() {
    const TABLE: &str = "CREATE TABLE bill (id int PRIMARY KEY, firm text, nr int UNIQUE, n int); \
        INSERT INTO bill SELECT i, CASE WHEN i < 3 THEN 'a' ELSE 'b' END, i, 1 FROM generate_series(1, 6) i; \
        ALTER TABLE bill ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; \
        CREATE POLICY own ON bill USING (firm = current_setting('app.firm'))";
    for kind in Kind::postgres_versions() {
        let mut shop = Shop::start(kind).await;
        run(&mut shop.direct().await, TABLE).await;

        // The policies would hide rows from an undo that runs as the owner, so the write is refused with its fix.
        let refused = &mut shop.app().await;
        run(refused, "SET app.firm = a").await;
        run(refused, "SELECT atone_begin()").await;
        let (code, message) = refused.query("UPDATE bill SET n = 0 WHERE id = 1").await.unwrap_err();
        assert!(code == "0A000" && message.contains("Add app to trusted_owners"), "{code}: {message}");
        run(refused, "SELECT atone_rollback()").await;
        shop.restart_with("trusted_owners = [\"app\"]");

        let changes = "SET app.firm = a | UPDATE bill SET n = 0 WHERE id = 1 | DELETE FROM bill WHERE id = 2";
        let mut other = Tagged::holding(&shop, changes).await;
        let app = &mut shop.app().await;
        run(app, "SET app.firm = b").await;
        for (sql, rows) in [
            ("SELECT id FROM bill WHERE id = 3 FOR UPDATE", "3"),
            ("SELECT id FROM bill WHERE firm = 'b' AND nr < 4 FOR UPDATE", "3"),
            ("UPDATE bill SET n = 2 WHERE firm = 'b' AND nr < 4 RETURNING id", "3"),
            ("DELETE FROM bill WHERE id = 5 RETURNING id", "5"),
            ("DELETE FROM bill WHERE nr = 6 RETURNING id", "6"),
        ] {
            assert_eq!(run(app, sql).await, rows, "{sql}");
        }
        let waiting =
            "SET app.firm = b; SET atone.isolation = 'read_committed'; SELECT n FROM bill WHERE id = 3";
        assert_eq!(run(&mut shop.app().await, waiting).await, "2");
        run(app, "BEGIN; SELECT * FROM bill WHERE id = 3").await;
        other.decide("rollback").await;
        run(app, "UPDATE bill SET n = 3 WHERE id = 3; COMMIT").await;

        // A tenant still waits for its own rows.
        let holder = Tagged::holding(&shop, "SET app.firm = b | DELETE FROM bill WHERE id = 4").await;
        let app = &mut pooled(&shop).await;
        run(app, "SET app.firm = b").await;
        let sql = "UPDATE bill SET n = 2 WHERE firm = 'b' AND n = 1 RETURNING id";
        assert_eq!(after_rollback(&shop, holder, sql, app.query(sql)).await, [["4"]]);
    }
}

#[tokio::test]
async fn an_account_with_column_grants_meets_only_the_rows_that_it_names() {
    const TABLE: &str = "CREATE TABLE person (id int PRIMARY KEY, pin int UNIQUE, n int); \
        INSERT INTO person VALUES (1, 1, 1), (2, 2, 1), (3, 3, 1)";
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        run(&mut shop.direct().await, TABLE).await;
        // On MySQL, an account that may not read a unique column waits for the whole table (docs/contributing/rare-cases.md).
        let account = if kind.is_postgres() {
            "CREATE ROLE clerk LOGIN PASSWORD 'x'; GRANT USAGE ON SCHEMA shop TO clerk"
        } else {
            "CREATE USER clerk IDENTIFIED BY 'x'; ALTER TABLE shop.person DROP INDEX pin"
        };
        let grants = format!("{account}; GRANT SELECT (id, n), UPDATE (n), DELETE ON shop.person TO clerk");
        run(&mut shop.admin().await, &grants).await;
        let connect =
            async || Session::open_as(("clerk", "x"), kind, shop.proxy.port(kind), "shop").await.unwrap();
        let holder = Tagged::holding(&shop, "UPDATE person SET n = 0 WHERE id = 1").await;
        let clerk = &mut connect().await;
        run(clerk, "UPDATE person SET n = 5 WHERE id = 2").await;
        run(
            clerk,
            "BEGIN; SELECT n FROM person WHERE id = 3 FOR UPDATE; DELETE FROM person WHERE id = 3; COMMIT",
        )
        .await;

        if kind.is_postgres() {
            // A wait would tell the value of a column that it may not read.
            assert_eq!(clerk.query("UPDATE person SET n = 5 WHERE pin = 1").await.unwrap_err().0, "42501");
            // Without a wait beforehand, the check afterwards finds the lock.
            for sql in [
                "SELECT n FROM person WHERE id = 1 FOR UPDATE",
                "UPDATE person SET n = 9 WHERE id = 1",
                "UPDATE person SET n = 9 WHERE id = 2; UPDATE person SET n = 9 WHERE id < 2",
            ] {
                let impatient = &mut connect().await;
                run(impatient, "SET atone.lock_wait = 0").await;
                assert_eq!(impatient.query(sql).await.expect_err(sql).0, "55P03", "{sql}");
            }
        }
        let sql = "UPDATE person SET n = 7 WHERE id = 1 AND n > 0";
        after_rollback(&shop, holder, sql, clerk.query(sql)).await;
        assert_eq!(
            run(&mut shop.direct().await, "SELECT n FROM person ORDER BY id").await,
            "7 5",
            "{kind:?}"
        );
    }
}
