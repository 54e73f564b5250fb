//! DDL and global transactions wait for each other in the lock queue, and neither fails.

use super::traffic::{Traffic, WRITERS};
use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::Session;
use atone_tests::tier;
use atone_tests::wait::until;
use std::time::Duration;

/// Runs the statements in a new global transaction, and returns its xid.
async fn undecided(session: &mut Session, statements: &str) -> String {
    let xid = run(session, "SELECT atone_create()").await;
    tagged(session, &xid, statements).await;
    xid
}

async fn tagged(session: &mut Session, xid: &str, statements: &str) {
    for statement in statements.split("; ") {
        run(session, &format!("{statement} /*atone_xid='{xid}'*/")).await;
    }
}

/// Runs DDL that must wait for this transaction. `meanwhile` follows as soon as it does.
async fn behind(shop: &Shop, xid: &str, ddl: &str, meanwhile: impl Future<Output = ()>) {
    let (mut migrator, api) = (pooled(shop).await, shop.proxy.coordinator_api());
    let mut migration = std::pin::pin!(migrator.query(ddl));
    tokio::select! {
        () = api.await_waiters(xid, 1) => {}
        // The wait for an open transaction on PostgreSQL does not show at the coordinator.
        () = tokio::time::sleep(Duration::from_secs(1)), if shop.kind.is_postgres() => {}
        early = &mut migration => panic!("{:?}: {ddl} did not queue: {early:?}", shop.kind),
    }
    tokio::join!(migration, meanwhile).0.expect(ddl);
}

#[tokio::test]
#[ignore = "extended tier"]
async fn ddl_that_only_looks_additive_waits_for_a_rollback() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let own: &[_] = match kind {
            Kind::Pg15 | Kind::Pg18 => &[
                "ALTER TABLE t ALTER s TYPE character varying",
                "CREATE INDEX ON t ((v + 1))",
                "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)",
                "DO $$BEGIN IF true THEN ALTER TABLE t ADD a INT;END IF;END$$",
                "SELECT alter_it()",
            ],
            Kind::MySql => &[
                "ALTER TABLE t MODIFY S MEDIUMTEXT",
                "ALTER TABLE t ADD a INT DEFAULT (v)",
                "CREATE INDEX i ON t ((v + 1))",
            ],
            Kind::Maria => {
                &["ALTER TABLE t MODIFY S MEDIUMTEXT", "ALTER TABLE t ADD a INT DEFAULT v", "CALL alter_it()"]
            }
        };
        let routine = match kind.is_postgres() {
            true => {
                "CREATE FUNCTION alter_it() RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE format('ALTER TABLE %I ADD b INT', 't');END$$"
            }
            false => "CREATE PROCEDURE alter_it() ALTER TABLE t ADD b INT",
        };
        let app = &mut pooled(&shop).await;
        run(app, routine).await;
        for ddl in own
            .iter()
            .chain(&["CREATE TABLE c (id INT PRIMARY KEY, t INT, FOREIGN KEY (t) REFERENCES t (id))"])
        {
            let xid =
                undecided(app, "UPDATE t SET v = 11, s = 'x' WHERE id = 1; INSERT INTO t (id) VALUES (3)")
                    .await;
            let undo = async {
                assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{ddl}")
            };
            behind(&shop, &xid, ddl, undo).await;
            assert_eq!(shop.totals().await, "2 30", "{kind:?}: {ddl}");
        }
    }
}

/// In the database's queue, it would hold up the service account's read of the parent.
#[tokio::test]
#[ignore = "extended tier"]
async fn additive_ddl_waits_for_an_open_transaction_but_not_for_its_decision() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        run(app, "CREATE TABLE c (id INT PRIMARY KEY, t INT, FOREIGN KEY (t) REFERENCES t (id)); INSERT INTO c VALUES (1, 1)").await;
        let xid = undecided(app, "BEGIN; UPDATE t SET v = 11 WHERE id = 1").await;
        behind(
            &shop,
            &xid,
            "ALTER TABLE t ADD a INT",
            tagged(app, &xid, "DELETE FROM c WHERE id = 1; COMMIT"),
        )
        .await;
        assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{kind:?}");
        assert_eq!((&*shop.totals().await, &*run(app, "SELECT t FROM c").await), ("2 30", "1"), "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn additive_ddl_does_not_get_between_two_xa_branches() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        shop.restart_with("mode = \"xa\"");
        let (app, mut reader) = (&mut pooled(&shop).await, pooled(&shop).await);
        let xid = undecided(app, "INSERT INTO t (id, v) VALUES (3, 1)").await;
        let go_on = async {
            assert_eq!(run(&mut reader, "SELECT count(*) FROM t").await, "2");
            tagged(app, &xid, "INSERT INTO t (id, v) VALUES (4, 1)").await;
            assert_eq!(run(app, &format!("SELECT atone_commit('{xid}')")).await, "committed");
        };
        behind(&shop, &xid, "ALTER TABLE t ADD a INT", go_on).await;
        assert_eq!(shop.totals().await, "4 32", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn ddl_that_was_rolled_back_to_a_savepoint_holds_nobody_up() {
    let shop = Shop::start(Kind::Pg15).await;
    let (migrator, app) = (&mut pooled(&shop).await, &mut shop.app().await);
    run(migrator, "BEGIN; SAVEPOINT s; ALTER TABLE t DROP v; ROLLBACK TO SAVEPOINT s").await;
    undecided(app, "UPDATE t SET v = 11 WHERE id = 1").await;
}

/// The holder outlasts the wait of the first statement, and then needs that statement's table.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_migration_is_not_the_victim_of_a_deadlock() {
    let shop = Shop::start(Kind::Pg15).await;
    let (migrator, app) = (&mut pooled(&shop).await, &mut pooled(&shop).await);
    run(migrator, "CREATE TABLE u (id INT PRIMARY KEY, v INT)").await;
    let earlier = undecided(app, "INSERT INTO u VALUES (1, 1)").await;
    run(app, &format!("SELECT atone_commit('{earlier}')")).await;
    let xid = undecided(app, "UPDATE t SET v = 11 WHERE id = 1").await;
    run(migrator, "BEGIN; ALTER TABLE u DROP v").await;
    let order = async {
        let (code, why) =
            app.query(&format!("INSERT INTO u (id) VALUES (2) /*atone_xid='{xid}'*/")).await.unwrap_err();
        assert_eq!(code, "40P01", "{why}");
        run(app, &format!("SELECT atone_rollback('{xid}')")).await
    };
    assert_eq!(tokio::join!(run(migrator, "ALTER TABLE t DROP s; COMMIT"), order).1, "rolled_back");
}

/// An ORM reads, calls another service, and then writes. PostgreSQL itself lets it go on ahead of waiting DDL.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_transaction_that_has_only_read_can_write_while_ddl_waits() {
    let shop = Shop::start(Kind::Pg15).await;
    let (migrator, app) = (&mut pooled(&shop).await, &mut pooled(&shop).await);
    for ddl in ["ALTER TABLE t ALTER id TYPE BIGINT", "BEGIN; ALTER TABLE t DROP s; COMMIT"] {
        let xid = undecided(app, "BEGIN; SELECT v FROM t").await;
        let order = async {
            tokio::time::sleep(Duration::from_millis(700)).await;
            tagged(app, &xid, "UPDATE t SET v = 11 WHERE id = 1; COMMIT").await;
            run(app, &format!("SELECT atone_rollback('{xid}')")).await
        };
        assert_eq!(tokio::join!(run(migrator, ddl), order).1, "rolled_back", "{ddl}");
    }
    assert_eq!(shop.totals().await, "2 30");
}

/// Each order writes two tables, in two local transactions and in the opposite order of the migrations.
#[tokio::test]
#[ignore = "extended tier"]
async fn postgres_migrations_of_several_statements_pass_steady_orders() {
    for kind in kinds().into_iter().filter(|kind| kind.is_postgres()) {
        let shop = Shop::start(kind).await;
        let migrator = &mut pooled(&shop).await;
        let setup = "INSERT INTO t (id, v) SELECT generate_series(100, 107), 0; CREATE TYPE phase AS ENUM ('new'); \
            CREATE TABLE sale (id INT, day INT DEFAULT 0, state phase DEFAULT NULL, PRIMARY KEY (id, day)) PARTITION BY LIST (day); \
            CREATE TABLE day0 PARTITION OF sale FOR VALUES IN (0); CREATE TABLE day1 PARTITION OF sale FOR VALUES IN (1); \
            CREATE FUNCTION rotate(d INT) RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE format('DROP TABLE day%s', d);\
            EXECUTE format('CREATE TABLE day%s PARTITION OF sale FOR VALUES IN (%s)', d + 1, d + 1);END$$";
        run(migrator, setup).await;
        let traffic = Traffic::new(&shop, 3, |writer, round| {
            let (sale, row) = (round * WRITERS + writer, 100 + writer);
            format!(
                "INSERT INTO sale (id, state) VALUES ({sale}, 'new'); UPDATE t SET v = v + 1 WHERE id = {row}"
            )
        });
        let migrate = async {
            for round in 1..=tier::pick(2, 10) {
                for migration in [
                    format!(
                        "BEGIN; ALTER TABLE t ALTER s SET DEFAULT '{round}'; ALTER TABLE sale ALTER day SET DEFAULT 0; COMMIT"
                    ),
                    format!(
                        "BEGIN; ALTER TABLE t ADD a{round} INT; ALTER TABLE sale ADD CHECK (id > -{round}); COMMIT"
                    ),
                    format!(
                        "BEGIN; ALTER TYPE phase RENAME TO old; CREATE TYPE phase AS ENUM ('new', 's{round}'); \
                         ALTER TABLE sale ALTER state DROP DEFAULT, ALTER state TYPE phase USING state::text::phase; DROP TYPE old; COMMIT"
                    ),
                    format!("CREATE UNIQUE INDEX CONCURRENTLY ON t (a{round})"),
                    format!("CREATE TABLE wish{round} (t INT REFERENCES t)"),
                    format!("SELECT rotate({round})"),
                    format!("DROP TABLE wish{round}"),
                ] {
                    run(migrator, &migration).await;
                    traffic.go_on().await;
                }
            }
        };
        let committed = traffic.beside(migrate).await;
        let sums = run(migrator, "SELECT (SELECT count(*) FROM sale), sum(v) - 30 FROM t").await;
        assert_eq!(sums, format!("{committed} {committed}"), "{kind:?}");
    }
}

/// A write that waits on the server has a snapshot, and the index build waits for all older snapshots. So the write must go first,
/// while its table is still closed and already has the new index.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_write_that_has_waited_for_a_concurrent_index_knows_that_index() {
    const WAITERS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
    let shop = Shop::start(Kind::Pg15).await;
    let (holder, writer, admin) =
        (&mut pooled(&shop).await, &mut pooled(&shop).await, &mut shop.admin().await);
    for (column, write) in [
        ("v", "UPDATE t SET v = 21 WHERE id = 2"),
        ("s", "BEGIN; INSERT INTO t (id, v, s) VALUES (3, 30, 'x'); COMMIT"),
    ] {
        let xid = undecided(holder, "UPDATE t SET v = v + 1 WHERE id = 1").await;
        let commit = async {
            until("the index and the write wait on the server", async || {
                Some(run(admin, WAITERS).await).filter(|count| count == "2").ok_or("not yet")
            })
            .await;
            // This renews the proxy's description of the table, which lacks the index.
            tagged(holder, &xid, "UPDATE t SET v = v - 1 WHERE id = 1").await;
            run(holder, &format!("SELECT atone_commit('{xid}')")).await;
        };
        let write_and_undo = async {
            let xid = undecided(writer, write).await;
            assert_eq!(run(writer, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
        };
        let ddl = format!("CREATE UNIQUE INDEX CONCURRENTLY ON t ({column})");
        behind(&shop, &xid, &ddl, async { tokio::join!(commit, write_and_undo).0 }).await;
        assert_eq!(shop.totals().await, "2 30", "{write}");
    }
}

/// It has more rows than it could reserve, and cannot run again in its transaction.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_backfill_passes_steady_orders() {
    // The writers wait only 5 s for a backfill. Beside other tests, it can take longer.
    let _alone = atone_tests::load::run_alone();
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let migrator = &mut pooled(&shop).await;
        let rows = Vec::from_iter((100..11_000).map(|id| format!("({id},0)"))).join(",");
        run(
            &mut shop.direct().await,
            &format!("INSERT INTO t (id, v) VALUES {rows}; CREATE TABLE log (id INT PRIMARY KEY)"),
        )
        .await;
        let traffic = Traffic::new(&shop, 2, |writer, _| {
            format!("UPDATE t SET v = v + 1 WHERE id = {}", 10_900 + writer)
        });
        let backfill = async {
            run(migrator, "BEGIN; INSERT INTO log VALUES (1); UPDATE t SET s = 'x' WHERE s IS NULL; COMMIT")
                .await;
        };
        let committed = traffic.beside(backfill).await;
        let found = run(migrator, "SELECT sum(v) - 30, count(s) FROM t").await;
        assert_eq!(found, format!("{committed} 10902"), "{kind:?}");
    }
}

/// Its children and their parents are more keys than fit into one lock check. The table opens again before its commit.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_large_backfill_waits_only_for_the_parents_that_may_disappear() {
    let shop = Shop::start(Kind::Pg15).await;
    let setup = "INSERT INTO t (id, v) SELECT generate_series(100, 60000), 0; \
        CREATE TABLE child (id INT PRIMARY KEY REFERENCES t)";
    let migrator = &mut pooled(&shop).await;
    let app = &mut pooled(&shop).await;
    run(migrator, setup).await;
    app.enlist(&["t"]).await.unwrap();
    let backfill = "BEGIN; INSERT INTO child SELECT id FROM t";

    // These changes concern none of the children.
    run(migrator, backfill).await;
    let xid = run(app, "SELECT atone_create('order', 600000)").await;
    tagged(app, &xid, "UPDATE t SET v = 11 WHERE id = 1; INSERT INTO t (id, v) VALUES (70000, 0)").await;
    run(migrator, "COMMIT").await;

    // The second backfill gives a child to the undecided parent.
    run(&mut shop.direct().await, "TRUNCATE child").await;
    run(migrator, "SET atone.lock_wait = '300ms'; SET atone.isolation = 'read_uncommitted'").await;
    run(migrator, backfill).await;
    assert_eq!(migrator.query("COMMIT").await.unwrap_err().0, "55P03");
    assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back");
}

/// Runs DDL on `t` that has passed the lock queue and waits for a reader in the database. `write` starts meanwhile.
async fn beside_waiting_ddl(shop: &Shop, ddl: &str, write: impl Future<Output = ()>) {
    let (migrator, reader) = (&mut pooled(shop).await, &mut shop.direct().await);
    run(reader, "BEGIN; SELECT * FROM t").await;
    let release = async {
        // Longer than the head start of additive DDL.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        run(reader, "COMMIT").await
    };
    tokio::join!(run(migrator, ddl), async {
        super::await_blocked(shop, "ALTER").await;
        tokio::join!(write, release)
    });
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_table_stays_closed_while_additive_ddl_waits_for_its_lock() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        let xid = run(app, "SELECT atone_create()").await;
        let write = tagged(app, &xid, "BEGIN; REPLACE INTO t (id, v) VALUES (1, 11); COMMIT");
        beside_waiting_ddl(&shop, "ALTER TABLE t MODIFY v BIGINT FIRST", write).await;
        assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{kind:?}");
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_older_transaction_on_other_tables_waits_for_ddl() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        run(app, "CREATE TABLE log (id INT PRIMARY KEY)").await;
        let xid = undecided(app, "BEGIN; INSERT INTO log VALUES (1)").await;
        let write = tagged(app, &xid, "UPDATE t SET v = 11 WHERE id = 1; COMMIT");
        beside_waiting_ddl(&shop, "ALTER TABLE t DROP s", write).await;
        assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{kind:?}");
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_write_waits_for_ddl_that_queues_before_its_reservation() {
    for kind in Kind::mysql_servers() {
        let mut shop = Shop::start(kind).await;
        shop.proxy.restart_with_hold_at("proxy.after_read_keys").unwrap();
        let app = &mut pooled(&shop).await;
        shop.proxy.hold();
        let migrate = async {
            shop.proxy.await_held(1).await;
            beside_waiting_ddl(&shop, "ALTER TABLE t DROP s", async { shop.proxy.release() }).await;
        };
        let (xid, ()) =
            tokio::join!(undecided(app, "BEGIN; UPDATE t SET v = 11 WHERE v = 10; COMMIT"), migrate);
        assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{kind:?}");
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");
    }
}

/// In MySQL the DDL would hold the parent's lock and wait for the child's, and the INSERT needs the parent's.
#[tokio::test]
#[ignore = "extended tier"]
async fn ddl_on_a_parent_waits_for_an_open_transaction_on_its_child() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        let app = &mut pooled(&shop).await;
        run(app, "CREATE TABLE c (id INT PRIMARY KEY, t INT, FOREIGN KEY (t) REFERENCES t (id)); INSERT INTO c VALUES (1, NULL)").await;
        let xid = undecided(app, "BEGIN; DELETE FROM c WHERE id = 1").await;
        let go_on = async {
            tagged(app, &xid, "INSERT INTO c VALUES (2, 2); COMMIT").await;
            assert_eq!(run(app, &format!("SELECT atone_rollback('{xid}')")).await, "rolled_back", "{kind:?}");
        };
        behind(&shop, &xid, "ALTER TABLE t RENAME COLUMN s TO x", go_on).await;
        assert_eq!(run(app, "SELECT id FROM c").await, "1", "{kind:?}");
    }
}
