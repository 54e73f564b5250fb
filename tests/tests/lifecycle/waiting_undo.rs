//! What an operator sees and does when a direct session is in the way of an undo.

use crate::deployment::{app, create_shop, run, write_undecided};
use crate::modes::until_value;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{api::atone, install, wait};
use std::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_waits_are_listed_and_a_restore_keeps_other_columns() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let database = Database::lease(kind).unwrap();
        let mut direct = create_shop(&database).await;
        run(&mut direct, "ALTER TABLE shop.t ADD note VARCHAR(9)").await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        let cli = |line: &str| atone(&coordinator.url(), &Vec::from_iter(line.split(' '))).unwrap();
        let until_printed = async |line: &str, words: &str| {
            wait::until(words, async || {
                let (_, printed, _) = cli(line);
                if printed.contains(words) { Ok(()) } else { Err(printed) }
            })
            .await
        };
        let mut session = app(kind, proxy.port(kind)).await;
        let xid = write_undecided(&mut session, "UPDATE t SET v = 11 WHERE id = 1").await;
        let waiter =
            tokio::spawn(async move { session.query("SELECT note FROM t WHERE id = 1 FOR UPDATE").await });
        until_printed("sessions list", "SELECT note FROM t").await;
        waiter.abort();

        let own_id = if kind.is_postgres() { "pg_backend_pid()" } else { "CONNECTION_ID()" };
        let holder =
            run(&mut direct, &format!("BEGIN; UPDATE shop.t SET v = 99, note = 'direct'; SELECT {own_id}"))
                .await;
        coordinator.api().rollback(&xid).unwrap();
        until_printed("locks tree", &format!("the undo of {xid} waits: connection {holder} holds")).await;

        run(&mut direct, "COMMIT").await;
        until_printed("tx list --status blocked", &xid).await;
        let (_, shown) = coordinator.api().get(&format!("/v1/transactions/{xid}")).unwrap();
        let branch = shown["branches"][0]["branch"].as_str().unwrap();
        // A container or a cron job has no variable with the user's name.
        let mut resolve = Command::new(binaries(Profile::Debug).unwrap().atone);
        resolve.env_clear().args(["--server", &coordinator.url(), "tx", "resolve", &xid]);
        install::run(resolve.args(["--branch", branch, "--restore", "--reason", "test"])).unwrap();
        let user = install::run(Command::new("id").arg("-un")).unwrap();
        let (_, audit) = coordinator.api().get("/v1/audit").unwrap();
        assert!(audit.to_string().contains(&format!("\"{}\"", user.trim())), "{audit}");
        until_value(&mut direct, "SELECT concat(v, ' ', note) FROM shop.t", "10 direct").await;
    }
}
