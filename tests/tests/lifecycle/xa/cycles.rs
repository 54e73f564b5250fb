//! A deadlock through the row locks of a prepared branch gets a deadlock error, and no timeout.

use super::Setup;
use crate::deployment::{run, section};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;

/// Writes a row, and commits the global transaction if that succeeds. Otherwise it rolls back, and returns the error.
async fn finish(session: &mut Session, xid: &str, id: u32) -> Option<String> {
    let written =
        session.query(&format!("UPDATE t SET v = v + 1 WHERE id = {id} /*atone_xid='{xid}'*/")).await;
    let decision = if written.is_ok() { "commit" } else { "rollback" };
    run(session, &format!("SELECT atone_{decision}('{xid}')")).await;
    written.err().map(|(_, message)| message)
}

async fn one_of_two_is_the_victim(kind: Kind) {
    let mut setup = Setup::new(Database::lease(kind).unwrap()).await;
    let proxies = ["xa", "at"].map(|mode| {
        let section = format!("{}mode = \"{mode}\"\n", section(&setup.database.url()));
        Proxy::start_at(Profile::Debug, Some(&setup.coordinator.grpc()), &[], &section).unwrap()
    });
    let [xa, at] = &proxies;

    // Each transaction writes its own row through one proxy, and then the other's row through the last.
    for (case, [first, second, last]) in [[xa, at, at], [xa, xa, xa], [xa, xa, at]].into_iter().enumerate() {
        let mut xids = Vec::new();
        for (id, proxy) in [(1, first), (2, second)] {
            let mut session = setup.session(proxy).await;
            let xid = run(&mut session, "SELECT atone_create()").await;
            run(&mut session, &format!("UPDATE t SET v = v + 1 WHERE id = {id} /*atone_xid='{xid}'*/")).await;
            xids.push(xid);
        }
        let (mut one, mut other) = (setup.session(last).await, setup.session(last).await);
        let errors = tokio::join!(finish(&mut one, &xids[0], 2), finish(&mut other, &xids[1], 1));
        let errors = Vec::from_iter(errors.0.into_iter().chain(errors.1));
        assert!(
            matches!(&errors[..], [error] if error.contains("deadlock") && !error.contains("timeout")),
            "case {case}: {errors:?}"
        );
        setup.until_finished().await;
        assert_eq!(setup.values().await, "11 21", "case {case}");
        setup.reset().await;
    }
}

#[tokio::test]
async fn on_mariadb() {
    one_of_two_is_the_victim(Kind::Maria).await;
}

#[tokio::test]
async fn on_mysql() {
    one_of_two_is_the_victim(Kind::MySql).await;
}

#[tokio::test]
async fn on_postgres() {
    one_of_two_is_the_victim(Kind::Pg15).await;
}
