//! Triggers, stored functions, upserts and tables without keys, on MySQL and MariaDB.

use super::{assert_refused, assert_undone, check, define, roll_back, undecided, workload};
use crate::shop::{Shop, pooled, run};
use atone_tests::servers::Kind;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::MySql];

/// The six triggers of MySQL's sample database Sakila, on the columns that they concern.
const SAKILA: [&str; 14] = [
    "CREATE TABLE film (film_id INT PRIMARY KEY, title VARCHAR(128), description TEXT, \
        last_update TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP ON UPDATE CURRENT_TIMESTAMP)",
    "CREATE TABLE film_text (film_id INT PRIMARY KEY, title VARCHAR(255), description TEXT)",
    "CREATE TABLE customer (customer_id INT PRIMARY KEY, create_date DATETIME NOT NULL)",
    "CREATE TABLE rental (rental_id INT PRIMARY KEY, rental_date DATETIME NOT NULL, inventory_id INT, customer_id INT, \
        UNIQUE (rental_date, inventory_id, customer_id), FOREIGN KEY (customer_id) REFERENCES customer (customer_id) ON UPDATE CASCADE)",
    "CREATE TABLE payment (payment_id INT PRIMARY KEY, rental_id INT, payment_date DATETIME NOT NULL, \
        FOREIGN KEY (rental_id) REFERENCES rental (rental_id) ON DELETE SET NULL ON UPDATE CASCADE)",
    "INSERT INTO customer VALUES (1, '2006-02-14')",
    "INSERT INTO rental VALUES (1, '2005-05-24', 1, 1)",
    "INSERT INTO payment VALUES (1, 1, '2005-05-25')",
    "CREATE TRIGGER ins_film AFTER INSERT ON film FOR EACH ROW BEGIN \
        INSERT INTO film_text (film_id, title, description) VALUES (new.film_id, new.title, new.description); END",
    "CREATE TRIGGER upd_film AFTER UPDATE ON film FOR EACH ROW BEGIN \
        IF (old.title != new.title) OR (old.description != new.description) OR (old.film_id != new.film_id) THEN \
        UPDATE film_text SET title = new.title, description = new.description, film_id = new.film_id WHERE film_id = old.film_id; \
        END IF; END",
    "CREATE TRIGGER del_film AFTER DELETE ON film FOR EACH ROW BEGIN DELETE FROM film_text WHERE film_id = old.film_id; END",
    "CREATE TRIGGER customer_create_date BEFORE INSERT ON customer FOR EACH ROW SET NEW.create_date = NOW()",
    "CREATE TRIGGER payment_date BEFORE INSERT ON payment FOR EACH ROW SET NEW.payment_date = NOW()",
    "CREATE TRIGGER rental_date BEFORE INSERT ON rental FOR EACH ROW SET NEW.rental_date = NOW()",
];

#[tokio::test]
#[ignore = "extended tier"]
async fn sakilas_triggers_run_a_workload_with_rollbacks() {
    for kind in KINDS {
        let mut shop = Shop::start(kind).await;
        let direct = &mut shop.direct().await;
        define(&mut shop.admin().await, &[&["USE shop"], &SAKILA[..]].concat()).await;
        run(direct, "INSERT INTO film (film_id, title, description) VALUES (1, 'first', '')").await;
        let advice = "Add shop.film_text to exclude_tables";
        assert_refused(&shop, "UPDATE film SET title = 'x'", advice).await;
        assert!(check(&shop).contains(advice), "{}", check(&shop));

        shop.restart_with("exclude_tables = [\"film_text\"]");
        let report = check(&shop);
        let warnings = Vec::from_iter(report.lines().filter(|line| line.contains("trigger")));
        let upserts = "the trigger rental_date of shop.rental refuses an upsert";
        assert!(
            matches!(warnings[..], [only] if only.starts_with("note") && only.contains(upserts)),
            "{report}"
        );
        let committed = workload::with_rollbacks(&shop, |n| {
            format!(
                "INSERT INTO film (film_id, title, description) VALUES ({n}, 'new', ''); BEGIN; \
                 INSERT INTO customer VALUES ({n}, '2000-01-01'); INSERT INTO rental VALUES ({n}, '2000-01-01', {n}, {n}); \
                 INSERT INTO payment VALUES ({n}, {n}, '2000-01-01'); COMMIT; UPDATE film SET title = 'film {n}' WHERE film_id = {n}"
            )
        })
        .await;
        for table in ["film", "customer", "rental", "payment"] {
            assert_eq!(
                run(direct, &format!("SELECT {table}_id FROM {table} WHERE {table}_id > 1 ORDER BY 1")).await,
                committed
            );
        }
        let films = async |table| {
            run(&mut shop.direct().await, &format!("SELECT film_id, title FROM {table} ORDER BY 1")).await
        };
        assert_eq!(films("film_text").await, films("film").await);

        // The triggers for INSERT fire when the undo brings these rows back, and must not give them today's date.
        let rows = "SELECT * FROM customer LEFT JOIN rental USING (customer_id) LEFT JOIN payment USING (rental_id) ORDER BY 2";
        assert_undone(
            &shop,
            "DELETE FROM rental WHERE rental_id = 1; DELETE FROM customer WHERE customer_id = 1",
            rows,
        )
        .await;
        assert_undone(
            &shop,
            "UPDATE film SET title = 'x'; DELETE FROM film",
            "SELECT * FROM film_text ORDER BY 1",
        )
        .await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_trigger_is_refused_if_the_write_or_its_undo_could_not_be_protected() {
    const INSERT: &str = "INSERT INTO t (id) VALUES (3)";
    const UPDATE: &str = "UPDATE t SET v = 0";
    for kind in KINDS {
        let shop = Shop::start(kind).await;
        let admin = &mut shop.admin().await;
        let function = "CREATE FUNCTION noted() RETURNS INT DETERMINISTIC BEGIN INSERT INTO log VALUES (1); RETURN 1; END";
        define(admin, &["USE shop", "CREATE TABLE log (n INT)", "CREATE PROCEDURE note() DO 0", function])
            .await;
        for (trigger, write, words) in [
            (
                "AFTER DELETE ON t FOR EACH ROW INSERT INTO log VALUES (1)",
                INSERT,
                "which the undo would fire, writes shop.log",
            ),
            ("BEFORE INSERT ON t FOR EACH ROW SET NEW.id = 9", INSERT, "sets id"),
            ("BEFORE UPDATE ON t FOR EACH ROW CALL note()", UPDATE, "calls a procedure"),
            ("BEFORE UPDATE ON t FOR EACH ROW SET NEW.v = noted()", UPDATE, "uses noted"),
            (
                "BEFORE UPDATE ON t FOR EACH ROW IF NEW.v > OLD.v THEN SIGNAL SQLSTATE '45000'; END IF",
                UPDATE,
                "SIGNAL",
            ),
        ] {
            define(admin, &["DROP TRIGGER IF EXISTS fires", &format!("CREATE TRIGGER fires {trigger}")])
                .await;
            // DDL through the proxy clears its cache of definitions.
            run(&mut pooled(&shop).await, "ALTER TABLE t COMMENT ''").await;
            assert_refused(&shop, write, words).await;
        }
        assert_eq!(shop.totals().await, "2 30");
        assert_undone(&shop, INSERT, "SELECT count(*) FROM t").await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_stored_function_passes_unless_it_may_write() {
    for kind in KINDS {
        let shop = Shop::start(kind).await;
        let definitions = [
            "USE shop",
            "CREATE FUNCTION total() RETURNS INT READS SQL DATA RETURN (SELECT sum(v) FROM t)",
            "CREATE FUNCTION twice(n INT) RETURNS INT DETERMINISTIC RETURN 2 * n",
            "CREATE VIEW doubled AS SELECT twice(total()) AS n",
            "CREATE FUNCTION cleared() RETURNS INT DETERMINISTIC BEGIN DELETE FROM t; RETURN 0; END",
            "CREATE FUNCTION wrapped() RETURNS INT DETERMINISTIC RETURN cleared()",
        ];
        define(&mut shop.admin().await, &definitions).await;
        assert_eq!(undecided(&mut pooled(&shop).await, "SELECT n FROM doubled").await.1, "60");
        assert_undone(&shop, "UPDATE t SET v = twice(v) WHERE twice(id) = 2", "SELECT v FROM t").await;
        assert_refused(&shop, "SELECT twice(wrapped())", "function cleared, which writes t").await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_upsert_finds_its_conflicts_in_prefix_and_generated_indexes() {
    const ROWS: &str = "SELECT id, name, v FROM item ORDER BY id";
    for kind in KINDS {
        let shop = Shop::start(kind).await;
        let direct = &mut shop.direct().await;
        let live =
            "gone DATE, live VARCHAR(20) AS (IF(gone IS NULL, LOWER(name), NULL)) STORED, UNIQUE (live)";
        for (index, conflicting) in
            [("UNIQUE (name(4))", "A_%|other"), ("UNIQUE (name(12))", "a_%|first"), (live, "A_%|FIRST")]
        {
            let table = format!(
                "CREATE TABLE item (id INT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(20), v INT, {index})"
            );
            run(&mut pooled(&shop).await, &format!("DROP TABLE IF EXISTS item; {table}")).await;
            run(direct, "INSERT INTO item (name, v) VALUES ('a_%|first', 1), ('abc|', 2)").await;
            let rows = format!("INTO item (name, v) VALUES ('{conflicting}', 7), ('new', 8)");
            assert_undone(&shop, &format!("INSERT {rows} ON DUPLICATE KEY UPDATE v = VALUES(v)"), ROWS).await;
            assert_undone(&shop, &format!("REPLACE {rows}"), ROWS).await;
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_insert_into_a_table_without_an_index_reads_no_row() {
    const TABLE: &str = "CREATE TABLE journal (n INT, price DECIMAL(6, 2), code CHAR(4), note TEXT, kind ENUM('a', 'b') DEFAULT 'b', \
        day DATE, at DATETIME(3) DEFAULT CURRENT_TIMESTAMP(3), stamp TIMESTAMP DEFAULT CURRENT_TIMESTAMP)";
    const INSERT: &str = "INSERT INTO journal (n, price, code, note, day) VALUES ('07', 1.5, 'ab ', 'é', '2020-1-2'), (1, NULL, 12, 3.0, NULL)";
    const ROWS: u32 = 4096;
    for kind in KINDS {
        let shop = Shop::start(kind).await;
        let (direct, app) = (&mut shop.direct().await, &mut pooled(&shop).await);
        run(direct, &format!("{TABLE}; INSERT INTO journal (n) VALUES (0)")).await;
        for _ in 0..ROWS.ilog2() {
            run(direct, "INSERT INTO journal SELECT * FROM journal").await;
        }
        // The first write reads the catalog.
        assert_undone(&shop, INSERT, "SELECT count(*) FROM journal").await;
        let mut scanned = async || {
            let status = run(direct, "SHOW GLOBAL STATUS LIKE 'Handler_read_rnd_next'").await;
            status.rsplit(' ').next().unwrap().parse::<u32>().unwrap()
        };
        let before = scanned().await;
        let (xid, _) = undecided(app, INSERT).await;
        run(app, "INSERT INTO journal (n) VALUES (2)").await;
        let read = scanned().await - before;
        assert!(read < ROWS, "{kind:?}: {read} rows were read");
        roll_back(app, &xid).await;

        // The server rounds this price with a note, so the stored row is read.
        assert_undone(
            &shop,
            "INSERT INTO journal (n, price) VALUES (3, 1.234)",
            "SELECT count(*), sum(n) FROM journal",
        )
        .await;
        assert_eq!(run(app, "SELECT count(*), sum(n) FROM journal").await, format!("{} 2", ROWS + 1));
    }
}
