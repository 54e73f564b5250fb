//! Tags that come late: after their transaction's commit, after their statement, or after a locking read.

use crate::{
    lock_waits::Tagged,
    shop::{Shop, run},
};
use atone_tests::postgres::Raw;
use atone_tests::postgres::message::{bind, execute, line, message, parse};
use atone_tests::servers::{Kind, database::APP, postgres::SHOP, round_trips::RoundTripCounter};

const BUMP: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

fn trace(xid: &str) -> String {
    format!("/*tracestate='atone%3D{xid}'*/")
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_write_with_the_trace_of_a_committed_transaction_is_a_local_write() {
    for kind in atone_tests::tier::sample(&[Kind::Maria], &Kind::MYSQL_FAMILY)
        .into_iter()
        .chain(Kind::postgres_versions())
    {
        let mut shop = Shop::start(kind).await;
        shop.proxy.restart_with_hold_at("proxy.before_register").unwrap();
        let (mut request, mut failed, mut job) = (
            Tagged::open(&shop, true).await,
            Tagged::open(&shop, true).await,
            Tagged::open(&shop, false).await,
        );
        failed.decide("rollback").await;
        let (tag, finished) = (trace(&request.xid), if kind.is_postgres() { "25006" } else { "1792" });
        let write = format!("{BUMP} {tag}");
        // The commit overtakes the first write.
        shop.proxy.hold();
        let commit = async {
            shop.proxy.await_held(1).await;
            request.decide("commit").await;
            shop.proxy.release();
        };
        tokio::join!(job.run(&write), commit).0.unwrap();
        job.run(&format!("{write} | BEGIN | SELECT 1 {tag} | {BUMP} | SELECT 1 {tag} | {BUMP} /*baggage='atone.xid%3D{}'*/ | COMMIT", request.xid)).await.unwrap();
        let metrics = shop.proxy.http().get_text("/metrics").unwrap().1;
        assert!(
            metrics
                .lines()
                .any(|line| line.starts_with("atone_proxy_late_writes_total") && line.ends_with(" 4")),
            "{metrics}"
        );
        for refused in [
            format!("/*atone_xid='{}'*/", request.xid),
            trace(&failed.xid),
            trace("01ARZ3NDEKTSV4RRFFQ69G5FAV"),
        ] {
            assert_eq!(
                job.run(&format!("{BUMP} {refused}")).await.unwrap_err().0,
                finished,
                "{kind:?}: {refused}"
            );
        }
        for keys in ["late_writes = \"refuse\"", "require_xid = [\"app\"]"] {
            shop.restart_with(keys);
            assert_eq!(shop.app().await.query(&write).await.unwrap_err().0, finished, "{kind:?}: {keys}");
        }
        assert_eq!(shop.totals().await, "2 34", "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_tag_joins_after_a_semicolon_and_after_a_locking_read() {
    for kind in Kind::postgres_versions() {
        let mut shop = Shop::start(kind).await;
        for keys in ["", "local_writes = \"pass\""] {
            shop.restart_with(keys);
            let mut global = Tagged::open(&shop, true).await;
            let mut raw =
                Raw::connect(shop.proxy.port(kind), APP, SHOP, &[("options", "-c search_path=shop")])
                    .await
                    .unwrap();
            for sql in
                ["BEGIN", "SELECT * FROM t FOR UPDATE", &format!("{BUMP} {}", trace(&global.xid)), "COMMIT"]
            {
                raw.query(sql).await.unwrap();
            }
            for sql in [BUMP, &trace(&global.xid)] {
                raw.send(&[parse("", sql, &[]), bind("", "", &[], &[]), execute("", 0)].concat())
                    .await
                    .unwrap();
            }
            raw.send(&message(b'S', b"")).await.unwrap();
            let reply = line(&raw.until(b'Z').await.unwrap());
            assert_eq!(shop.totals().await, "2 32", "{kind:?}: {keys}: {reply}");
            global.decide("rollback").await;
            assert_eq!(shop.totals().await, "2 30", "{kind:?}: {keys}");
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_job_learns_that_its_request_was_rolled_back() {
    for kind in atone_tests::tier::sample(&[Kind::MySql], &Kind::MYSQL_FAMILY)
        .into_iter()
        .chain(Kind::postgres_versions())
    {
        let mut shop = Shop::start(kind).await;
        shop.proxy.restart_with_hold_at("proxy.before_local_commit").unwrap();
        let (mut request, mut job) = (Tagged::holding(&shop, BUMP).await, Tagged::open(&shop, false).await);
        let (write, finished) =
            (format!("{BUMP} {}", trace(&request.xid)), if kind.is_postgres() { "25006" } else { "1792" });
        job.run(&format!("BEGIN | {write}")).await.unwrap();
        request.decide("rollback").await;
        assert_eq!(job.session.execute(&write).await.unwrap_err().0, finished, "{kind:?}");
        job.run("ROLLBACK | BEGIN").await.unwrap();
        assert_eq!(job.run(&write).await.unwrap_err().0, finished, "{kind:?}");

        // The rollback overtakes the local commit of a registered branch.
        let mut request = Tagged::open(&shop, true).await;
        let write = format!("ROLLBACK | {BUMP} {}", trace(&request.xid));
        shop.proxy.hold();
        let rollback = async {
            shop.proxy.await_held(1).await;
            request.decide("rollback").await;
            shop.proxy.release();
        };
        assert_eq!(tokio::join!(job.run(&write), rollback).0.unwrap_err().0, finished, "{kind:?}");
    }
}

/// A session that has captured a table tries such a write as a branch first.
#[tokio::test]
async fn a_late_write_that_could_be_no_branch_runs_once_as_a_local_write() {
    for kind in Kind::postgres_versions() {
        let mut shop = Shop::start(kind).await;
        let config = std::fs::read_to_string(shop.proxy.config()).unwrap();
        std::fs::write(shop.proxy.config(), format!("max_rows = 1\n{config}")).unwrap();
        shop.proxy.restart().unwrap();
        let mut raw = Raw::connect(shop.proxy.port(kind), APP, SHOP, &[("options", "-c search_path=shop")])
            .await
            .unwrap();
        let mut send = async |sql: String, is_simple: bool| {
            let messages = if is_simple {
                message(b'Q', format!("{sql}\0").as_bytes())
            } else {
                [parse("", &sql, &[]), bind("", "", &[], &[]), execute("", 0), message(b'S', b"")].concat()
            };
            raw.send(&messages).await.unwrap();
            line(&raw.until(b'Z').await.unwrap())
        };
        let too_large = "UPDATE t SET v = v + 1";
        for is_simple in [true, false] {
            // The write is refused while its transaction is active, and has the reply of an untagged one afterwards.
            let mut request = Tagged::open(&shop, false).await;
            request.xid = crate::shop::run(&mut request.session, atone_tests::form::CREATE_NOT_STRICT).await;
            let tag = trace(&request.xid);
            let untagged = send(too_large.to_owned(), is_simple).await;
            let one_row = send(format!("{BUMP} {tag}"), is_simple).await;
            assert_ne!(send(format!("{too_large} {tag}"), is_simple).await, untagged, "{kind:?}");
            send(format!("{BUMP} {tag}"), is_simple).await;
            request.decide("commit").await;
            assert_eq!(send(format!("{too_large} {tag}"), is_simple).await, untagged, "{kind:?}");

            // A committed transaction cannot queue for a global lock.
            let mut request = Tagged::open(&shop, true).await;
            let write = format!("{BUMP} {}", trace(&request.xid));
            send(write.clone(), is_simple).await;
            request.decide("commit").await;
            let mut holder = Tagged::holding(&shop, BUMP).await;
            let (reply, ()) = tokio::join!(send(write, is_simple), holder.roll_back_under_waiter(&shop));
            assert_eq!(reply, one_row, "{kind:?}");
        }
        assert_eq!(shop.totals().await, "2 46", "{kind:?}");
    }
}

#[tokio::test]
async fn a_join_in_a_block_needs_no_round_trip_to_the_database() {
    for kind in Kind::postgres_versions() {
        let mut shop = Shop::start(kind).await;
        let counter = RoundTripCounter::to(shop.database().port()).unwrap();
        shop.restart_at(counter.port(), "");
        let mut request = Tagged::open(&shop, true).await;
        let join = format!("SELECT atone_join_local('{}')", request.xid);
        let (connection, mut app) = counter.open_session(async || shop.app().await).await;
        app.query("BEGIN").await.unwrap();
        let before = counter.of_connection(connection);
        app.query(&join).await.unwrap();
        assert_eq!(counter.of_connection(connection), before, "{kind:?}");
        run(&mut app, &format!("{BUMP}; COMMIT; BEGIN")).await;
        request.decide("rollback").await;
        assert_eq!(shop.totals().await, "2 30", "{kind:?}");

        // A refused join still fails the block.
        assert_eq!(app.query(&join).await.unwrap_err().0, "25006", "{kind:?}");
        assert_eq!(app.query(BUMP).await.unwrap_err().0, "25P02", "{kind:?}");
    }
}
