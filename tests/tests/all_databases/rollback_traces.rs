//! Values that applications keep outside a transaction do not go back with its rollback: versions, blocks of ids and notifications.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::api::atone;
use atone_tests::postgres::sql::config;
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;
use atone_tests::session::Session;
use futures_util::StreamExt;
use tokio_postgres::{AsyncMessage, NoTls};

/// Runs the statements in a new global transaction, and returns its xid.
async fn undecided(session: &mut Session, statements: &str) -> String {
    let xid = run(session, "SELECT atone_create()").await;
    for statement in statements.split("; ") {
        run(session, &format!("/*atone_xid='{xid}'*/ {statement}")).await;
    }
    xid
}

async fn roll_back(session: &mut Session, xid: &str) {
    assert_eq!(run(session, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
}

fn check(shop: &Shop) -> (i32, String) {
    let config = shop.proxy.config().display().to_string();
    let (code, report, _) = atone("http://127.0.0.1:1", &["check", "--config", &config]).unwrap();
    (code, report)
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_undo_advances_a_declared_version_column() {
    const SAVE: &str = "UPDATE page SET body = body + 1, lock_version = lock_version + 1 WHERE id = 1";
    const ROW: &str = "SELECT body, lock_version FROM page";
    let declare =
        |column: &str| format!("[[database.version_column]]\ntable = \"page\"\ncolumn = \"{column}\"\n");
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let table = "CREATE TABLE page (id INT PRIMARY KEY, body INT, title TEXT, lock_version INT); \
            INSERT INTO page VALUES (1, 0, 'a', 5)";
        run(&mut shop.direct().await, table).await;
        let suggestion = "shop.page.lock_version, declare it as a [[database.version_column]]";
        assert!(matches!(check(&shop), (0, report) if report.contains(suggestion)), "{:?}", check(&shop));

        shop.restart_with(&declare("lock_version"));
        assert!(matches!(check(&shop), (0, report) if !report.contains(suggestion)), "{:?}", check(&shop));
        let app = &mut pooled(&shop).await;
        let xid = undecided(app, SAVE).await;
        roll_back(app, &xid).await;
        assert_eq!(run(app, ROW).await, "0 7", "{kind:?}");

        // Two branches have shown the versions 8 and 9.
        let xid = undecided(app, &format!("{SAVE}; {SAVE}")).await;
        roll_back(app, &xid).await;
        let row = run(app, ROW).await;
        let version = row.strip_prefix("0 ").and_then(|version| version.parse::<u32>().ok());
        assert!(version.is_some_and(|version| version > 9), "{kind:?}: {row}");

        shop.restart_with(&declare("title"));
        let refusal = "page.title cannot be a version column";
        assert!(matches!(check(&shop), (1, report) if report.contains(refusal)), "{:?}", check(&shop));
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_block_of_hibernates_ids_stays_taken() {
    const TAKE: &str = "BEGIN; SELECT next_val AS id_val FROM Sale_SEQ FOR UPDATE; \
        UPDATE Sale_SEQ SET next_val = next_val + 50; COMMIT";
    const NOTE: &str = "Sale_SEQ hands out blocks of ids";
    for kind in kinds().into_iter().filter(|kind| !kind.is_postgres()) {
        let mut shop = Shop::start(kind).await;
        run(
            &mut shop.direct().await,
            "CREATE TABLE Sale_SEQ (next_val BIGINT); INSERT INTO Sale_SEQ VALUES (1)",
        )
        .await;
        for (setting, is_excluded) in [("", true), ("exclude_sequence_tables = false", false)] {
            shop.restart_with(setting);
            assert_eq!(check(&shop).1.contains(NOTE), is_excluded, "{setting}");
            let app = &mut pooled(&shop).await;
            let xid = undecided(app, TAKE).await;
            roll_back(app, &xid).await;
            assert_eq!(run(app, "SELECT next_val FROM Sale_SEQ").await, "51", "{kind:?}: {setting}");
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn postgres_excludes_only_hibernates_own_table() {
    const NEXT: &str = "SELECT h.next_val, i.next_val FROM hibernate_sequences h, invoice_numbers i";
    let mut shop = Shop::start(Kind::Pg15).await;
    let tables = ["hibernate_sequences", "invoice_numbers"];
    for table in tables {
        let create = format!(
            "CREATE TABLE {table} (sequence_name TEXT PRIMARY KEY, next_val BIGINT); INSERT INTO {table} VALUES ('sale', 1)"
        );
        run(&mut shop.direct().await, &create).await;
    }
    for (setting, is_excluded) in [("", true), ("exclude_sequence_tables = false", false)] {
        shop.restart_with(setting);
        let (_, report) = check(&shop);
        assert_eq!(report.contains("hibernate_sequences hands out blocks"), is_excluded, "{report}");
        assert!(report.contains("invoice_numbers looks like a sequence table"), "{report}");
        let app = &mut pooled(&shop).await;
        for table in tables {
            let raise = format!("UPDATE {table} SET next_val = next_val + 50");
            let take = format!("BEGIN; SELECT next_val FROM {table} FOR UPDATE; {raise}; COMMIT; {raise}");
            let xid = undecided(app, &take).await;
            roll_back(app, &xid).await;
        }
        assert_eq!(run(app, NEXT).await, "101 1", "{setting}");
    }
}

#[tokio::test]
async fn the_id_tables_of_known_libraries_are_not_undone() {
    // The name, the columns, the column that is raised, and whether it is the library's table.
    let tables = [
        ("leaf_alloc", "biz_tag VARCHAR(9) PRIMARY KEY, max_id BIGINT, step INT", "max_id", true),
        ("ACT_GE_PROPERTY", "NAME_ VARCHAR(9) PRIMARY KEY, REV_ INT, VALUE_ VARCHAR(9)", "REV_", true),
        ("tiny_id_info", "biz_type VARCHAR(9) PRIMARY KEY, max_id BIGINT, step INT", "max_id", true),
        ("tiny_id_info", "name VARCHAR(9) PRIMARY KEY, max_id BIGINT, step INT", "max_id", false),
        ("segments", "biz_tag VARCHAR(9) PRIMARY KEY, max_id BIGINT, step INT", "max_id", false),
    ];
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        for (table, columns, raised, is_excluded) in tables {
            run(app, &format!("CREATE TABLE {table} ({columns}); INSERT INTO {table} VALUES ('a', 1, '1')"))
                .await;
            let raise = format!("UPDATE {table} SET {raised} = {raised} + 50");
            let other = "UPDATE t SET v = 0";
            let take =
                format!("{raise}; BEGIN; SELECT {raised} FROM {table} FOR UPDATE; {other}; {raise}; COMMIT");
            let xid = undecided(app, &take).await;
            roll_back(app, &xid).await;
            let left = run(app, &format!("SELECT {raised} FROM {table}")).await;
            assert_eq!(left, if is_excluded { "101" } else { "1" }, "{kind:?}: {table} ({columns})");
            assert_eq!(shop.totals().await, "2 30");
            run(app, &format!("DROP TABLE {table}")).await;
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_configuration_chooses_the_default_isolation() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        for (isolation, expected) in
            [("read_uncommitted", "11"), ("read_speculative", "10"), ("read_committed", "10")]
        {
            shop.restart_with(&format!("isolation = \"{isolation}\""));
            let writer = &mut pooled(&shop).await;
            let xid = undecided(writer, "UPDATE t SET v = 11 WHERE id = 1").await;
            let mut reader = shop.app().await;
            run(&mut reader, "BEGIN").await;
            let read = reader.query("SELECT v FROM t WHERE id = 1").await;
            roll_back(writer, &xid).await;
            assert_eq!(read.unwrap(), [[expected]], "{kind:?}, {isolation}");
            run(&mut reader, "UPDATE t SET v = 21 WHERE id = 2").await;
            run(&mut reader, "COMMIT").await;
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_notification_arrives_after_the_decision_of_its_sender() {
    let kind = Kind::Pg15;
    let shop = Shop::start(kind).await;
    let mut direct = shop.direct().await;
    let function = "CREATE FUNCTION wake() RETURNS trigger LANGUAGE plpgsql AS \
        $$ BEGIN PERFORM pg_notify('jobs', NEW.id::text); RETURN NEW; END $$";
    direct.query(function).await.unwrap();
    run(&mut direct, "CREATE TRIGGER wake AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION wake()").await;

    let (listener, mut connection) =
        config(shop.proxy.port(kind), APP, Some("shop")).connect(NoTls).await.unwrap();
    let (sender, mut payloads) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut messages = futures_util::stream::poll_fn(|context| connection.poll_message(context));
        while let Some(Ok(message)) = messages.next().await {
            if let AsyncMessage::Notification(notification) = message {
                sender.send(notification.payload().to_owned()).expect("the test is receiving");
            }
        }
    });
    listener.batch_execute("LISTEN jobs").await.unwrap();

    let app = &mut pooled(&shop).await;
    for (id, decision) in [("3", "commit"), ("4", "rollback")] {
        let xid = undecided(app, &format!("INSERT INTO t (id) VALUES ({id})")).await;
        // The server has sent the notification to the proxy before its reply to this query.
        listener.batch_execute("SELECT pg_sleep(0.2)").await.unwrap();
        assert!(payloads.try_recv().is_err(), "job {id} was announced while it was undecided");
        run(app, &format!("SELECT atone_{decision}('{xid}')")).await;
        let payload = tokio::time::timeout(atone_tests::wait::TIMEOUT, payloads.recv()).await;
        assert_eq!(payload, Ok(Some(id.to_owned())));
    }
    // A local write's notification is not held.
    run(app, "INSERT INTO t (id) VALUES (5)").await;
    assert_eq!(
        tokio::time::timeout(atone_tests::wait::TIMEOUT, payloads.recv()).await,
        Ok(Some("5".to_owned()))
    );
}
