//! A database that is down or broken when the proxy starts.

use crate::deployment::{
    admin, app, create_shop, health, port, rollback_works, run, section, start, start_error, until_health,
};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{install, wait};
use std::process::Command;

#[tokio::test]
async fn the_others_are_served_and_it_joins_when_it_is_up() {
    for kinds in [[Kind::Maria, Kind::Pg15], [Kind::Pg15, Kind::Maria]] {
        let [up, mut down] = Database::each(kinds, Database::lease).unwrap();
        let (late, name) = (down.kind(), down.kind().resource());
        create_shop(&up).await;
        create_shop(&down).await;
        down.reboot().unwrap();
        down.kill9();
        assert!(start_error(&section(&down.url())).contains("refused"), "nothing could be served");

        let mut proxy = Proxy::start(Profile::Debug, None, &[&down, &up]).unwrap();
        let mut session = app(up.kind(), proxy.port(up.kind())).await;
        rollback_works(&mut session).await;
        let refusal = Session::open(late, proxy.port(late), "shop").await.err().unwrap().to_string();
        assert!(refusal.contains("cannot be reached"), "{late:?}: {refusal}");
        let page = health(&proxy);
        assert!(page["status"] == "ready" && page["waiting"][name].is_string(), "{page}");
        let metrics = proxy.http().get_text("/metrics").unwrap().1;
        assert!(metrics.contains(&format!("atone_proxy_database_reached{{database=\"{name}\"}} 0")));

        // It does not stand in the way of a reload.
        install::run(Command::new("kill").args(["-s", "HUP", &proxy.pid().unwrap().to_string()])).unwrap();
        wait::until("the reload is done", async || {
            let log = proxy.log();
            if log.contains("reloaded the databases") { Ok(()) } else { Err(log) }
        })
        .await;

        down.restart().unwrap();
        until_health(&proxy, "/waiting", serde_json::json!({})).await;
        rollback_works(&mut app(late, proxy.port(late)).await).await;
        rollback_works(&mut session).await;
        assert!(proxy.stop().unwrap().success());
    }
}

#[tokio::test]
async fn a_broken_database_does_not_stop_the_others() {
    let [good, bad] = Database::each([Kind::Maria, Kind::Pg15], Database::lease).unwrap();
    create_shop(&good).await;
    for (url, cause) in [
        (bad.url().replace(":secret@", ":wrong@"), "password authentication failed"),
        (bad.url() + "_dropped", "does not exist"),
    ] {
        let broken = section(&url).replace("\"shop\"", "\"other\"");
        assert!(start_error(&broken).contains(cause), "nothing could be served");
        let mut proxy = start(&(broken + &section(&good.url()))).unwrap();
        rollback_works(&mut app(Kind::Maria, port(&proxy)).await).await;
        assert!(health(&proxy)["waiting"]["other"].as_str().unwrap().contains(cause));
        // The next proxy has a coordinator of its own.
        assert!(proxy.stop().unwrap().success());
        run(&mut admin(&good).await, "DROP DATABASE atone").await;
    }
}
