//! Declared counters: updates that only add share their lock, and their undo subtracts.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::{ServerError, Session, mysql_error, pg_error};
use atone_tests::{api::atone, tier};
use mysql_async::prelude::Queryable;

const TAKE: &str = "UPDATE stock SET n = n - 1 WHERE id = 1";
const LEFT: &str = "SELECT n FROM stock WHERE id = 1";

fn declaration(table: &str, column: &str, shared: &str, ignored: &[&str]) -> String {
    format!(
        "[[database.counter]]\ntable = {table:?}\ncolumn = {column:?}\nshared = {shared:?}\nignore_columns = {ignored:?}\n"
    )
}

async fn start(kind: Kind) -> Shop {
    let mut shop = Shop::start(kind).await;
    let on_update = if kind.is_postgres() { "" } else { "NULL ON UPDATE CURRENT_TIMESTAMP(6)" };
    let tables = format!(
        "CREATE TABLE stock (id INT PRIMARY KEY, sku VARCHAR(9) UNIQUE, n INT, revenue DECIMAL(12, 2), buyer TEXT, \
         price INT, at TIMESTAMP(6) {on_update}); INSERT INTO stock (id, sku, n, revenue, price) VALUES (1, 'a', 100, 0, 5); \
         CREATE TABLE sale (xid VARCHAR(30) PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES stock (id))"
    );
    run(&mut shop.direct().await, &tables).await;
    shop.restart_with(
        &(declaration("stock", "n", "decrease", &["buyer"])
            + &declaration("shop.stock", "revenue", "both", &[])),
    );
    shop
}

/// Runs the statements in a new global transaction, and returns its xid.
async fn undecided(session: &mut Session, statements: &str) -> String {
    let xid = run(session, "SELECT atone_create()").await;
    for statement in statements.split("; ") {
        run(session, &format!("/*atone_xid='{xid}'*/ {statement}")).await;
    }
    xid
}

async fn decide(session: &mut Session, decision: &str, xid: &str) -> String {
    run(session, &format!("SELECT atone_{decision}('{xid}')")).await
}

async fn prepared(session: &mut Session, sql: &str, value: i32) -> Result<(), ServerError> {
    match session {
        Session::MySql(conn) => conn.exec_drop(sql.replace('"', "`"), (value,)).await.map_err(mysql_error),
        Session::Postgres(client) => client
            .execute(&sql.replace('?', "$1"), &[&value])
            .await
            .map(drop)
            .map_err(|error| pg_error(&error)),
    }
}

fn is_locked<T>(result: Result<T, ServerError>) -> bool {
    result.is_err_and(|(_, why)| why.contains("is locked by global transaction"))
}

#[tokio::test]
async fn counter_updates_share_their_lock_and_are_undone_in_any_order() {
    for kind in kinds() {
        let shop = start(kind).await;
        let app = &mut shop.app().await;
        let mut xids = vec![
            undecided(app, "UPDATE stock SET n = n - 1, revenue = revenue + 10000.25, buyer = 'one' WHERE id = 1").await,
            undecided(app, "UPDATE stock SET n = n - 2, revenue = revenue - 0.75, buyer = 'two' WHERE sku = 'a' AND n >= 2").await,
            undecided(app, &format!("BEGIN; {TAKE}; {TAKE}; INSERT INTO sale VALUES ('x', 1); COMMIT; {TAKE}")).await,
        ];
        // As Django, Hibernate and MyBatis write it.
        for (sql, value) in [
            (r#"UPDATE "stock" SET "n" = ("stock"."n" - ?) WHERE "stock"."id" = 1"#, 4),
            ("update stock s1_0 set n=(s1_0.n-?) where s1_0.id=1", 5),
            ("UPDATE stock SET n = n + ? WHERE price = 5", -6),
        ] {
            let xid = run(app, "SELECT atone_create()").await;
            prepared(app, &format!("{sql} /*atone_xid='{xid}'*/"), value).await.expect(sql);
            prepared(app, sql, value).await.expect(sql);
            assert!(is_locked(prepared(app, sql, -value).await), "{kind:?}: {sql}");
            xids.push(xid);
        }
        run(app, &format!("{TAKE}; BEGIN; {TAKE}; COMMIT")).await;
        assert_eq!(run(app, LEFT).await, "62");
        assert_eq!(decide(app, "commit", &xids.remove(1)).await, "committed");
        for at in [0, 3, 1, 4, 2] {
            assert_eq!(decide(app, "rollback", &xids[at]).await, "rolled_back", "{kind:?}: {at}");
        }
        assert_eq!(run(app, "SELECT n, revenue, buyer FROM stock").await, "81 -0.75 two", "{kind:?}");
    }
}

#[tokio::test]
async fn other_writes_and_locking_reads_conflict_with_counter_updates() {
    for kind in kinds() {
        let shop = start(kind).await;
        let (app, share) =
            (&mut shop.app().await, if kind == Kind::Maria { "LOCK IN SHARE MODE" } else { "FOR SHARE" });
        for other in [
            "UPDATE stock SET n = 7 WHERE id = 1",
            "UPDATE stock SET n = n + 1 WHERE id = 1",
            "UPDATE stock SET n = n - 1, price = 6 WHERE id = 1",
            "DELETE FROM stock WHERE id = 1",
            &format!("{LEFT} FOR UPDATE"),
            &format!("{LEFT} {share}"),
        ] {
            for (first, second) in
                [(TAKE, other), (other, TAKE)].into_iter().filter(|(first, _)| !first.starts_with("DELETE"))
            {
                let (holder, xid) = (undecided(app, first).await, run(app, "SELECT atone_create()").await);
                for second in [second, &format!("{second} /*atone_xid='{xid}'*/")] {
                    assert!(is_locked(app.query(second).await), "{kind:?}: {second} after {first}");
                }
                assert_eq!(decide(app, "rollback", &holder).await, "rolled_back");
            }
        }
        undecided(app, TAKE).await;
        run(
            app,
            if kind.is_postgres() {
                "SET atone.isolation = 'read_committed'"
            } else {
                "SET @atone_isolation = 'read_committed'"
            },
        )
        .await;
        assert!(is_locked(app.query(LEFT).await), "{kind:?}");
    }
}

#[tokio::test]
async fn a_row_with_other_changes_is_locked_exclusively_and_restored() {
    for kind in kinds() {
        let shop = start(kind).await;
        let app = &mut shop.app().await;
        let (before, set) = (run(app, "SELECT * FROM stock").await, "UPDATE stock SET n = 50 WHERE id = 1");
        for statements in [
            format!("BEGIN; {TAKE}; {set}; COMMIT"),
            format!("BEGIN; SAVEPOINT s; {TAKE}; ROLLBACK TO s; {set}; COMMIT"),
            format!("{set}; UPDATE stock SET n = n - 1, buyer = 'one'"),
        ] {
            let xid = undecided(app, &statements).await;
            assert!(is_locked(app.query(TAKE).await), "{kind:?}: {statements}");
            assert_eq!(decide(app, "rollback", &xid).await, "rolled_back");
            assert_eq!(run(app, "SELECT * FROM stock").await, before, "{kind:?}: {statements}");
        }
        let xid = undecided(app, TAKE).await;
        run(&mut shop.direct().await, "UPDATE stock SET price = 9").await;
        assert_eq!(decide(app, "rollback", &xid).await, "blocked", "{kind:?}");
    }
}

#[tokio::test]
async fn concurrent_buyers_get_no_errors_while_a_restock_takes_its_turn() {
    for kind in kinds() {
        let (shop, rounds) = (start(kind).await, tier::pick(3, 30));
        let buy = async |_| {
            let session = &mut pooled(&shop).await;
            for round in 0..rounds {
                let sale = format!(
                    "BEGIN; {TAKE}; INSERT INTO sale VALUES ('{}', 1); COMMIT",
                    rand::random::<u64>()
                );
                let xid = undecided(session, &sale).await;
                decide(session, if round % 3 == 0 { "rollback" } else { "commit" }, &xid).await;
            }
        };
        let restock = async {
            for _ in 0..3 {
                run(&mut pooled(&shop).await, "UPDATE stock SET n = n + 200 WHERE id = 1").await;
            }
        };
        tokio::join!(futures_util::future::join_all((0..16).map(&buy)), restock);
        let left = run(&mut pooled(&shop).await, &format!("{LEFT} FOR UPDATE")).await;
        assert_eq!(left, (700 - 16 * rounds * 2 / 3).to_string(), "{kind:?}");
    }
}

/// If `n` could fall beside an undecided decrease of `held`, the undo would break the constraint.
#[tokio::test]
async fn a_column_that_a_check_relates_to_another_is_no_counter() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let tables = [
            ("related", "CHECK (held <= n)", false),
            ("derived", "spare INT GENERATED ALWAYS AS (n - held) STORED, CHECK (spare >= 0)", false),
            (
                "bounded",
                "twice INT GENERATED ALWAYS AS (n + n) STORED, CHECK (twice >= n), CHECK (held >= 0)",
                true,
            ),
        ];
        let mut declarations = String::new();
        for (table, rest, _) in tables {
            let create = format!(
                "CREATE TABLE {table} (id INT PRIMARY KEY, n INT CHECK (n >= 0), held INT, {rest}); \
                 INSERT INTO {table} (id, n, held) VALUES (1, 50, 10)"
            );
            run(&mut shop.direct().await, &create).await;
            declarations.extend(["n", "held"].map(|column| declaration(table, column, "decrease", &[])));
        }
        shop.restart_with(&declarations);
        let config = shop.proxy.config().display().to_string();
        let (_, report, _) = atone("http://127.0.0.1:1", &["check", "--config", &config]).unwrap();
        let app = &mut shop.app().await;
        for (table, _, is_counter) in tables {
            let release = undecided(app, &format!("UPDATE {table} SET held = held - 10 WHERE id = 1")).await;
            let sale = app.query(&format!("UPDATE {table} SET n = n - 45 WHERE id = 1")).await;
            assert_eq!((sale.is_ok(), is_locked(sale)), (is_counter, !is_counter), "{kind:?}: {table}");
            assert_eq!(decide(app, "rollback", &release).await, "rolled_back", "{kind:?}: {table}");
            let left = run(app, &format!("SELECT n, held FROM {table}")).await;
            assert_eq!(left, if is_counter { "5 10" } else { "50 10" }, "{kind:?}: {table}");
            let why =
                format!("{table}.n cannot be a counter: a CHECK constraint relates n to another column");
            assert_eq!(report.contains(&why), !is_counter, "{kind:?}: {report}");
        }
    }
}

#[tokio::test]
async fn atone_check_rejects_what_cannot_be_a_counter() {
    for kind in kinds() {
        let mut shop = start(kind).await;
        let config = shop.proxy.config().display().to_string();
        let check = || atone("http://127.0.0.1:1", &["check", "--config", &config]).unwrap();
        assert_eq!(check().0, 0, "{:?}", check());
        let invalid: [(_, _, &[&str], _); 5] = [
            ("stock", "buyer", &[], "buyer is not a plain integer"),
            ("stock", "n", &["sku"], "sku is part of a"),
            ("sale", "item", &[], "item is part of a"),
            ("stock", "m", &[], "the table has no stored column m"),
            ("stocks", "n", &[], "there is no such table"),
        ];
        shop.restart_with(
            &invalid.map(|(table, column, ignored, _)| declaration(table, column, "both", ignored)).concat(),
        );
        let (code, report, _) = check();
        for (table, column, _, why) in invalid {
            assert!(
                code == 1 && report.contains(&format!("{table}.{column} cannot be a counter: {why}")),
                "{report}"
            );
        }
        let app = &mut shop.app().await;
        undecided(app, TAKE).await;
        assert!(is_locked(app.query(TAKE).await), "{kind:?}");
    }
}
