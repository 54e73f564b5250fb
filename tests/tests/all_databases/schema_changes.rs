//! A branch does not read its table's definition, and still notices a change that was made a moment ago without the proxy.

use crate::shop::Shop;
use atone_tests::servers::Kind;
use std::time::Instant;

const CHILD: &str = "CREATE TABLE other (id INT PRIMARY KEY, t_id INT)";
const NOTE: &str = "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS \
    'BEGIN INSERT INTO other SELECT max(id) + 1 FROM other; RETURN NULL; END'";
const NEXT: &str = "CREATE FUNCTION next_id() RETURNS int LANGUAGE sql AS \
    'INSERT INTO other SELECT max(id) + 1 FROM other RETURNING id'";

/// Statements without the proxy, and a write that they give new effects.
type Case = (&'static [&'static str], &'static str);

const DELETE: &str = "DELETE FROM t WHERE id = 1";
const ON_ALL: [Case; 2] = [
    (&["ALTER TABLE t ADD w INT", "UPDATE t SET w = 7"], DELETE),
    (&["ALTER TABLE other ADD FOREIGN KEY (t_id) REFERENCES t (id) ON DELETE CASCADE"], DELETE),
];
const ON_MYSQL: [Case; 1] =
    [(&["CREATE TRIGGER g AFTER DELETE ON t FOR EACH ROW DELETE FROM other"], DELETE)];
const ON_POSTGRES: [Case; 4] = [
    (&[NOTE, "CREATE TRIGGER g AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION note()"], DELETE),
    (&[NOTE, "CREATE TRIGGER g AFTER DELETE ON t EXECUTE FUNCTION note()"], "DELETE FROM t WHERE id = 9"),
    (&[NEXT, "ALTER TABLE t ALTER v SET DEFAULT next_id()"], "INSERT INTO t (id) VALUES (3)"),
    (&["ALTER TABLE t RENAME TO old", "CREATE VIEW t AS TABLE old"], DELETE),
];

async fn changes_are_noticed(kind: Kind) {
    let shop = Shop::start(kind).await;
    let (mut owner, mut admin) = (shop.direct().await, shop.admin().await);
    let own: &[Case] = if kind.is_postgres() { &ON_POSTGRES } else { &ON_MYSQL };
    for (change, write) in ON_ALL.iter().chain(own) {
        let mut through_proxy = shop.app().await;
        for statement in [
            "DROP TABLE IF EXISTS other",
            "DROP TABLE t",
            "CREATE TABLE t (id INT PRIMARY KEY, v INT DEFAULT 0)",
            "INSERT INTO t VALUES (1, 10), (2, 20)",
            CHILD,
            "INSERT INTO other VALUES (1, 1)",
        ] {
            through_proxy.query(statement).await.expect(statement);
        }
        if kind.is_postgres() {
            owner.query("DROP FUNCTION IF EXISTS note, next_id").await.unwrap();
        }
        let (mut app, _) = shop.global().await;
        for _ in 0..2 {
            app.query("SELECT atone_commit()").await.unwrap();
            app.query("SELECT atone_begin()").await.unwrap();
            app.query("UPDATE t SET v = v WHERE id = 2").await.unwrap();
        }
        app.query("SELECT atone_commit()").await.unwrap();
        app.query("SELECT atone_begin()").await.unwrap();
        for statement in *change {
            match kind.is_postgres() {
                true => owner.query(statement).await.expect(statement),
                false => {
                    admin.query("USE shop").await.unwrap();
                    admin.query(statement).await.expect(statement)
                }
            };
        }
        let mut dump = async || {
            let table = owner.query("SELECT * FROM t ORDER BY id").await.unwrap();
            (table, owner.query("SELECT * FROM other ORDER BY id").await.unwrap())
        };
        let before = dump().await;
        let result = app.query(write).await;
        assert!(
            result.as_ref().err().is_none_or(|(_, why)| why.starts_with("atone: ")),
            "{change:?}: {result:?}"
        );
        assert_eq!(app.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]], "{change:?}");
        assert_eq!(dump().await, before, "{change:?}: {result:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn changes_are_noticed_on_mysql() {
    changes_are_noticed(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn changes_are_noticed_on_mariadb() {
    changes_are_noticed(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn changes_are_noticed_on_postgres() {
    for kind in [Kind::Pg15, Kind::Pg18] {
        changes_are_noticed(kind).await;
    }
}

const TRANSACTION: [&str; 3] =
    ["SELECT atone_begin()", "UPDATE t SET v = v + 1 WHERE id = 1", "SELECT atone_commit()"];

#[tokio::test]
#[ignore = "extended tier"]
async fn a_mysql_branch_sends_no_catalog_query_and_no_control_statement() {
    for kind in Kind::MYSQL_FAMILY {
        let shop = Shop::start(kind).await;
        let (mut app, mut admin) = (shop.app().await, shop.admin().await);
        let mut count = async |name: &str| -> u64 {
            admin.query(&format!("SHOW GLOBAL STATUS LIKE '{name}'")).await.unwrap()[0][1].parse().unwrap()
        };
        let (begun, before) = (Instant::now(), count("Com_show_create_table").await);
        for statement in TRANSACTION.repeat(100) {
            app.query(statement).await.unwrap();
        }
        // The definition expires once a second, and a few loads of other tables change the version.
        let allowed = 2 * begun.elapsed().as_secs() + 10;
        let shown = count("Com_show_create_table").await - before;
        assert!(shown <= allowed, "{kind:?}: {shown} definitions were read");

        let mut selects = Vec::new();
        for _ in 0..3 {
            selects.push(app.query("SHOW SESSION STATUS LIKE 'Com_select'").await.unwrap());
            let xid = app.query("SELECT atone_begin()").await.unwrap();
            assert_eq!(app.query("SELECT atone_leave()").await.unwrap(), xid);
        }
        assert_eq!(selects[1], selects[2], "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_tagged_read_and_insert_send_no_catalog_query() {
    let mut shop = Shop::start(Kind::MySql).await;
    let mut admin = shop.admin().await;
    for setup in
        ["TRUNCATE mysql.general_log", "SET GLOBAL log_output = 'TABLE'", "SET GLOBAL general_log = ON"]
    {
        admin.query(setup).await.unwrap();
    }
    // A proxy reads the routines in the background when it starts. The log must have that query, to show that the pattern fits.
    let begun = Instant::now();
    shop.proxy.restart().unwrap();
    let (mut first, mut app) = (shop.app().await, shop.app().await);
    for id in 100..200 {
        let xid = first.query("SELECT atone_begin()").await.unwrap().remove(0).remove(0);
        let insert = format!("INSERT INTO t (id, v) VALUES ({id}, 1)");
        for statement in ["BEGIN", "SELECT COUNT(*) FROM t WHERE id IN (1, 2)", &insert, "COMMIT"] {
            app.query(&format!("/*atone_xid='{xid}'*/ {statement}")).await.expect(statement);
        }
        first.query("SELECT atone_commit()").await.unwrap();
    }
    admin.query("SET GLOBAL general_log = OFF, log_output = DEFAULT").await.unwrap();
    let allowed = 3 * begun.elapsed().as_secs() + 10;
    for query in ["%information_schema.ROUTINES%", "SHOW CREATE TABLE%"] {
        let count = format!("SELECT COUNT(*) FROM mysql.general_log WHERE argument LIKE '{query}'");
        let count: u64 = admin.query(&count).await.unwrap()[0][0].parse().unwrap();
        assert!((1..=allowed).contains(&count), "{count} times {query}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_temporary_table_from_a_function_is_noticed() {
    let shop = Shop::start(Kind::MySql).await;
    let function = "CREATE FUNCTION shop.shadow() RETURNS INT DETERMINISTIC \
        BEGIN CREATE TEMPORARY TABLE t (id INT PRIMARY KEY, v INT, s TEXT); RETURN 1; END";
    shop.admin().await.query(function).await.unwrap();
    for (setup, read) in
        [("DO 0", "SELECT shadow()"), ("CREATE VIEW w AS SELECT shadow()", "SELECT * FROM w")]
    {
        let mut app = shop.app().await;
        for statement in [setup].iter().chain(&TRANSACTION).chain(&[read, "SELECT atone_begin()"]) {
            app.query(statement).await.expect(statement);
        }
        let (_, why) = app.query("INSERT INTO t (id) VALUES (1)").await.unwrap_err();
        assert!(why.contains("temporary"), "{read}: {why}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_plain_postgres_write_reads_no_counters_and_checks_deferred_keys_first() {
    let shop = Shop::start(Kind::Pg15).await;
    let mut app = shop.app().await;
    app.query("CREATE TABLE c (id INT PRIMARY KEY, t_id INT REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
        .await
        .unwrap();
    for statement in TRANSACTION.repeat(10) {
        app.query(statement).await.unwrap();
    }
    let runs = "SELECT max(generic_plans + custom_plans) FROM pg_prepared_statements WHERE statement LIKE '%xact_tuples%'";
    let runs: u32 = app.query(runs).await.unwrap()[0][0].parse().unwrap();
    assert!(runs < 5, "the counters were read {runs} times");

    for statement in ["SELECT atone_begin()", "INSERT INTO c VALUES (1, 1)"] {
        app.query(statement).await.unwrap();
    }
    // A failure after Register would make the global transaction rollback-only.
    app.query("INSERT INTO c VALUES (2, 9)").await.unwrap_err();
    for statement in ["BEGIN", "INSERT INTO c VALUES (2, 9)"] {
        app.query(statement).await.unwrap();
    }
    app.query("COMMIT").await.unwrap_err();
    assert_eq!(app.query("SELECT atone_commit()").await.unwrap(), [["committed"]]);
}
