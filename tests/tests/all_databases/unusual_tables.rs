//! Tables and schema changes that stand in the way of an undo. `histories::exact_undo::catalog` generates single tables. These are the
//! cases that it does not reach.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::api::atone;
use atone_tests::servers::{Database, Kind};
use serde_json::Value;

/// Runs a script in a global transaction, and rolls it back. `query` must then give what it gave before. Returns the refusal, if any.
async fn undo(shop: &Shop, script: &str, query: &str) -> Option<String> {
    let direct = &mut shop.direct().await;
    let before = run(direct, query).await;
    let mut writer = Tagged::open(shop, true).await;
    let refusal = writer.run(script).await.err().map(|(code, message)| {
        assert!(["1235", "1213", "0A000"].contains(&&*code), "{script}: {code} {message}");
        message
    });
    let status = run(&mut pooled(shop).await, &format!("SELECT atone_rollback('{}')", writer.xid)).await;
    assert_eq!((&*status, run(direct, query).await), ("rolled_back", before), "{script}");
    refusal
}

#[tokio::test]
async fn new_rows_that_cascade_to_each_other_are_undone() {
    let shop = Shop::start(Kind::Pg15).await;
    let tables = "CREATE TABLE client (id INT PRIMARY KEY, main_address INT); \
        CREATE TABLE address (id INT PRIMARY KEY, client INT NOT NULL REFERENCES client ON DELETE CASCADE); \
        ALTER TABLE client ADD FOREIGN KEY (main_address) REFERENCES address ON DELETE SET NULL INITIALLY DEFERRED";
    run(&mut shop.direct().await, tables).await;
    let script = "BEGIN | INSERT INTO client VALUES (1, 7) | INSERT INTO address VALUES (7, 1) | COMMIT";
    assert_eq!(undo(&shop, script, "SELECT id FROM client UNION ALL SELECT id FROM address").await, None);
}

#[tokio::test]
async fn an_insert_that_a_publication_would_not_let_be_deleted_is_refused() {
    let shop = Shop::on(Database::start(Kind::Pg15).unwrap()).await;
    run(&mut shop.admin().await, "CREATE PUBLICATION feed FOR TABLE shop.t WHERE (v > 0)").await;
    let refusal = undo(&shop, "INSERT INTO t VALUES (3, 30)", "SELECT count(*) FROM t").await;
    assert!(refusal.is_some());

    // A filter on the key allows the undo.
    run(&mut shop.admin().await, "ALTER PUBLICATION feed SET TABLE shop.t WHERE (id > 0)").await;
    assert_eq!(undo(&shop, "INSERT INTO t VALUES (3, 30)", "SELECT count(*) FROM t").await, None);
}

/// The server sends an empty `int2vector` in a form that it does not receive.
#[tokio::test]
async fn a_new_row_that_the_undo_could_not_name_is_refused() {
    let shop = Shop::start(Kind::Pg15).await;
    run(&mut shop.direct().await, "CREATE TABLE list (items int2vector); INSERT INTO list VALUES ('1')")
        .await;
    for (write, is_refused) in [
        ("INSERT INTO list VALUES ('')", true),
        ("UPDATE list SET items = ''", true),
        ("UPDATE list SET items = '2 3'", false),
    ] {
        assert_eq!(undo(&shop, write, "SELECT items::text FROM list").await.is_some(), is_refused, "{write}");
    }
}

/// To delete a parent, the server locks its children as their table's owner.
#[tokio::test]
async fn a_parent_of_an_append_only_table_is_updated_but_not_inserted() {
    let shop = Shop::start(Kind::Pg15).await;
    run(
        &mut shop.direct().await,
        "CREATE TABLE event (t_id INT REFERENCES t); REVOKE UPDATE, DELETE ON event FROM app",
    )
    .await;
    let refusal = undo(&shop, "INSERT INTO t VALUES (3, 30)", "SELECT count(*) FROM t").await;
    assert!(refusal.is_some_and(|why| why.contains("the owner of event")));
    assert_eq!(undo(&shop, "UPDATE t SET v = 0", "SELECT sum(v) FROM t").await, None);
}

#[tokio::test]
async fn a_row_with_a_fulltext_id_is_not_deleted() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let table = "CREATE TABLE thing (FTS_DOC_ID BIGINT UNSIGNED AUTO_INCREMENT PRIMARY KEY, title TEXT, FULLTEXT (title)); \
            INSERT INTO thing (title) VALUES ('lamp'), ('chair')";
        run(&mut shop.direct().await, table).await;
        let refusal = undo(&shop, "DELETE FROM thing WHERE FTS_DOC_ID = 1", "SELECT * FROM thing").await;
        assert!(refusal.is_some_and(|why| why.contains("FTS_DOC_ID")), "{kind:?}");
    }
}

/// The expression's collation is not that of its column.
#[tokio::test]
async fn an_upsert_finds_its_row_by_a_unique_generated_text() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let table = "CREATE TABLE seat (id INT PRIMARY KEY, nr INT, n INT, deleted DATETIME, \
            era VARCHAR(30) COLLATE utf8mb4_unicode_ci AS (IFNULL(deleted, 'live')) STORED, UNIQUE (nr, era)); \
            INSERT INTO seat (id, nr, n) VALUES (1, 7, 0)";
        run(&mut shop.direct().await, table).await;
        let upsert = "INSERT INTO seat (id, nr, n) VALUES (2, 7, 1) ON DUPLICATE KEY UPDATE n = n + 1";
        assert_eq!(undo(&shop, upsert, "SELECT id, n FROM seat").await, None, "{kind:?}");
    }
}

/// In each case the server writes a row that none of the statement's values finds, and its counts look as if it had not.
#[tokio::test]
async fn an_upsert_that_hides_a_row_from_its_values_is_refused() {
    let shop = Shop::start(Kind::Maria).await;
    let tables = "CREATE TABLE tag (id INT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(9) UNIQUE); \
        CREATE TABLE host (address INET6 PRIMARY KEY, n INT); INSERT INTO host VALUES ('::', 1), ('::1', 2)";
    run(&mut shop.direct().await, tables).await;
    for (write, query) in [
        (
            "INSERT INTO tag (name) VALUES ('a'), ('a'), ('a') ON DUPLICATE KEY UPDATE name = 'b'",
            "SELECT * FROM tag",
        ),
        ("INSERT INTO t (id) VALUES (7), (7), (7) ON DUPLICATE KEY UPDATE id = 8", "SELECT id FROM t"),
        ("SET sql_mode = '' | REPLACE INTO host VALUES (_binary '::1', 2)", "SELECT * FROM host"),
    ] {
        assert!(undo(&shop, write, query).await.is_some(), "{write}");
    }
}

/// Each statement looks as if it only added something, but the old row would not fit afterwards.
#[tokio::test]
async fn ddl_that_would_reject_an_old_row_waits_for_the_decision() {
    let shop = Shop::start(Kind::Pg15).await;
    let tables = "UPDATE t SET s = (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 200) n) WHERE id = 1; \
        CREATE TABLE task (id INT, state TEXT, PRIMARY KEY (id, state)) PARTITION BY LIST (state); \
        CREATE TABLE task_rest PARTITION OF task DEFAULT; INSERT INTO task VALUES (2, 'done'); \
        CREATE TABLE price (id INT PRIMARY KEY, cents INT); \
        CREATE TABLE archive (id INT PRIMARY KEY, old price); INSERT INTO archive VALUES (1, ROW(1, 250))";
    run(&mut shop.direct().await, tables).await;
    for (write, ddl) in [
        ("UPDATE t SET s = 'short'", "CREATE INDEX ON t (s)"),
        ("UPDATE t SET v = 0", "ALTER TABLE t ADD search tsquery"),
        ("DELETE FROM task_rest", "CREATE TABLE task_done PARTITION OF task FOR VALUES IN ('done')"),
        ("DELETE FROM archive", "ALTER TABLE price ADD unit TEXT"),
    ] {
        let xid = Tagged::holding(&shop, write).await.xid;
        let app = &mut shop.app().await;
        let (code, message) = app.query(ddl).await.expect_err(ddl);
        assert_eq!(code, "55P03", "{ddl}: {message}");
        assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{ddl}");
    }
}

#[tokio::test]
async fn a_computed_reference_waits_for_the_deletion_of_its_parent() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        run(
            &mut shop.direct().await,
            "CREATE TABLE child (id INT PRIMARY KEY, t_id INT, FOREIGN KEY (t_id) REFERENCES t (id))",
        )
        .await;
        for is_global in [false, true] {
            let mut holder = Tagged::holding(&shop, "DELETE FROM t WHERE id = 2").await;
            let mut writer = Tagged::open(&shop, is_global).await;
            let insert = writer.run("INSERT INTO child VALUES (1, abs(-2))");
            let (inserted, ()) = tokio::join!(insert, holder.roll_back_under_waiter(&shop));
            // The parent is back, so an error must be one that applications retry.
            if let Err((code, message)) = inserted {
                assert!(["1213", "40001"].contains(&&*code), "{kind:?}: {code} {message}");
            }
            writer.decide("rollback").await;
            run(&mut shop.direct().await, "DELETE FROM child").await;
        }
    }
}

/// No list knows the error of this trigger, which was created without the proxy.
#[tokio::test]
async fn an_unknown_error_blocks_the_rollback() {
    let shop = Shop::start(Kind::Maria).await;
    let xid = Tagged::holding(&shop, "DELETE FROM t WHERE id = 1").await.xid;
    let trigger =
        "CREATE TRIGGER refuse BEFORE INSERT ON t FOR EACH ROW SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 182";
    run(&mut shop.admin().await, &trigger.replace("refuse", "shop.refuse").replace("ON t", "ON shop.t"))
        .await;
    assert_eq!(run(&mut pooled(&shop).await, &format!("SELECT atone_rollback('{xid}')")).await, "blocked");
}

#[tokio::test]
async fn the_check_gives_each_table_a_verdict() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let tables = match kind.is_postgres() {
            true => {
                "CREATE TABLE search (id INT PRIMARY KEY, terms xml); CREATE UNLOGGED TABLE scratch (id INT PRIMARY KEY)"
            }
            false => {
                "CREATE TABLE search (id INT PRIMARY KEY, at TIMESTAMP NULL, day DATE AS (DATE(at)) STORED); \
                 CREATE TABLE scratch (id INT PRIMARY KEY) ENGINE = MyISAM"
            }
        };
        run(&mut shop.direct().await, &format!("{tables}; CREATE TABLE log (id INT)")).await;
        shop.restart_with("exclude_tables = ['log']");
        let config = shop.proxy.config().display().to_string();
        let (_, report, _) = atone("http://127.0.0.1:1", &["check", "--json", "--config", &config]).unwrap();
        let report: Value = serde_json::from_str(&report).unwrap();
        let verdicts = report["databases"][0]["verdicts"].as_array().unwrap();
        for (table, verdict) in
            [("t", "plain"), ("search", "proven"), ("scratch", "refused"), ("log", "excluded")]
        {
            let found = verdicts.iter().find(|one| one["table"] == format!("shop.{table}")).expect(table);
            let has_reason = found["reasons"].as_array().is_some_and(|reasons| !reasons.is_empty());
            assert_eq!(found["verdict"], verdict, "{kind:?}: {found}");
            assert!(has_reason || ["plain", "excluded"].contains(&verdict), "{kind:?}: {found}");
        }
    }
}
