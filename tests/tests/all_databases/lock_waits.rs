//! With tags and default settings, a session waits for a global lock as it would for a row lock.

use crate::shop::{Shop, run};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::{Rows, ServerError, Session};
use atone_tests::{tier, wait};
use futures_util::future::join_all;

const BUMP: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

fn kinds() -> impl Iterator<Item = Kind> {
    Kind::MYSQL_FAMILY.into_iter().chain(Kind::postgres_versions())
}

/// With this, no timeout ends a wait.
fn longest_wait(kind: Kind) -> &'static str {
    if kind.is_postgres() {
        "SET atone.lock_wait = '600s'"
    } else {
        "SET @atone_lock_wait_ms = 600000, innodb_lock_wait_timeout = 600"
    }
}

/// A connection whose statements carry a tag, unless its xid is empty.
pub(crate) struct Tagged {
    pub session: Session,
    pub xid: String,
}

impl Tagged {
    async fn at(kind: Kind, proxy: &Proxy, global: bool) -> Self {
        let mut session = Session::open_like_driver(kind, proxy.port(kind), "shop").await.unwrap();
        let xid = if global {
            session.query("SELECT atone_create('waits', 600000)").await.unwrap().concat().concat()
        } else {
            String::new()
        };
        Self { session, xid }
    }

    pub(crate) async fn open(shop: &Shop, global: bool) -> Self {
        Self::at(shop.kind, &shop.proxy, global).await
    }

    /// An undecided global transaction that has run these statements.
    pub(crate) async fn holding(shop: &Shop, script: &str) -> Self {
        let mut holder = Self::open(shop, true).await;
        holder.run(script).await.unwrap();
        holder
    }

    pub(crate) fn tagged(&self, sql: &str) -> String {
        if self.xid.is_empty() { sql.to_owned() } else { format!("{sql} /*atone_xid='{}'*/", self.xid) }
    }

    /// Runs statements that are separated by ` | `, and returns the rows of the last.
    pub(crate) async fn run(&mut self, script: &str) -> Result<Rows, ServerError> {
        let mut rows = Rows::new();
        for sql in script.split(" | ") {
            rows = self.session.query(&self.tagged(sql)).await?;
        }
        Ok(rows)
    }

    pub(crate) async fn decide(&mut self, decision: &str) {
        while !self.xid.is_empty()
            && self.session.query(&format!("SELECT atone_{decision}('{}')", self.xid)).await.unwrap()
                == [["rolling_back"]]
        {}
    }

    /// Rolls back as soon as a session waits for it.
    pub(crate) async fn roll_back_under_waiter(&mut self, shop: &Shop) {
        shop.proxy.coordinator_api().await_waiters(&self.xid, 1).await;
        self.decide("rollback").await;
    }
}

async fn value(shop: &Shop, sql: &str) -> String {
    shop.direct().await.query(sql).await.unwrap().concat().join(" ")
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_waiter_outlasts_a_second_write_and_the_undo_of_its_holder() {
    const CONDITIONS: [&str; 5] = [
        "code = 'a'",
        "serial = 7",
        "n < 500 AND code LIKE 'a%'",
        "serial IN (SELECT v - 3 FROM t)",
        "code IN ('a', 'z')",
    ];
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        value(&shop, "CREATE TABLE item (code VARCHAR(9) PRIMARY KEY, serial INT UNIQUE, n INT)").await;
        value(&shop, "INSERT INTO item VALUES ('a', 7, 0), ('b', 8, 0)").await;
        let mut expected = 0;
        for (index, condition) in CONDITIONS.into_iter().enumerate() {
            for variant in (0..16).filter(|variant| tier::is_full() || variant % 5 == index) {
                let [global, block, prepared, reads] = [1, 2, 4, 8].map(|bit| variant & bit != 0);
                let held = "UPDATE item SET n = n + 100 WHERE code = 'a'";
                let (mut holder, mut waiter) =
                    (Tagged::holding(&shop, held).await, Tagged::open(&shop, global).await);
                if block {
                    waiter.run("BEGIN | UPDATE item SET n = 1 - n WHERE code = 'b'").await.unwrap();
                }
                let sql = if reads {
                    format!("SELECT n FROM item WHERE {condition} FOR UPDATE")
                } else {
                    format!("UPDATE item SET n = n + 1 WHERE {condition}")
                };
                let place = format!("{kind:?}, variant {variant}: {sql}");
                let waits = async {
                    let sql = waiter.tagged(&sql);
                    let done = if prepared {
                        waiter.session.execute(&sql).await
                    } else {
                        waiter.session.query(&sql).await.map(drop)
                    };
                    assert_eq!(
                        (done, value(&shop, "SELECT COUNT(*) FROM item WHERE n >= 100").await.as_str()),
                        (Ok(()), "0"),
                        "{place}"
                    );
                };
                let ends = async {
                    shop.proxy.coordinator_api().await_waiters(&holder.xid, 1).await;
                    holder.run(held).await.expect(&place);
                    holder.decide("rollback").await;
                };
                tokio::join!(waits, ends);
                if block {
                    waiter.run("COMMIT").await.expect(&place);
                }
                waiter.decide("commit").await;
                expected += usize::from(!reads);
                assert_eq!(
                    value(&shop, "SELECT n FROM item WHERE code = 'a'").await,
                    expected.to_string(),
                    "{place}"
                );
            }
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_statement_sees_the_rows_as_the_undo_has_left_them() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        for (held, waiting, totals) in [
            ("INSERT INTO t (id, v) VALUES (3, 100)", "INSERT INTO t (id, v) VALUES (3, 1)", "3 31"),
            ("DELETE FROM t WHERE id = 1", BUMP, "3 32"),
            ("UPDATE t SET v = 0 WHERE id = 2", "DELETE FROM t WHERE id = 2 AND v = 20", "2 12"),
        ] {
            let (mut holder, mut waiter) =
                (Tagged::holding(&shop, held).await, Tagged::open(&shop, false).await);
            let script = format!("BEGIN | {waiting} | COMMIT");
            tokio::join!(waiter.run(&script), holder.roll_back_under_waiter(&shop)).0.expect(waiting);
            assert_eq!(shop.totals().await, totals, "{kind:?}: {waiting}");
        }
        // The search for the keys has not fixed the snapshot.
        let (mut holder, mut waiter) =
            (Tagged::holding(&shop, "UPDATE t SET v = v + 100").await, Tagged::open(&shop, false).await);
        let script = "BEGIN | UPDATE t SET s = 'x' WHERE id < 2 | SELECT v FROM t WHERE id = 3";
        assert_eq!(
            tokio::join!(waiter.run(script), holder.roll_back_under_waiter(&shop)).0.unwrap(),
            [["1"]],
            "{kind:?}"
        );
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_autocommit_write_without_a_reservation_runs_again() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        shop.proxy.restart_with("proxy.reserve=fail").unwrap();
        for prepared in [false, true] {
            let (mut holder, mut waiter) = (
                Tagged::holding(&shop, "UPDATE t SET v = 100 WHERE id = 1").await,
                Tagged::open(&shop, true).await,
            );
            let sql = waiter.tagged(BUMP);
            let write = async {
                if prepared {
                    waiter.session.execute(&sql).await
                } else {
                    waiter.session.query(&sql).await.map(drop)
                }
            };
            tokio::join!(write, holder.roll_back_under_waiter(&shop)).0.unwrap();
            waiter.decide("commit").await;
        }
        assert_eq!(shop.totals().await, "2 32", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_sessions_own_timeouts_end_the_wait() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let holder = Tagged::holding(&shop, BUMP).await;
        let cases: &[_] = match kind.is_postgres() {
            true => &[
                ("SET atone.lock_wait = '600s' | SET lock_timeout = 200", "55P03"),
                ("SET atone.lock_wait = '600s' | SET statement_timeout = 1000", "57014"),
            ],
            false => &[("SET @atone_lock_wait_ms = 600000, innodb_lock_wait_timeout = 1", "1205")],
        };
        for (settings, code) in cases {
            let mut waiter = Tagged::open(&shop, false).await;
            waiter
                .run(&format!("{settings} | BEGIN | UPDATE t SET v = v + 1 WHERE id = 2 | SAVEPOINT s"))
                .await
                .unwrap();
            let failed = tokio::time::timeout(wait::TIMEOUT, waiter.run(BUMP)).await.unwrap().unwrap_err();
            assert_eq!(failed.0, *code, "{kind:?}: {failed:?}");
            waiter.run("ROLLBACK TO s | COMMIT").await.unwrap();
        }
        assert_eq!(
            shop.totals().await,
            format!("2 {}", 31 + cases.len()),
            "{kind:?}: only the statement has failed"
        );
        if let Session::Postgres(client) = Tagged::open(&shop, false).await.session {
            let cancel = async {
                shop.proxy.coordinator_api().await_waiters(&holder.xid, 1).await;
                client.cancel_token().cancel_query(tokio_postgres::NoTls).await.unwrap();
            };
            assert_eq!(
                tokio::join!(client.batch_execute(BUMP), cancel).0.unwrap_err().code().unwrap().code(),
                "57014"
            );
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_cycle_of_open_transactions_is_the_databases_own_deadlock() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let other = "UPDATE t SET v = v + 1 WHERE id = 2";
        let patient = longest_wait(kind);
        let (mut global, mut local) = (Tagged::open(&shop, true).await, Tagged::open(&shop, false).await);
        global.run(&format!("{patient} | BEGIN | {BUMP}")).await.unwrap();
        local.run(&format!("{patient} | BEGIN | {other}")).await.unwrap();
        let both = tokio::time::timeout(wait::TIMEOUT, join_all([global.run(other), local.run(BUMP)]))
            .await
            .unwrap();
        let codes: Vec<_> = both.into_iter().filter_map(|result| Some(result.err()?.0)).collect();
        assert_eq!(codes, [if kind.is_postgres() { "40P01" } else { "1213" }], "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_waiter_that_holds_a_gap_which_the_undo_needs_is_the_victim() {
    for kind in atone_tests::tier::sample(&[Kind::Maria], &Kind::MYSQL_FAMILY) {
        let shop = Shop::start(kind).await;
        let (mut holder, mut waiter) = (
            Tagged::holding(&shop, &format!("{BUMP} | DELETE FROM t WHERE id = 2")).await,
            Tagged::open(&shop, false).await,
        );
        waiter.run("SET @atone_lock_wait_ms = 600000, innodb_lock_wait_timeout = 600 | BEGIN | DELETE FROM t WHERE id > 1 AND v < 0").await.unwrap();
        let both = async { tokio::join!(waiter.run(BUMP), holder.roll_back_under_waiter(&shop)).0 };
        assert_eq!(
            tokio::time::timeout(wait::TIMEOUT, both).await.unwrap().unwrap_err().0,
            "1213",
            "{kind:?}"
        );
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");
    }
}

/// The session with the gap wants row 1. Others are ahead of it in that queue, and the first of them waits for the undo of row 2.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_waiter_that_holds_a_gap_passes_those_who_wait_for_the_undo() {
    const BUMP_BOTH: &str = "UPDATE t SET v = v + 1 WHERE id IN (1, 2)";
    for kind in tier::sample(&[Kind::Maria], &Kind::MYSQL_FAMILY) {
        for (writes_ahead, totals) in [(&[BUMP_BOTH][..], "2 33"), (&[BUMP_BOTH, BUMP][..], "2 34")] {
            let shop = Shop::start(kind).await;
            let api = shop.proxy.coordinator_api();
            let mut holder = Tagged::holding(&shop, "DELETE FROM t WHERE id = 2").await;
            let mut with_gap = Tagged::open(&shop, false).await;
            let lock_gap = format!("{} | BEGIN | DELETE FROM t WHERE id > 1 AND v < 0", longest_wait(kind));
            with_gap.run(&lock_gap).await.unwrap();

            // Each writer starts once the one before it waits.
            let mut writers = Vec::new();
            for &write in writes_ahead {
                let mut writer = Tagged::open(&shop, true).await;
                writers.push(tokio::spawn(async move {
                    writer.run(&format!("{} | {write}", longest_wait(kind))).await.unwrap();
                    writer.decide("commit").await;
                }));
                api.await_waiters("", writers.len()).await;
            }
            writers.push(tokio::spawn(async move {
                with_gap.run(&format!("{BUMP} | COMMIT")).await.unwrap();
            }));
            api.await_waiters("", writers.len()).await;

            tokio::time::timeout(wait::TIMEOUT, holder.decide("rollback")).await.expect("the undo ends");
            join_all(writers).await.into_iter().for_each(|ended| ended.expect("no writer fails"));
            assert_eq!(shop.totals().await, totals, "{kind:?}");
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_account_without_rights_neither_waits_nor_keeps_others_waiting() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let grants = match kind.is_postgres() {
            true => "CREATE ROLE guest LOGIN PASSWORD 'x'; GRANT USAGE ON SCHEMA shop TO guest",
            false => {
                "CREATE USER guest IDENTIFIED BY 'x'; CREATE TABLE shop.own (id INT PRIMARY KEY); GRANT ALL ON shop.own TO guest"
            }
        };
        for sql in grants.split("; ") {
            shop.admin().await.query(sql).await.unwrap();
        }
        let mut holder = Tagged::holding(&shop, "UPDATE t SET v = 11 WHERE v < 20").await;
        let mut guest = Session::open_as(("guest", "x"), kind, shop.proxy.port(kind), "shop").await.unwrap();
        for sql in ["UPDATE t SET v = 0 WHERE v < 20", BUMP] {
            guest.query("ROLLBACK").await.unwrap();
            guest.query("BEGIN").await.unwrap();
            assert_eq!(
                guest.query(sql).await.unwrap_err().0,
                if kind.is_postgres() { "42501" } else { "1142" },
                "{kind:?}: {sql}"
            );
        }
        holder.decide("commit").await;
        let patient = longest_wait(kind);
        tokio::time::timeout(wait::TIMEOUT, Tagged::holding(&shop, &format!("{patient} | {BUMP}")))
            .await
            .unwrap();
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_job_claim_gets_the_free_job_when_another_is_rolled_back() {
    const CLAIM: &str = "UPDATE t SET s = 'taken' WHERE id = (SELECT id FROM t WHERE s IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id";
    for kind in Kind::postgres_versions() {
        let shop = Shop::start(kind).await;
        let mut worker = Tagged::open(&shop, false).await;
        worker.run(&format!("CREATE FUNCTION claim() RETURNS int LANGUAGE plpgsql AS $$ DECLARE got int; BEGIN {CLAIM} INTO got; RETURN got; END $$")).await.unwrap();
        for script in [CLAIM, &format!("BEGIN | {CLAIM}"), "SELECT claim()"] {
            let mut holder = Tagged::holding(&shop, "INSERT INTO t (id) VALUES (0)").await;
            assert_eq!(worker.run(script).await.expect(script), [["1"]], "{kind:?}: {script}");
            holder.decide("rollback").await;
            worker.run("COMMIT | UPDATE t SET s = NULL").await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn writers_of_one_row_queue_in_atone_across_proxies() {
    let _alone = tier::pick(false, true).then(atone_tests::load::run_alone);
    for kind in kinds() {
        let (database, coordinator) =
            (Database::lease(kind).unwrap(), Coordinator::start(Profile::Debug).unwrap());
        let proxies =
            [(); 2].map(|()| Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap());
        let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
        Session::open_as(SERVICE, kind, database.port(), home)
            .await
            .unwrap()
            .query(&format!("CREATE SCHEMA shop {owner}"))
            .await
            .unwrap();
        let mut direct = Tagged {
            session: Session::open(kind, database.port(), "shop").await.unwrap(),
            xid: String::new(),
        };
        direct.run("CREATE TABLE t (id INT PRIMARY KEY, v INT) | INSERT INTO t VALUES (1, 0)").await.unwrap();
        let (mut holder, mut writers, count) =
            (Tagged::at(kind, &proxies[0], true).await, Vec::new(), tier::pick(30, 300));
        holder.run(BUMP).await.unwrap();
        let patient = longest_wait(kind);
        for number in 0..count {
            writers.push(Tagged::at(kind, &proxies[number % 2], number % 3 != 0).await);
        }
        let write = async |(number, writer): (usize, &mut Tagged)| {
            writer.run(&format!("{patient} | BEGIN | {BUMP} | COMMIT")).await.unwrap();
            writer.decide(if number % 3 == 1 { "rollback" } else { "commit" }).await;
        };
        let end = async {
            coordinator.api().await_waiters(&holder.xid, count).await;
            direct.run("SELECT v FROM t FOR UPDATE NOWAIT").await.expect("no waiter has the row lock");
            holder.decide("rollback").await;
        };
        tokio::join!(join_all(writers.iter_mut().enumerate().map(write)), end);
        assert_eq!(direct.run("SELECT v FROM t").await.unwrap(), [[(count / 3 * 2).to_string()]], "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_statement_with_a_limit_waits_for_no_other_table_or_row() {
    for kind in Kind::MYSQL_FAMILY {
        let shop = Shop::start(kind).await;
        let mut local = Tagged { session: shop.app().await, xid: String::new() };
        local
            .run("CREATE TABLE `order` (id INT PRIMARY KEY) | CREATE TABLE v (id INT PRIMARY KEY)")
            .await
            .unwrap();
        let mut holder =
            Tagged::holding(&shop, "INSERT INTO `order` VALUES (1) | INSERT INTO v VALUES (1)").await;
        local.run("SET @atone_isolation = 'read_committed' | SELECT id, v FROM t ORDER BY id | UPDATE t SET v = 1 ORDER BY id LIMIT 1").await.unwrap();
        holder.run("UPDATE t SET v = 5 WHERE id = 2").await.unwrap();
        local
            .run(
                "BEGIN | UPDATE t SET v = 2 ORDER BY id LIMIT 1 | COMMIT | DELETE FROM t ORDER BY id LIMIT 1",
            )
            .await
            .unwrap();
        assert_eq!(local.run("DELETE FROM t ORDER BY id LIMIT 1").await.unwrap_err().0, "1205", "{kind:?}");
        assert_eq!(shop.totals().await, "1 5", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_new_child_does_not_hold_up_the_undo_of_its_parent() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        value(
            &shop,
            "CREATE TABLE line (id INT PRIMARY KEY, t_id INT, FOREIGN KEY (t_id) REFERENCES t (id))",
        )
        .await;
        let mut holder = Tagged::holding(&shop, BUMP).await;
        let order = async |id: u32| {
            let script = format!(
                "{} | BEGIN | INSERT INTO line VALUES ({id}, 1) | {BUMP} | COMMIT",
                longest_wait(kind)
            );
            Tagged::holding(&shop, &script).await.decide("commit").await;
        };
        let ends = async {
            shop.proxy.coordinator_api().await_waiters(&holder.xid, 3).await;
            holder.decide("rollback").await;
        };
        tokio::join!(order(1), order(2), order(3), ends);
        assert_eq!(shop.totals().await, "2 33", "{kind:?}");

        // The wait for a parent never ends in an error.
        let _holder = Tagged::holding(&shop, BUMP).await;
        let brief =
            if kind.is_postgres() { "SET atone.lock_wait = 200" } else { "SET @atone_lock_wait_ms = 200" };
        Tagged::holding(&shop, &format!("{brief} | BEGIN | INSERT INTO line VALUES (4, 1) | COMMIT")).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_cascade_does_not_wait_for_a_later_lock_on_another_row() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        value(
            &shop,
            "CREATE TABLE line (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES t (id) ON DELETE CASCADE)",
        )
        .await;
        Tagged::holding(&shop, BUMP).await.decide("commit").await;
        let mut local = Tagged::open(&shop, false).await;
        local.run("BEGIN | DELETE FROM t WHERE id = 2").await.unwrap();
        let _holder = Tagged::holding(&shop, BUMP).await;
        local.run("COMMIT").await.unwrap();
        assert_eq!(shop.totals().await, "1 12", "{kind:?}");
    }
}

/// The write has not run when the undo of its source happens, so that undo is no reason to fail it.
#[tokio::test]
async fn a_write_survives_an_undo_of_its_source_while_it_waits_for_its_row() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        let tables = "CREATE TABLE prices (id int PRIMARY KEY, price int); INSERT INTO prices VALUES (1, 7)";
        run(&mut shop.direct().await, tables).await;
        let on_conflict =
            if kind.is_postgres() { "ON CONFLICT (id) DO UPDATE SET" } else { "ON DUPLICATE KEY UPDATE" };
        let upsert = format!("INSERT INTO t (id, v) SELECT id, price FROM prices {on_conflict} v = 7");
        let update = "UPDATE t SET v = (SELECT max(price) FROM prices) WHERE id = 1";
        for write in [&upsert, update] {
            for script in [write.to_owned(), format!("BEGIN | {write} | COMMIT")] {
                let mut holder = Tagged::holding(&shop, "UPDATE t SET v = 0 WHERE id = 1").await;
                let mut writer = Tagged::open(&shop, false).await;
                let change_source_and_roll_back = async {
                    shop.proxy.coordinator_api().await_waiters(&holder.xid, 1).await;
                    holder.run("UPDATE prices SET price = 99 WHERE id = 1").await.unwrap();
                    holder.decide("rollback").await;
                };
                let (written, ()) = tokio::join!(writer.run(&script), change_source_and_roll_back);
                assert!(written.is_ok(), "{kind:?} {script}: {written:?}");
                assert_eq!(shop.totals().await, "2 27", "{kind:?} {script}");
                run(&mut shop.direct().await, "UPDATE t SET v = 10 WHERE id = 1").await;
            }
        }
    }
}
