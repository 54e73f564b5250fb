//! The scenes of the demo, in their order. Each waits for events, so none depends on the speed of the machine.

use super::checkout::{Checkout, Order};
use super::coordinator::{cli, wait_for_no_locks, wait_for_status};
use super::servers::Servers;
use super::shop::Shop;
use super::{exhibits, flash_sale, kinds, output, services, shop, web};
use atone_tests::servers::database::APP;
use atone_tests::{Context, Failure, Result, api};

/// Runs the demo. With `keep`, the servers then stay up until Ctrl-C.
pub(crate) async fn run(keep: bool) -> Result<()> {
    output::title("Atone demo: one transaction across MariaDB and PostgreSQL");
    let servers = step("starting the servers", Servers::start())?;
    let shop = step("creating the tables", Shop::create(&servers).await)?;
    step("the commit", commit(&servers, &shop).await)?;
    step("the rollback", rollback(&servers, &shop).await)?;
    step("the client crash", client_crash(&servers, &shop).await)?;
    step("the retry", retry(&servers, &shop).await)?;
    step("the gateway", gateway(&servers, &shop).await)?;
    step("the kinds of branch", kinds::show(&servers, &shop).await)?;
    step("the flash sale", flash_sale::show(&servers).await)?;
    step("the report", report(&servers, &shop).await)?;
    step("the consistency check", check_consistency(&servers, &shop).await)?;
    if keep {
        keep_running(&servers).await?;
    }
    Ok(())
}

fn step<T>(name: &str, result: Result<T>) -> Result<T> {
    result.map_err(|failure| Failure::new(format!("\nthe demo failed at {name}:\n  {failure}")))
}

async fn commit(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("1. Commit: an order changes both databases");
    shop.show("before").await?;
    let order = Order { customer: "customer-1", item: "teapot", count: 2 };
    let mut checkout = Checkout::start(servers, &order)?;
    let xid = checkout.until_paused()?;
    output::note("Each service has committed locally. Atone holds these global locks until the decision:");
    cli(servers, &["locks", "list"])?;
    checkout.resume()?;
    checkout.expect_status("committed")?;
    shop.show("after").await?;
    wait_for_status(servers, &xid, "committed").await
}

async fn rollback(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("2. Rollback: the last service fails, and Atone undoes the local commits");
    let before = shop.show("before").await?;
    let order = Order { customer: services::UNREACHABLE, item: "lamp", count: 1 };
    let mut checkout = Checkout::start(servers, &order)?;
    let xid = checkout.until_paused()?;
    expect_changed(&before, &shop.show("during").await?)?;
    checkout.resume()?;
    checkout.expect_status("rolled_back")?;
    expect_restored(&before, &shop.show("after").await?)?;
    wait_for_status(servers, &xid, "rolled_back").await?;
    cli(servers, &["tx", "show", &xid])
}

async fn client_crash(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("3. Crash: the client is killed, and Atone rolls its transaction back");
    let before = shop.show("before").await?;
    let order = Order { customer: "customer-3", item: "teapot", count: 3 };
    let mut checkout = Checkout::start(servers, &order)?;
    let xid = checkout.until_paused()?;
    expect_changed(&before, &shop.show("during").await?)?;
    checkout.kill9();
    output::event("checkout", "killed with kill -9 before it could commit or roll back");
    output::note("The checkout is the transaction's owner. Atone gives it 5 s to connect again.");
    wait_for_status(servers, &xid, "rolled_back").await?;
    output::event("atone-tc", &format!("{xid} has lost its owner and was rolled back"));
    expect_restored(&before, &shop.show("after").await?)
}

async fn retry(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("4. Retry: the locks are free, so the next order commits");
    let order = Order { customer: "customer-3", item: "lamp", count: 1 };
    let mut checkout = Checkout::start(servers, &order)?;
    let xid = checkout.until_paused()?;
    checkout.resume()?;
    checkout.expect_status("committed")?;
    shop.show("after").await?;
    output::note("The ids 2 and 3 are not reused, as after any rollback.");
    wait_for_status(servers, &xid, "committed").await
}

async fn gateway(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("5. Gateway: concurrent HTTP requests share a connection pool");
    web::start(servers).await?;
    output::note(
        "The proxy's gateway runs each POST /reviews/* in a global transaction. An error status rolls it back.",
    );
    output::note(&format!("The service has {} pooled connections, and tags its statements:", web::POOL_SIZE));
    output::line(&services::tagged("…", "INSERT INTO review …"));
    let reviews = [5, web::TOO_MANY_STARS, 4, web::TOO_MANY_STARS].into_iter().zip(1..);
    let paths = reviews
        .flat_map(|(stars, n)| [format!("/reviews/customer-{n}/{stars}"), format!("/visits/customer-{n}")]);
    let send = |path: String| {
        let gateway = api::Api::new(servers.gateway);
        tokio::task::spawn_blocking(move || Ok::<_, Failure>((gateway.post_text(&path, "")?.0, path)))
    };
    for request in paths.map(send).collect::<Vec<_>>() {
        let (code, path) = request.await.or_fail("sending a request")??;
        let outcome = match (path.starts_with("/reviews"), code) {
            (true, 201) => "two INSERTs, committed by the gateway",
            (true, 422) => "two INSERTs, rolled back by the gateway",
            (false, 201) => "one INSERT, outside any global transaction",
            _ => return Err(Failure::new(format!("POST {path} returned {code}"))),
        };
        output::event("gateway", &format!("POST {path:<22} {code}  {outcome}"));
    }
    // On a busy machine, the gateway answers before an undo is done.
    wait_for_no_locks(servers).await?;
    output::passed(&shop.check_customers("review", "customer-1, customer-3").await?);
    output::passed(&shop.check_customers("voucher", "customer-1, customer-3").await?);
    output::passed(&shop.check_customers("visit", "customer-1, customer-2, customer-3, customer-4").await?);
    Ok(())
}

async fn report(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("8. Report: a read shows an order only after its commit");
    let before = shop::report(servers, "before").await?;
    let order = Order { customer: "customer-1", item: "teapot", count: 1 };
    let mut checkout = Checkout::start(servers, &order)?;
    let xid = checkout.until_paused()?;
    output::note("The order is in the database, but undecided. The report reads through the proxy.");
    shop.show("during").await?;
    let during = shop::report(servers, "during").await?;
    output::passed(&shop::verify((
        "the report lists only the committed orders",
        during.to_string(),
        before.to_string(),
    ))?);
    checkout.resume()?;
    checkout.expect_status("committed")?;
    let after = shop::report(servers, "after").await?;
    output::passed(&shop::verify((
        "the report now has one more",
        after.to_string(),
        (before + 1).to_string(),
    ))?);
    wait_for_status(servers, &xid, "committed").await
}

async fn check_consistency(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("Consistency check");
    for line in shop.check().await? {
        output::passed(&line);
    }
    wait_for_no_locks(servers).await?;
    output::passed("no global lock is held");
    cli(servers, &["tx", "list", "--limit", "10"])
}

fn expect_changed(before: &[String; 2], during: &[String; 2]) -> Result<()> {
    match before.iter().zip(during).find(|(before, during)| before == during) {
        Some((dump, _)) => Err(Failure::new(format!("this database did not change:\n{dump}"))),
        None => Ok(()),
    }
}

fn expect_restored(before: &[String; 2], after: &[String; 2]) -> Result<()> {
    if let Some((before, after)) = before.iter().zip(after).find(|(before, after)| before != after) {
        return Err(Failure::new(format!("the rows were not restored; before:\n{before}\nafter:\n{after}")));
    }
    output::passed("both databases are restored, byte for byte");
    Ok(())
}

async fn keep_running(servers: &Servers) -> Result<()> {
    step("preparing something to look at", exhibits::start(servers).await)?;
    output::section("The servers stay up until you press Ctrl-C");
    output::event("console", &format!("{}/", servers.coordinator.url()));
    output::note(
        "It shows a blocked rollback to resolve, a lock with a waiter, and traffic through the gateway.",
    );
    let ((user, password), schema) = (APP, shop::SCHEMA);
    let [mariadb_port, postgres_port] = servers.proxy_ports();
    let [mariadb, psql] = [&servers.mariadb, &servers.postgres]
        .map(|server| server.client().get_program().display().to_string());
    output::note("Connect to the databases through the proxy:");
    output::line(&format!(
        "{mariadb} --host=127.0.0.1 --port={mariadb_port} --user={user} --password={password} {schema}"
    ));
    output::line(&format!("{psql} postgres://{user}:{password}@127.0.0.1:{postgres_port}/{schema}"));
    output::note("In MariaDB:     SELECT atone_begin(); UPDATE account SET balance = 0;");
    output::note("In PostgreSQL:  SELECT atone_join('<the xid>'); UPDATE stock SET quantity = 0;");
    output::note("Then in either: SELECT atone_rollback();");
    output::note("Inspect the coordinator:");
    for what in ["top", "locks tree"] {
        output::line(&format!("{} --server {} {what}", servers.cli.display(), servers.coordinator.url()));
    }
    tokio::signal::ctrl_c().await.or_fail("waiting for Ctrl-C")?;
    output::note("Stopping the servers.");
    Ok(())
}
