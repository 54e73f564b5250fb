//! Row-level security, triggers on large tables, large objects and held cursors, on PostgreSQL.

use super::{assert_refused, assert_undone, check, define, roll_back, undecided, workload};
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::tier;

fn postgres_kinds() -> impl Iterator<Item = Kind> {
    kinds().into_iter().filter(|kind| kind.is_postgres())
}

/// Two tables whose policies bind their owner too. Each row belongs to a firm, and a transaction names its own.
async fn create_tables_with_policies(shop: &mut Shop) {
    // Such policies would hide rows from an undo that runs as the owner.
    shop.restart_with("trusted_owners = [\"app\"]");
    let direct = &mut shop.direct().await;
    let tables = "CREATE TABLE project (id int PRIMARY KEY, firm int, name text UNIQUE); \
        CREATE TABLE task (id int PRIMARY KEY, firm int, project int REFERENCES project ON DELETE CASCADE, done bool DEFAULT false); \
        INSERT INTO project VALUES (1, 0, 'own'), (2, 9, 'secret'); INSERT INTO task VALUES (1, 0, 1), (2, 9, 2)";
    run(direct, tables).await;
    for table in ["project", "task"] {
        run(direct, &format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"))
            .await;
        run(direct, &format!("CREATE POLICY own ON {table} USING (firm = current_setting('app.firm')::int)"))
            .await;
    }
}

fn as_firm(firm: u32, statements: &str) -> String {
    format!("BEGIN; SET LOCAL app.firm = {firm}; {statements}; COMMIT")
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_schema_with_policies_on_every_table_runs_a_workload_with_rollbacks() {
    const ROWS: &str =
        "SELECT * FROM shop.project p FULL JOIN shop.task t ON t.project = p.id ORDER BY p.id, t.id";
    for kind in postgres_kinds() {
        let mut shop = Shop::start(kind).await;
        create_tables_with_policies(&mut shop).await;
        let admin = &mut shop.admin().await;
        let committed = workload::with_rollbacks(&shop, |n| {
            let inserts = format!(
                "INSERT INTO project VALUES ({n}, {n}, 'p{n}'); INSERT INTO task VALUES ({n}, {n}, {n})"
            );
            format!("{}; {}", as_firm(n, &inserts), as_firm(n, "UPDATE task SET done = true"))
        })
        .await;
        assert_eq!(run(admin, "SELECT id FROM shop.project WHERE id > 2 ORDER BY id").await, committed);
        assert_eq!(run(admin, "SELECT id FROM shop.task WHERE done ORDER BY id").await, committed);

        // A write without a condition reaches only the firm's own rows, and so does its cascade.
        let before = run(admin, ROWS).await;
        let app = &mut pooled(&shop).await;
        let (xid, _) = undecided(app, &as_firm(0, "DELETE FROM project")).await;
        assert_eq!(run(admin, "SELECT id FROM shop.task WHERE id < 3").await, "2");
        roll_back(app, &xid).await;
        assert_eq!(run(admin, ROWS).await, before);
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_lock_error_does_not_show_a_row_that_a_policy_hides() {
    for kind in postgres_kinds() {
        let mut shop = Shop::start(kind).await;
        create_tables_with_policies(&mut shop).await;
        undecided(&mut pooled(&shop).await, &as_firm(9, "UPDATE project SET name = 'other' WHERE id = 2"))
            .await;
        let app = &mut shop.app().await;
        run(app, "SET app.firm = 0").await;
        assert_eq!(run(app, "UPDATE project SET firm = 0 WHERE firm >= 0 RETURNING id").await, "1");
        let (_, message) = app.query("INSERT INTO project VALUES (3, 0, 'secret')").await.unwrap_err();
        assert!(message.contains("locked") && !message.contains("secret"), "{message}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_audited_update_reads_as_many_rows_in_a_long_history_as_in_a_short_one() {
    const READ: &str =
        "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'history'";
    const SCANNED: &str = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'history'";
    for kind in postgres_kinds() {
        let shop = Shop::start(kind).await;
        let (direct, app) = (&mut shop.direct().await, &mut pooled(&shop).await);
        let definitions = [
            "CREATE TABLE history (id bigserial PRIMARY KEY, item int, v int) WITH (autovacuum_enabled = false)",
            "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS \
                $$ BEGIN INSERT INTO history (item, v) VALUES (NEW.id, NEW.v); RETURN NULL; END $$",
            "CREATE TRIGGER keep AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION keep()",
        ];
        define(direct, &definitions).await;
        let mut costs = Vec::new();
        for rows in [10_000, tier::pick(100_000, 990_000)] {
            run(
                direct,
                &format!("INSERT INTO history (item) SELECT generate_series(1, {rows}); ANALYZE history"),
            )
            .await;
            // A session's counts grow until it flushes them, which it does at most once a second.
            run(app, "SELECT pg_stat_force_next_flush()").await;
            let (xid, _) = undecided(app, "UPDATE t SET v = v + 1 WHERE id = 1").await;
            let unflushed: u64 = run(app, READ).await.parse().unwrap();
            roll_back(app, &xid).await;
            run(app, "SELECT pg_stat_force_next_flush()").await;
            costs.push((unflushed, run(app, SCANNED).await.parse::<u64>().unwrap()));
        }
        assert!(costs.iter().all(|(read, scanned)| read + scanned < 1_000), "{kind:?}: {costs:?}");
        assert_eq!(run(direct, "SELECT count(*) FROM history WHERE v IS NOT NULL").await, "0");
        assert!(!check(&shop).contains("scans"), "{}", check(&shop));
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_change_that_no_guess_finds_is_found_by_a_scan_and_check_warns() {
    for kind in postgres_kinds() {
        let shop = Shop::start(kind).await;
        let definitions = [
            "CREATE TABLE total (id int PRIMARY KEY, region text, n int)",
            "INSERT INTO total SELECT g, 'region ' || g, 0 FROM generate_series(1000, 21000) g",
            "CREATE FUNCTION adds() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN UPDATE total SET n = n + 1 WHERE region = 'region 7000'; \
                DELETE FROM total WHERE region = 'region 8000'; RETURN NULL; END $$",
            "CREATE TRIGGER adds AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION adds()",
        ];
        define(&mut shop.direct().await, &definitions).await;
        assert_undone(&shop, "UPDATE t SET v = 0", "SELECT count(*), sum(n) FROM total").await;
        let report = check(&shop);
        assert!(
            report.contains("a trigger of shop.t changes rows of shop.total") && report.contains(" kB"),
            "{report}"
        );
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_new_large_object_is_undone_and_an_old_one_is_not_changed() {
    const OBJECTS: &str = "SELECT oid, lo_get(oid) FROM pg_largeobject_metadata ORDER BY oid";
    for kind in postgres_kinds() {
        let shop = Shop::start(kind).await;
        let direct = &mut shop.direct().await;
        let old = run(direct, "SELECT lo_from_bytea(0, 'old')").await;
        let before = run(direct, OBJECTS).await;
        assert_undone(&shop, "SELECT lo_from_bytea(0, 'new')", OBJECTS).await;
        assert_undone(&shop, "SELECT lo_put(lo_from_bytea(0, 'new'), 3, 'er')", OBJECTS).await;
        let piece = "SELECT lowrite(0, repeat('x', 3000)::bytea)";
        let in_pieces = format!("BEGIN; SELECT lo_open(lo_create(0), 393216); {piece}; {piece}; COMMIT");
        assert_undone(&shop, &in_pieces, OBJECTS).await;
        assert_undone(
            &shop,
            "UPDATE t SET s = lo_from_bytea(0, repeat('x', 9000)::bytea) WHERE id = 1",
            OBJECTS,
        )
        .await;
        assert_eq!(
            undecided(&mut pooled(&shop).await, &format!("SELECT encode(lo_get({old}), 'escape')")).await.1,
            "old"
        );
        for change in [
            format!("lo_put({old}, 0, 'new')"),
            format!("lo_put({old}, 9000, 'new')"),
            format!("lo_unlink({old})"),
            format!("lo_put(lo_from_bytea(0, 'new'), 3, 'er'), lo_put({old}, 0, 'new')"),
            format!("lo_put(lo_from_bytea(0, 'new'), 3, 'er'), lo_put({old}, 9000, 'new')"),
        ] {
            assert_refused(&shop, &format!("SELECT {change}"), "large object").await;
        }
        assert_eq!(run(direct, OBJECTS).await, before);
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_cursor_with_hold_passes_if_it_only_reads() {
    for kind in postgres_kinds() {
        let shop = Shop::start(kind).await;
        let work = "UPDATE t SET v = 11 WHERE id = 1; DECLARE c NO SCROLL CURSOR WITH HOLD FOR SELECT v FROM t ORDER BY id; FETCH ALL FROM c";
        assert_eq!(undecided(&mut pooled(&shop).await, work).await.1, "11 20");
        let function = "CREATE FUNCTION cleared() RETURNS int LANGUAGE sql AS 'DELETE FROM t; SELECT 1'";
        define(&mut shop.direct().await, &[function]).await;
        assert_refused(&shop, "DECLARE c CURSOR WITH HOLD FOR SELECT cleared()", "WITH HOLD").await;
    }
}
