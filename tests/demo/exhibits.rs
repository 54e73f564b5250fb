//! What `--keep` leaves for the console: a blocked rollback, a lock with waiters, and some traffic.

use super::servers::Servers;
use super::services::tagged;
use super::shop::SCHEMA;
use super::web::TOO_MANY_STARS;
use atone_tests::api::Api;
use atone_tests::servers::Kind;
use atone_tests::session::Session;
use atone_tests::{Failure, Result};
use std::time::Duration;

/// How long the stocktaking holds its lock before it starts again.
const HOLD: Duration = Duration::from_secs(300);

/// Sets it up. Its background tasks end with the demo.
pub(super) async fn start(servers: &Servers) -> Result<()> {
    let [mariadb, postgres] = servers.proxy_ports();
    let (mut shop, mut depot) = (open(Kind::Maria, mariadb).await?, open(Kind::Pg15, postgres).await?);
    let xid = run(&mut shop, "SELECT atone_create('price change', 600000)").await?;
    run(&mut shop, &tagged(&xid, "UPDATE item SET price = 18.00 WHERE name = 'teapot'")).await?;
    run(&mut depot, &tagged(&xid, "UPDATE parcel SET packed = now() WHERE item = 'teapot'")).await?;
    // This write bypasses the proxy.
    let mut direct = open(Kind::Maria, servers.mariadb.port()).await?;
    run(&mut direct, "UPDATE item SET price = 22.50 WHERE name = 'teapot'").await?;
    run(&mut shop, &format!("SELECT atone_rollback('{xid}')")).await?;

    tokio::spawn(hold_the_lamp(shop));
    tokio::spawn(wait_for_the_lamp(open(Kind::Maria, mariadb).await?));
    let gateway = Api::new(servers.gateway);
    std::thread::spawn(move || {
        for number in 5.. {
            let stars = rand::random_range(1..=TOO_MANY_STARS);
            // A failure shows in the console.
            let _ = gateway.post_text(&format!("/reviews/customer-{number}/{stars}"), "");
            std::thread::sleep(Duration::from_millis(rand::random_range(50..500)));
        }
    });
    Ok(())
}

pub(super) async fn open(kind: Kind, port: u16) -> Result<Session> {
    Session::open(kind, port, if kind.is_postgres() { "public" } else { SCHEMA }).await
}

/// Runs a statement, and returns its first value.
pub(super) async fn run(session: &mut Session, statement: &str) -> Result<String> {
    let rows =
        session.query(statement).await.map_err(|(_, error)| Failure::new(format!("{statement}: {error}")))?;
    Ok(rows.into_iter().flatten().next().unwrap_or_default())
}

/// Ends when the user kills its session.
async fn hold_the_lamp(mut session: Session) -> Result<()> {
    loop {
        let xid = run(&mut session, "SELECT atone_create('stocktaking', 600000)").await?;
        run(&mut session, &tagged(&xid, "UPDATE item SET price = price + 1 WHERE name = 'lamp'")).await?;
        tokio::time::sleep(HOLD).await;
        run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await?;
    }
}

/// Ends when the user kills its session.
async fn wait_for_the_lamp(mut session: Session) -> Result<()> {
    run(&mut session, "SET @atone_lock_wait_ms = 3000").await?;
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let xid = run(&mut session, "SELECT atone_create('discount', 60000)").await?;
        // It usually fails with a lock wait timeout.
        let _ = session.query(&tagged(&xid, "UPDATE item SET price = price - 5 WHERE name = 'lamp'")).await;
        run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await?;
    }
}
