//! Statements that change only temporary tables pass, and the same statements on permanent tables do not.

use super::{assert_refused, assert_undone, define, roll_back, undecided};
use crate::shop::{Shop, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::Session;

const STAGE: &str =
    "CREATE TEMPORARY TABLE stage (id INT PRIMARY KEY, n INT); INSERT INTO stage VALUES (1, 0), (2, 0)";
const ROWS: &str = "SELECT id, v FROM t ORDER BY id";

async fn error_code(app: &mut Session, sql: &str) -> String {
    let xid = run(app, "SELECT atone_create()").await;
    app.query(&format!("/*atone_xid='{xid}'*/ {sql}")).await.expect_err(sql).0
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_join_may_write_a_temporary_table() {
    const WORK: &str = "UPDATE stage JOIN t USING (id) SET stage.n = t.v; UPDATE t, stage s SET n = n + v WHERE s.id = t.id; \
        DELETE s FROM t JOIN stage s USING (id) WHERE v = 10";
    for kind in [Kind::Maria, Kind::MySql] {
        let shop = Shop::start(kind).await;
        for work in [WORK.to_owned(), format!("BEGIN; {WORK}; COMMIT")] {
            let app = &mut pooled(&shop).await;
            assert_eq!(undecided(app, &format!("{STAGE}; {work}; SELECT * FROM stage")).await.1, "2 40");
            for both in [
                "UPDATE stage JOIN t USING (id) SET stage.n = 0, t.v = 0",
                "UPDATE stage JOIN t USING (id) SET n = 0, v = 0",
                "DELETE stage, t FROM stage JOIN t USING (id)",
            ] {
                assert_eq!(error_code(app, both).await, "1235", "{kind:?}: {both}");
            }
        }
        assert_eq!(shop.totals().await, "2 30");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_temporary_table_may_be_analyzed() {
    const WORK: &str =
        "UPDATE t SET v = 0; ANALYZE stage; ANALYZE (SKIP_LOCKED) stage (id, n), pg_temp.stage";
    for kind in [Kind::Pg15, Kind::Pg18] {
        let shop = Shop::start(kind).await;
        assert_undone(&shop, &format!("BEGIN; {STAGE}; {WORK}; COMMIT"), ROWS).await;
        let app = &mut pooled(&shop).await;
        let (xid, _) = undecided(app, &format!("{STAGE}; {WORK}")).await;
        roll_back(app, &xid).await;
        for permanent in ["ANALYZE", "ANALYZE stage, t"] {
            assert_eq!(error_code(app, permanent).await, "0A000", "{permanent}");
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_function_may_define_only_temporary_tables() {
    let function = |body: &str| {
        format!("CREATE OR REPLACE FUNCTION work() RETURNS void LANGUAGE plpgsql AS $$ BEGIN {body}; END $$")
    };
    for kind in [Kind::Pg15, Kind::Pg18] {
        let shop = Shop::start(kind).await;
        let direct = &mut shop.direct().await;
        run(direct, "CREATE TABLE spare (id int)").await;
        // The open DDL of another session does not count.
        let other = &mut shop.direct().await;
        run(other, "CREATE TABLE doomed (id int); BEGIN; DROP TABLE doomed").await;
        for body in [
            "CREATE TEMP TABLE mine ON COMMIT DROP AS SELECT * FROM t",
            "DROP TABLE IF EXISTS mine; CREATE TEMP TABLE mine (id serial PRIMARY KEY, v int CHECK (v > 0)); \
             INSERT INTO mine (v) SELECT v FROM t; ANALYZE mine; UPDATE t SET v = v + 1 WHERE id = 2",
        ] {
            define(direct, &[&function(body)]).await;
            let work = "SELECT work(); BEGIN; UPDATE t SET v = 1 WHERE id = 1; SELECT work(); COMMIT";
            assert_undone(&shop, work, ROWS).await;
        }

        // The second UPDATE writes the temporary table.
        define(direct, &[&function("CREATE TEMP TABLE t AS SELECT * FROM t")]).await;
        let raise = "UPDATE t SET v = v + 1 WHERE id = 1";
        assert_undone(&shop, &format!("BEGIN; {raise}; SELECT work(); {raise}; COMMIT"), ROWS).await;

        for permanent in [
            "CREATE TABLE kept (id int)",
            "DROP TABLE spare",
            "BEGIN DROP TABLE spare; EXCEPTION WHEN division_by_zero THEN NULL; END",
            "TRUNCATE t",
            "ALTER TABLE t RENAME v TO w",
            "GRANT SELECT ON t TO PUBLIC",
            "CREATE DOMAIN amount AS int",
        ] {
            define(direct, &[&function(&format!("CREATE TEMP TABLE mine (id int); {permanent}"))]).await;
            assert_refused(&shop, "SELECT work()", "system catalog").await;
        }
        assert_eq!(run(direct, "SELECT FROM spare; SELECT sum(v) FROM t").await, "30");
    }
}
