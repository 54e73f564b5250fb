//! What a proxy with one local write a second sends to PostgreSQL of its own accord.

use atone_tests::bench::lab::{Server, proxy, run};
use atone_tests::bench::work::create_tables;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Durability, Kind};
use atone_tests::session::Session;
use atone_tests::{Context, Result};
use std::time::Duration;

const KIND: Kind = Kind::Pg18;
const WRITE: &str = "UPDATE account SET v = v + 1 WHERE id = 1";
/// The time after the last global transaction in which a proxy still counts as used.
const SETTLE: Duration = Duration::from_secs(5);
const SECONDS: usize = 60;

/// The logins and statements in a minute, beyond the application's own.
pub(crate) async fn in_a_minute(profile: Profile) -> Result<(usize, usize)> {
    let mut server =
        Server::start_with(KIND, Durability::Full, &["log_connections=on", "log_statement=all"]).await?;
    create_tables(&mut server).await?;
    let proxy = proxy(profile, [&server])?;
    let session = &mut Session::open(KIND, proxy.port_of(&server.name()), "shop").await?;
    // A global write enlists the table, so that the proxy checks the local writes.
    for sql in ["SELECT atone_begin()", WRITE, "SELECT atone_commit()"] {
        run(session, sql).await?;
    }
    tokio::time::sleep(SETTLE).await;

    let log = || std::fs::read_to_string(server.database.dir().join("log")).or_fail("the server's log");
    let before = log()?.len();
    for _ in 0..SECONDS {
        run(session, WRITE).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let logged = log()?.split_off(before);
    let count = |text: &str| logged.matches(text).count();
    Ok((count("connection authorized"), count("LOG:  statement") + count("LOG:  execute") - SECONDS))
}
