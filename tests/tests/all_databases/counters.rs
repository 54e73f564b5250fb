//! Declared counters: updates that only add share their lock, and their undo subtracts.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::{ServerError, Session, mysql_error, pg_error};
use atone_tests::{api::atone, tier};
use mysql_async::prelude::Queryable;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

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
#[ignore = "extended tier"]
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
#[ignore = "extended tier"]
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
        // A plain read does not wait for a counter.
        undecided(app, TAKE).await;
        assert_eq!(app.query(LEFT).await.map(|rows| rows.len()), Ok(1), "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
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

        // A direct write of another column stays, and the counter is restored.
        let left = run(app, LEFT).await;
        let xid = undecided(app, TAKE).await;
        run(&mut shop.direct().await, "UPDATE stock SET price = 9").await;
        assert_eq!(decide(app, "rollback", &xid).await, "rolled_back", "{kind:?}");
        assert_eq!(run(app, LEFT).await, left, "{kind:?}");
        assert_eq!(run(app, "SELECT count(*) FROM stock WHERE price <> 9").await, "0", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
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
#[ignore = "extended tier"]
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
#[ignore = "extended tier"]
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

#[tokio::test]
#[ignore = "extended tier"]
async fn a_later_statement_that_changes_no_compared_column_keeps_the_shared_lock() {
    for kind in kinds() {
        let shop = start(kind).await;
        let app = &mut shop.app().await;
        let other = undecided(app, TAKE).await;
        for later in [
            "UPDATE stock SET price = 0 WHERE id = 1 AND n = 0",
            "DELETE FROM stock WHERE id = 1 AND sku = 'a' AND n < 0",
            "UPDATE stock SET buyer = 'one' WHERE id = 1",
        ] {
            let app = &mut pooled(&shop).await;
            for statements in [format!("{TAKE}; {later}"), format!("BEGIN; {TAKE}; {later}; COMMIT")] {
                let xid = undecided(app, &statements).await;
                assert_eq!(decide(app, "rollback", &xid).await, "rolled_back", "{kind:?}: {statements}");
            }
            run(app, &format!("BEGIN; {TAKE}; {later}; COMMIT")).await;
        }
        // Another transaction must wait, because the undo would make its row match.
        let app = &mut pooled(&shop).await;
        run(
            app,
            if kind.is_postgres() { "SET atone.lock_wait = 50" } else { "SET @atone_lock_wait_ms = 50" },
        )
        .await;
        assert!(is_locked(app.query("UPDATE stock SET price = 0 WHERE id = 1 AND n = 97").await), "{kind:?}");
        assert_eq!(decide(app, "rollback", &other).await, "rolled_back");
        let (before, touch) =
            (run(app, "SELECT * FROM stock").await, undecided(app, "UPDATE stock SET buyer = 'two'").await);
        assert_eq!(decide(app, "rollback", &touch).await, "rolled_back");
        assert_eq!(
            (run(app, "SELECT * FROM stock").await, &*run(app, LEFT).await),
            (before, "97"),
            "{kind:?}"
        );
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_optimistic_lock_notices_the_undo_of_a_counter_update() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let mut versions = vec![
            ("INT", ", ver = ver + 1"),
            ("TIMESTAMP(0) NULL", ", ver = now()"),
            ("TIMESTAMP(6) NULL", ", ver = now()"),
        ];
        versions.extend((!kind.is_postgres()).then_some(("DATETIME(3) ON UPDATE CURRENT_TIMESTAMP(3)", "")));
        let mut declarations = declaration("unnamed", "n", "decrease", &["ver"]);
        run(&mut shop.direct().await, "CREATE TABLE unnamed (id INT PRIMARY KEY, n INT, ver INT); INSERT INTO unnamed VALUES (1, 50, 1)").await;
        for (at, (definition, assignment)) in versions.iter().enumerate() {
            let first = if at == 0 { "1" } else { "NULL" };
            let create = format!(
                "CREATE TABLE w{at} (id INT PRIMARY KEY, n INT, ver {definition}); INSERT INTO w{at} VALUES (1, 50, {first})"
            );
            run(&mut shop.direct().await, &create).await;
            declarations += &declaration(&format!("w{at}"), "n", "decrease", &[]);
            declarations += if assignment.is_empty() { "" } else { "version_column = \"ver\"\n" };
        }
        shop.restart_with(&declarations);
        let app = &mut shop.app().await;
        for (at, (definition, assignment)) in versions.iter().enumerate() {
            let buy = format!("UPDATE w{at} SET n = n - 1{assignment} WHERE id = 1");
            let (first, second) = (undecided(app, &buy).await, undecided(app, &buy).await);
            let seen = run(app, &format!("SELECT ver FROM w{at}")).await;
            assert_eq!(decide(app, "commit", &second).await, "committed");
            assert_eq!(decide(app, "rollback", &first).await, "rolled_back", "{kind:?}: {definition}");
            run(app, &format!("UPDATE w{at} SET n = 58 WHERE id = 1 AND ver = '{seen}'")).await;
            assert_eq!(
                run(app, &format!("SELECT n FROM w{at} WHERE ver > '{seen}'")).await,
                "49",
                "{kind:?}: {definition}"
            );
        }
        // The undo would not advance a column that is merely ignored, so this is no counter update.
        let buy = "UPDATE unnamed SET n = n - 1, ver = ver + 1 WHERE id = 1";
        undecided(app, buy).await;
        assert!(is_locked(app.query(buy).await), "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn declarations_may_change_while_updates_are_undecided() {
    for kind in kinds() {
        let mut shop = start(kind).await;
        let (first, second) =
            (undecided(&mut shop.app().await, TAKE).await, undecided(&mut shop.app().await, TAKE).await);
        shop.restart_with(
            &(declaration("stock", "n", "decrease", &[]) + &declaration("stock", "price", "increase", &[])),
        );
        let app = &mut shop.app().await;
        let raise = undecided(app, "UPDATE stock SET price = price + 1 WHERE id = 1").await;
        assert_eq!(decide(app, "rollback", &first).await, "rolled_back", "{kind:?}");
        assert_eq!(decide(app, "rollback", &raise).await, "rolled_back", "{kind:?}");
        shop.restart_with("");
        let app = &mut shop.app().await;
        assert_eq!(decide(app, "rollback", &second).await, "rolled_back", "{kind:?}");
        assert_eq!(run(app, "SELECT n, price FROM stock").await, "100 5", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_first_declaration_may_come_between_two_branches_of_a_transaction() {
    for kind in kinds() {
        let mut shop = start(kind).await;
        shop.restart_with("");
        let xid = undecided(&mut shop.app().await, TAKE).await;
        shop.restart_with(&declaration("stock", "n", "decrease", &["price"]));
        let app = &mut shop.app().await;
        run(app, &format!("/*atone_xid='{xid}'*/ UPDATE stock SET n = n - 1, price = 6 WHERE id = 1")).await;
        assert_eq!(decide(app, "rollback", &xid).await, "rolled_back", "{kind:?}");
        assert_eq!(run(app, LEFT).await, "100", "{kind:?}");
    }
}

/// Once prepared, it would keep the row locked, and the other update could not be undone.
#[tokio::test]
#[ignore = "extended tier"]
async fn an_xa_branch_does_not_share_a_counter() {
    for kind in kinds() {
        let mut shop = start(kind).await;
        let uncapturable = match kind.is_postgres() {
            true => "CREATE RULE extra AS ON INSERT TO t DO ALSO NOTHING",
            false => "CREATE TRIGGER extra AFTER INSERT ON t FOR EACH ROW DELETE FROM stock WHERE FALSE",
        };
        run(&mut shop.direct().await, uncapturable).await;
        shop.restart_with(&format!("mode = \"auto\"\n{}", declaration("stock", "n", "decrease", &[])));
        let app = &mut shop.app().await;
        let first = undecided(app, TAKE).await;
        undecided(app, &format!("BEGIN; {TAKE}; INSERT INTO t (id) VALUES (3)")).await;
        assert!(is_locked(app.query("COMMIT").await), "{kind:?}");
        assert_eq!(
            (&*decide(app, "rollback", &first).await, &*run(app, LEFT).await),
            ("rolled_back", "100"),
            "{kind:?}"
        );
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_counter_that_is_null_counts_from_zero() {
    for kind in kinds() {
        let shop = start(kind).await;
        let app = &mut shop.app().await;
        let add = "UPDATE stock SET revenue = COALESCE(stock.revenue, 0) + 1.25 WHERE id = 1";
        run(app, "UPDATE stock SET revenue = NULL").await;
        let lone = undecided(app, add).await;
        assert_eq!(decide(app, "rollback", &lone).await, "rolled_back");
        assert_eq!(run(app, "SELECT count(revenue) FROM stock").await, "0", "{kind:?}");
        let (first, second) = (undecided(app, add).await, undecided(app, add).await);
        assert_eq!(
            (&*decide(app, "rollback", &first).await, &*decide(app, "commit", &second).await),
            ("rolled_back", "committed")
        );
        assert_eq!(run(app, "SELECT revenue FROM stock").await, "1.25", "{kind:?}");
    }
}

/// A seeded order on one row of a table: its statements, and its decision unless it is local.
fn seeded_order(rng: &mut StdRng, table: &str) -> (String, Option<&'static str>) {
    let (id, amount) = (rng.random_range(1..=2), rng.random_range(1..=5));
    let update = |assignments: &str, condition: &str| {
        format!("UPDATE {table} SET {assignments} WHERE id = {id}{condition}")
    };
    let adding = [
        update(&format!("n = n - {amount}, sold = sold + {amount}"), &format!(" AND n >= {amount}")),
        update("sold = COALESCE(sold, 0) + 1, ver = COALESCE(ver, 0) + 1, at = now()", ""),
    ];
    let following = [
        update("at = now()", ""),
        update("price = 0", " AND n = 0"),
        update("n = n - 1", ""),
        "SELECT 1".to_owned(),
    ];
    let statements = match rng.random_range(0..8) {
        0 => update(&format!("n = n + {amount}, price = price + 1"), ""),
        1 => format!("BEGIN; SELECT n FROM {table} WHERE id = {id} FOR UPDATE; {}; COMMIT", adding[0]),
        shape => {
            let both = format!("{}; {}", adding.choose(rng).unwrap(), following.choose(rng).unwrap());
            if shape % 2 == 0 { both } else { format!("BEGIN; {both}; COMMIT") }
        }
    };
    (statements, *[None, Some("rollback"), Some("commit"), Some("commit")].choose(rng).unwrap())
}

/// The orders commute, so both tables must end equal. No statement may fail.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_declaration_adds_no_error_and_changes_no_result() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        for table in ["declared", "plain"] {
            let create = format!(
                "CREATE TABLE {table} (id INT PRIMARY KEY, n INT, sold INT, price INT, ver INT, at TIMESTAMP(6) NULL); \
                 INSERT INTO {table} (id, n, sold, price) VALUES (1, 90000, 0, 5), (2, 90000, 0, 5)"
            );
            run(&mut shop.direct().await, &create).await;
        }
        let counter =
            |column, shared| declaration("declared", column, shared, &["at"]) + "version_column = \"ver\"\n";
        shop.restart_with(&(counter("n", "decrease") + &counter("sold", "increase")));
        let (shop, mut results) = (&shop, Vec::new());
        for table in ["declared", "plain"] {
            let work = async |seed| {
                let (session, rng) = (&mut pooled(shop).await, &mut StdRng::seed_from_u64(seed));
                for _ in 0..tier::pick(10, 150) {
                    match seeded_order(rng, table) {
                        (statements, None) => drop(run(session, &statements).await),
                        (statements, Some(decision)) => {
                            let xid = undecided(session, &statements).await;
                            let status = decide(session, decision, &xid).await;
                            assert!(
                                ["committed", "rolled_back"].contains(&&*status),
                                "{kind:?}: {statements}: {status}"
                            );
                        }
                    }
                }
            };
            futures_util::future::join_all((0..8).map(&work)).await;
            results.push(
                run(
                    &mut pooled(shop).await,
                    &format!("SELECT n, sold, price FROM {table} ORDER BY id FOR UPDATE"),
                )
                .await,
            );
        }
        assert_eq!(results[0], results[1], "{kind:?}");
    }
}
