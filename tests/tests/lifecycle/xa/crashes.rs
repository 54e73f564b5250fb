//! Nothing stays prepared after a crash at any step.

use super::Setup;
use crate::deployment::{admin, run};
use atone_tests::api::atone;
use atone_tests::servers::Proxy;
use atone_tests::wait;

const WRITE: &str = "UPDATE t SET v = v + 1";

pub(crate) async fn check(setup: &mut Setup) {
    let mut proxy = setup.proxy("xa");
    the_proxy_dies(setup, &mut proxy).await;
    a_prepare_comes_after_the_rollback(setup, &mut proxy).await;
    the_sweep_finishes_only_our_own(setup, &mut proxy).await;
    a_commit_by_hand_blocks_the_rollback(setup, &proxy).await;
    if atone_tests::tier::pick(false, true) {
        the_database_dies(setup, &proxy).await;
    }
}

async fn until_status(setup: &Setup, xid: &str, expected: &str) {
    wait::until(&format!("{xid} is {expected}"), async || {
        let status = setup.coordinator.api().status(xid).unwrap();
        if status == expected { Ok(()) } else { Err(status) }
    })
    .await;
}

/// The proxy that restarts knows nothing of the branch.
async fn the_proxy_dies(setup: &mut Setup, proxy: &mut Proxy) {
    for (point, commit, outcome) in [
        ("before_local_commit", true, "rolled_back"),
        ("after_local_commit", true, "committed"),
        ("after_local_commit", false, "rolled_back"),
        ("before_xa_finish", true, "committed"),
        ("after_xa_finish", true, "committed"),
        ("after_xa_finish", false, "rolled_back"),
    ] {
        proxy.restart_with(&format!("proxy.{point}=abort")).unwrap();
        let mut session = setup.session(proxy).await;
        let xid = run(&mut session, "SELECT atone_begin()").await;
        assert_eq!(session.query(WRITE).await.is_ok(), point.ends_with("finish"), "{point}");
        let (api, decided) = (setup.coordinator.api(), xid.clone());
        let decision = std::thread::spawn(move || {
            // Without a proxy, the first attempt of a commit may find no outcome in time.
            let decide = || if commit { api.commit(&decided) } else { api.rollback(&decided) };
            while decide().is_ok_and(|(code, _)| code == 503) {}
        });
        proxy.wait_for_end().unwrap();
        proxy.restart().unwrap();
        decision.join().unwrap();
        until_status(setup, &xid, outcome).await;
        setup.until_finished().await;
        assert_eq!(setup.values().await, if outcome == "committed" { "11 21" } else { "10 20" }, "{point}");
        setup.reset().await;
    }
}

async fn a_prepare_comes_after_the_rollback(setup: &mut Setup, proxy: &mut Proxy) {
    proxy.restart_with("proxy.before_local_commit=pause:1000").unwrap();
    let mut session = setup.session(proxy).await;
    let xid = run(&mut session, "SELECT atone_begin()").await;
    let write = tokio::spawn(async move { session.query(WRITE).await });
    wait::until(
        "the branch is registered",
        async || if setup.kinds(&xid) == "xa" { Ok(()) } else { Err(()) },
    )
    .await;
    setup.coordinator.api().rollback(&xid).unwrap();
    // It fails, unless this machine was too slow to roll back during the pause.
    let _ = write.await.unwrap();
    until_status(setup, &xid, "rolled_back").await;
    assert_eq!((setup.prepared().await.len(), setup.values().await.as_str()), (0, "10 20"));
}

/// A failover can bring back a branch that was finished. Here it is prepared again by hand.
async fn the_sweep_finishes_only_our_own(setup: &mut Setup, proxy: &mut Proxy) {
    proxy.restart().unwrap();
    let (mut session, mut names) = (setup.session(proxy).await, Vec::new());
    for decision in ["commit", "rollback"] {
        run(&mut session, &format!("SELECT atone_begin(); {WRITE}")).await;
        names.extend(setup.prepared().await);
        run(&mut session, &format!("SELECT atone_{decision}()")).await;
        setup.until_finished().await;
    }
    let foreign = format!("{}x", &names[0][..63]);
    for (name, id) in [&foreign, &names[0], &names[1]].into_iter().zip(3..) {
        let insert = format!("INSERT INTO shop.t VALUES ({id}, {id})");
        let prepare = match setup.kind.is_postgres() {
            true => format!("BEGIN; {insert}; PREPARE TRANSACTION '{name}'"),
            false => format!("XA START '{name}'; {insert}; XA END '{name}'; XA PREPARE '{name}'"),
        };
        run(&mut admin(&setup.database).await, &prepare).await;
    }
    wait::until("only the foreign transaction is prepared", async || {
        let prepared = setup.prepared().await;
        if prepared == [foreign.as_str()] { Ok(()) } else { Err(prepared) }
    })
    .await;
    assert_eq!(setup.values().await, "11 21 4");
    finish_by_hand(setup, "ROLLBACK", &foreign).await;
    setup.reset().await;
}

async fn finish_by_hand(setup: &mut Setup, verb: &str, name: &str) {
    let sql = if setup.kind.is_postgres() {
        format!("{verb} PREPARED '{name}'")
    } else {
        format!("XA {verb} '{name}'")
    };
    run(&mut setup.direct, &sql).await;
}

async fn a_commit_by_hand_blocks_the_rollback(setup: &mut Setup, proxy: &Proxy) {
    let mut session = setup.session(proxy).await;
    let xid = run(&mut session, "SELECT atone_begin()").await;
    run(&mut session, WRITE).await;
    let name = setup.prepared().await.remove(0);
    finish_by_hand(setup, "COMMIT", &name).await;
    setup.coordinator.api().rollback(&xid).unwrap();
    until_status(setup, &xid, "blocked").await;
    let branch = name.split('-').nth(1).unwrap();
    let resolve =
        ["tx", "resolve", &xid, "--branch", branch, "--give-up", "--reason", "corrected", "--by", "test"];
    let (code, out, error) = atone(&setup.coordinator.url(), &resolve).unwrap();
    assert_eq!(code, 0, "{out}{error}");
    until_status(setup, &xid, "rolled_back").await;
    setup.until_finished().await;
    setup.reset().await;
}

async fn the_database_dies(setup: &mut Setup, proxy: &Proxy) {
    if !setup.kind.is_postgres() {
        run(&mut setup.direct, "SET GLOBAL innodb_flush_log_at_trx_commit = 1").await;
    }
    let mut session = setup.session(proxy).await;
    let xid = run(&mut session, "SELECT atone_begin('crash', 600000)").await;
    run(&mut session, WRITE).await;
    setup.database.kill9();
    setup.database.restart().unwrap();
    setup.direct = admin(&setup.database).await;
    wait::until("it commits", async || match setup.coordinator.api().commit(&xid) {
        Ok((200, _)) => Ok(()),
        other => Err(other),
    })
    .await;
    setup.until_finished().await;
    assert_eq!(setup.values().await, "11 21");
}
