//! Schema changes beside global transactions: undo records survive additive ones, and others wait in the lock queue.

mod matrix;
mod queue;
mod tools;
mod traffic;

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::servers::database::SERVICE;
use atone_tests::{install::apt, tier, wait::until};
use serde_json::json;
use traffic::{Traffic, WRITERS};

const ROWS: &str = "SELECT id, v, s FROM t ORDER BY id";

fn retype(kind: Kind, column: &str, to: &str) -> String {
    if kind.is_postgres() {
        format!("ALTER TABLE t ALTER {column} TYPE {to}")
    } else {
        format!("ALTER TABLE t MODIFY {column} {to}")
    }
}

/// Adds 1 to the sum of `v`. Writers use the forms of different frameworks.
fn order(writer: usize, round: usize) -> String {
    let (row, new) = (100 + writer * 4 + round % 4, 1_000 + round * WRITERS + writer);
    let update = format!("UPDATE t SET v = v + 1 WHERE id = {row}");
    match writer % 4 {
        0 | 1 => update,
        2 => format!("BEGIN; SELECT v FROM t WHERE id = {row}; {update}; COMMIT"),
        _ => format!("BEGIN; INSERT INTO t (id, v) VALUES ({new}, 1); COMMIT"),
    }
}

/// Runs `migrate` beside the writers.
async fn under_traffic(shop: &Shop, migrate: impl AsyncFnOnce(&Traffic<'_>)) {
    let rows = Vec::from_iter((100..tier::pick(200, 1_000)).map(|id| format!("({id}, 0)"))).join(", ");
    run(&mut shop.direct().await, &format!("INSERT INTO t (id, v) VALUES {rows}")).await;
    let traffic = Traffic::new(shop, 3, order);
    let committed = traffic.beside(migrate(&traffic)).await;
    assert_eq!(
        run(&mut shop.direct().await, "SELECT sum(v) - 30 FROM t").await,
        committed.to_string(),
        "{:?}",
        shop.kind
    );
}

#[tokio::test]
async fn migrations_succeed_under_global_writers() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let mut migrator = pooled(&shop).await;
        let migrations = [
            "ALTER TABLE t ADD a INT".to_owned(),
            retype(kind, "a", "BIGINT"),
            "CREATE INDEX by_a ON t (a)".to_owned(),
            "BEGIN; ALTER TABLE t ADD b VARCHAR(9) NOT NULL DEFAULT 'x'; ALTER TABLE t ALTER b SET DEFAULT 'y'; COMMIT".to_owned(),
            retype(kind, "a", "INT"),
            "CREATE UNIQUE INDEX one_a ON t (a)".to_owned(),
            "ALTER TABLE t RENAME COLUMN b TO c".to_owned(),
            "ALTER TABLE t DROP COLUMN a, DROP COLUMN c".to_owned(),
        ];
        under_traffic(&shop, async |traffic| {
            for migration in migrations.iter().cycle().take(tier::pick(8, 40)) {
                run(&mut migrator, migration).await;
                traffic.go_on().await;
            }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_cut_over_of_gh_ost_succeeds_under_global_writers() {
    let shop = Shop::start(Kind::Maria).await;
    let (mut locker, mut renamer, mut admin) = (pooled(&shop).await, pooled(&shop).await, shop.admin().await);
    run(&mut locker, "CREATE TABLE t_new LIKE t; ALTER TABLE t_new DROP s; CREATE TABLE t_old (id INT)")
        .await;
    under_traffic(&shop, async |_| {
        run(&mut locker, "LOCK TABLES t WRITE, t_old WRITE").await;
        let rows = Vec::from_iter(
            locker.query("SELECT id, v FROM t").await.unwrap().iter().map(|row| row.join(",")),
        );
        run(&mut admin, &format!("INSERT INTO shop.t_new VALUES ({})", rows.join("),("))).await;
        let release = async {
            await_blocked(&shop, "RENAME").await;
            run(&mut locker, "DROP TABLE t_old; UNLOCK TABLES").await;
        };
        tokio::join!(run(&mut renamer, "RENAME TABLE t TO t_old, t_new TO t"), release);
    })
    .await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn pt_online_schema_change_succeeds_under_global_writers() {
    apt::install(&["percona-toolkit"]).unwrap();
    let mut shop = Shop::start(Kind::Maria).await;
    shop.restart_with("mode = \"auto\"");
    let mut tool = tokio::process::Command::new("pt-online-schema-change");
    tool.args([
        "--no-version-check",
        "--recursion-method=none",
        "--execute",
        "--chunk-size=100",
        "--sleep=0.2",
        "--alter=DROP s",
    ]);
    tool.arg(format!(
        "h=127.0.0.1,P={},u={},p={},D=shop,t=t",
        shop.proxy.port(shop.kind),
        SERVICE.0,
        SERVICE.1
    ));
    under_traffic(&shop, async |_| {
        let output = tool.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
    })
    .await;
}

/// `pt-online-schema-change` creates its triggers one at a time. The undo of an INSERT would fire this one, but no UPDATE does.
#[tokio::test]
async fn writes_of_different_rows_pass_each_other_beside_one_mirror_trigger() {
    let mut shop = Shop::start(Kind::Maria).await;
    let mirror = "CREATE TABLE copy LIKE t; CREATE TRIGGER mirror AFTER DELETE ON t FOR EACH ROW DELETE FROM copy WHERE id = OLD.id";
    run(&mut shop.direct().await, mirror).await;
    shop.restart_with("mode = \"auto\"");
    let mut app = shop.app().await;
    let mut xids = Vec::new();
    for write in [
        "UPDATE t SET v = 0 WHERE id = 1",
        "INSERT INTO t (id, v) VALUES (3, 5)",
        "DELETE FROM t WHERE id = 2",
    ] {
        let xid = run(&mut app, "SELECT atone_create()").await;
        run(&mut app, &atone_tests::form::tagged(write, &xid)).await;
        xids.push(xid);
    }
    for xid in xids {
        assert_eq!(run(&mut app, &format!("SELECT atone_commit('{xid}')")).await, "committed");
    }
    assert_eq!(shop.totals().await, "2 5");
}

/// Waits until a statement with this word waits for a table's lock.
async fn await_blocked(shop: &Shop, word: &str) {
    let query = match shop.kind.is_postgres() {
        true => {
            format!("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'relation' AND query LIKE '%{word}%'")
        }
        false => format!(
            "SELECT 1 FROM information_schema.PROCESSLIST WHERE STATE LIKE '%metadata lock' AND INFO LIKE '%{word}%'"
        ),
    };
    let mut admin = shop.admin().await;
    until("the statement waits", async || admin.query(&query).await.unwrap().pop().ok_or("it does not"))
        .await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_undo_survives_additive_changes() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let (mut direct, mut migrator) = (shop.direct().await, shop.app().await);
        let time = if kind.is_postgres() { "TIMESTAMP" } else { "DATETIME" };
        run(&mut direct, &format!("ALTER TABLE t ADD d DECIMAL(8, 2) DEFAULT 1.5, ADD w VARCHAR(5) DEFAULT 'w', ADD at {time}(0) DEFAULT '2020-01-02'")).await;
        let before = run(&mut direct, ROWS).await;
        let (mut app, _) = shop.global().await;
        run(&mut app, "UPDATE t SET v = -11 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t (id) VALUES (-3), (4)").await;
        let add = format!(
            "ALTER TABLE t ADD n INT NOT NULL DEFAULT 7 {}",
            if kind.is_postgres() { "" } else { "FIRST" }
        );
        for additive in
            [add, retype(kind, "v", "BIGINT"), retype(kind, "w", "TEXT"), retype(kind, "d", "DECIMAL(9, 2)")]
        {
            run(&mut migrator, &additive).await;
        }
        for other in
            [retype(kind, "id", "BIGINT"), retype(kind, "v", "INT"), "ALTER TABLE t DROP s".to_owned()]
        {
            let (code, why) = migrator.query(&other).await.unwrap_err();
            assert!(["1205", "55P03"].contains(&&*code), "{other}: {why}");
        }
        run(
            &mut direct,
            &format!("{}; {}", retype(kind, "id", "BIGINT"), retype(kind, "at", &format!("{time}(3)"))),
        )
        .await;
        assert_eq!(run(&mut app, "SELECT atone_rollback()").await, "rolled_back", "{kind:?}");
        assert_eq!(run(&mut direct, ROWS).await, before, "{kind:?}");
        assert_eq!(run(&mut direct, "SELECT n, d, w FROM t WHERE id = 2").await, "7 1.50 w");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_write_that_waited_for_a_new_column_is_undone_with_it() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let ((mut app, _), mut direct) = (shop.global().await, shop.direct().await);
        run(&mut app, "UPDATE t SET v = 21 WHERE id = 2").await;
        run(&mut direct, if kind.is_postgres() { "BEGIN; LOCK TABLE t" } else { "LOCK TABLES t WRITE" })
            .await;
        let alter = async {
            await_blocked(&shop, "").await;
            let end = if kind.is_postgres() { "COMMIT" } else { "UNLOCK TABLES" };
            run(&mut direct, &format!("ALTER TABLE t ADD n INT; UPDATE t SET n = 7; {end}")).await;
        };
        tokio::join!(run(&mut app, "DELETE FROM t WHERE id = 1"), alter);
        assert_eq!(run(&mut app, "SELECT atone_rollback()").await, "rolled_back", "{kind:?}");
        assert_eq!(run(&mut direct, "SELECT v, n FROM t ORDER BY id").await, "10 7 20 7", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn restore_writes_the_columns_that_still_exist() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let ((mut app, xid), api) = (shop.global().await, shop.proxy.coordinator_api());
        run(&mut app, "BEGIN; UPDATE t SET v = 11, s = 'x' WHERE id = 1; DELETE FROM t WHERE id = 2; COMMIT")
            .await;
        run(&mut shop.direct().await, "ALTER TABLE t DROP s").await;
        assert_eq!(api.rollback(&xid).unwrap().1["status"], "blocked");
        let branch = api.transaction(&xid).unwrap().1["branches"][0]["branch"].as_str().unwrap().to_owned();
        let body = json!({"how": "restore", "by": "dba", "reason": "migration"});
        api.post(&format!("/v1/transactions/{xid}/branches/{branch}/resolve"), &body).unwrap();
        assert_eq!((&*api.status(&xid).unwrap(), &*shop.totals().await), ("rolled_back", "2 30"), "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_default_of_a_new_column_runs_as_the_owner() {
    let shop = Shop::start(Kind::Pg15).await;
    let ((mut app, _), mut owner) = (shop.global().await, shop.direct().await);
    run(&mut app, "DELETE FROM t WHERE id = 1").await;
    run(&mut owner, "CREATE FUNCTION who() RETURNS text LANGUAGE sql AS 'SELECT current_user'; ALTER TABLE t ADD w TEXT DEFAULT who()").await;
    assert_eq!(run(&mut app, "SELECT atone_rollback(); SELECT w FROM t WHERE id = 1").await, "app");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_parent_is_dropped_with_its_child() {
    let shop = Shop::start(Kind::MySql).await;
    let child =
        "CREATE TABLE c (id INT PRIMARY KEY, t INT, FOREIGN KEY (t) REFERENCES t (id) ON DELETE CASCADE)";
    assert_eq!(run(&mut shop.app().await, &format!("{child}; DROP TABLE t, c; SHOW TABLES")).await, "");
}

/// Before PostgreSQL 18, the service account reads the table at the commit.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_branch_commits_while_direct_ddl_waits_for_it() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let (mut writer, mut migrator) = (pooled(&shop).await, shop.direct().await);
        let before = run(&mut migrator, ROWS).await;
        let xid = run(&mut writer, "SELECT atone_create()").await;
        run(&mut writer, &format!("BEGIN; UPDATE t SET v = 0 /*atone_xid='{xid}'*/")).await;
        let commit = async {
            await_blocked(&shop, "ALTER").await;
            run(&mut writer, "COMMIT").await;
        };
        tokio::join!(run(&mut migrator, "ALTER TABLE t ADD a INT"), commit);
        assert_eq!(run(&mut writer, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
        assert_eq!(run(&mut migrator, ROWS).await, before, "{kind:?}");
    }
}
