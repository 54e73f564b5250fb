//! Real replication under steady transfers: a switchover, an asynchronous failover and a point-in-time restore.
//!
//! After a loss the tests follow `docs/recovery.md`, and the books must then be right.

use crate::lost_commits::{direct, run};
use crate::tellers::Bank;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::patroni::Patroni;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Durability, Forwarder, Kind};
use atone_tests::wait;
use std::os::unix::fs::PermissionsExt;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn patronis_switchover_loses_nothing_and_raises_no_alarm() {
    let mut cluster = Patroni::start().unwrap();
    let mut bank = Bank::open(Kind::Pg15, cluster.await_standby().unwrap()).await;
    for _ in 0..2 {
        bank.await_commits(50).await;
        bank.address.redirect(cluster.switch_over().unwrap());
    }
    bank.close().await;
    assert_eq!(bank.half_done().await, [].into());
    assert!(bank.losses().is_empty());
    bank.check_books().await;
}

/// A primary, and a standby that streams from it through the forwarder.
async fn replicated(kind: Kind) -> (Database, Forwarder, Database) {
    let flags = |id| [id, "--log-bin=binlog", "--gtid-mode=ON", "--enforce-gtid-consistency"];
    let options = if kind.is_postgres() { &[][..] } else { &flags("--server-id=1") };
    let mut primary = Database::start_custom(kind, Durability::Lazy, options).unwrap();
    let link = Forwarder::to(primary.port()).unwrap();
    let ((user, password), port) = (SERVICE, link.port());
    if kind.is_postgres() {
        let source = format!("primary_conninfo=host=127.0.0.1 port={port} user={user} password={password}");
        let standby = primary.fork_with(&[&source], &["standby.signal"]).unwrap();
        return (primary, link, standby);
    }
    let options = [&flags("--server-id=2")[..], &["--relay-log=relay", "--read-only"]].concat();
    let standby = primary.fork_with(&options, &[]).unwrap();
    let source = format!(
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {port}, SOURCE_USER = '{user}', \
         SOURCE_PASSWORD = '{password}', SOURCE_AUTO_POSITION = 1, GET_SOURCE_PUBLIC_KEY = 1; START REPLICA"
    );
    run(&mut direct(&standby).await, &source).await;
    (primary, link, standby)
}

async fn an_asynchronous_failover(kind: Kind) {
    let (mut primary, link, standby) = replicated(kind).await;
    let bank = Bank::open(kind, primary.port()).await;
    let mut admin = direct(&standby).await;
    wait::until("the standby has transfers", async || {
        let rows = admin.query("SELECT 1 FROM shop.entry LIMIT 30").await;
        if rows.as_ref().is_ok_and(|rows| rows.len() == 30) { Ok(()) } else { Err(rows) }
    })
    .await;
    let report = bank.doctor();
    assert!(report.contains("asynchronous"), "{report}");
    link.hold(true);
    bank.await_commits(30).await;
    primary.kill9();
    link.fail_over(primary.port());
    let promotion = match kind.is_postgres() {
        true => "SELECT pg_promote()",
        false => "STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF",
    };
    run(&mut admin, promotion).await;
    bank.address.fail_over(standby.port());
    recover(bank).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn an_asynchronous_failover_of_mysql() {
    an_asynchronous_failover(Kind::MySql).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn an_asynchronous_failover_of_postgres() {
    an_asynchronous_failover(Kind::Pg15).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn a_point_in_time_restore() {
    let archive = TempDir::new("archive").unwrap();
    std::fs::set_permissions(archive.path(), PermissionsExt::from_mode(0o777)).unwrap();
    let wal = archive.path().display();
    let archives =
        ["archive_mode=on", &format!("archive_command=cp %p {wal}/part && mv {wal}/part {wal}/%f")];
    let mut primary = Database::start_with_options(Kind::Pg15, &archives).unwrap();
    // The backup replays the archive as it arrives, up to the restore point.
    let restores = format!("restore_command=cp {wal}/%f %p");
    let options = [&restores, "recovery_target_name=before", "recovery_target_action=promote"];
    let restored = primary.fork_with(&options, &["standby.signal"]).unwrap();
    let (bank, mut admin) = (Bank::open(Kind::Pg15, primary.port()).await, direct(&primary).await);
    bank.await_commits(30).await;
    run(&mut admin, "SELECT pg_create_restore_point('before')").await;
    bank.await_commits(30).await;
    run(&mut admin, "SELECT pg_switch_wal()").await;
    wait::until("the restore is over", async || {
        let recovers = run(&mut direct(&restored).await, "SELECT pg_is_in_recovery()").await;
        if recovers == "f" { Ok(()) } else { Err(recovers) }
    })
    .await;
    primary.kill9();
    bank.address.fail_over(restored.port());
    recover(bank).await;
}

/// Checks that exactly the half-done transfers are listed, repeats their lost parts, and acknowledges the loss.
async fn recover(mut bank: Bank) {
    bank.close().await;
    let half_done = bank.half_done().await;
    assert!(!half_done.is_empty());
    let [loss] = &bank.losses()[..] else { panic!("{half_done:?}: {:?}", bank.losses()) };
    let id = loss["loss"].to_string();
    let loss: serde_json::Value = serde_json::from_str(&bank.cli(&["lost", "show", &id, "--json"])).unwrap();
    let names = loss["lost"].as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned());
    assert_eq!(half_done, names.collect());
    assert!(bank.cli(&["health"]).contains("went back in time"));
    for name in &half_done {
        bank.repeat_credit(name).await;
    }
    bank.cli(&["lost", "ack", &id, "--reason", "reconciled"]);
    assert!(!bank.cli(&["health"]).contains("went back in time"));
    assert_eq!(bank.half_done().await, [].into());
    bank.check_books().await;
}
