//! One global transaction with an AT, an XA, a TCC and a message branch. It rolls back, and a second one commits.

use super::coordinator::{cli, wait_for_status};
use super::exhibits::{open, run};
use super::output;
use super::servers::Servers;
use super::services::TIMEOUT_MS;
use super::shop::Shop;
use atone_tests::servers::Kind;
use atone_tests::{Failure, Result};

pub(super) async fn show(servers: &Servers, shop: &Shop) -> Result<()> {
    output::section("6. Four kinds of branch: a club membership with points, a fee and an event");
    output::note(
        "MariaDB has mode = \"auto\". Its table points has a trigger, so that branch is prepared as XA.",
    );
    let xid = join_the_club(servers, "customer-2", "rollback").await?;
    wait_for_status(servers, &xid, "rolled_back").await?;
    expect_calls(servers, "customer-2", &["/payments/cancel"]).await?;
    check_rows(shop, "none").await?;

    let xid = join_the_club(servers, "customer-1", "commit").await?;
    wait_for_status(servers, &xid, "committed").await?;
    expect_calls(servers, "customer-1", &["/events", "/payments/confirm"]).await?;
    check_rows(shop, "customer-1").await?;
    cli(servers, &["tx", "show", &xid])
}

/// Runs the four branches and the decision. Returns the xid.
async fn join_the_club(servers: &Servers, customer: &str, decision: &str) -> Result<String> {
    let [mariadb, postgres] = servers.proxy_ports();
    let mut sessions = [open(Kind::Maria, mariadb).await?, open(Kind::Pg15, postgres).await?];
    let xid = run(&mut sessions[0], &format!("SELECT atone_begin('membership', {TIMEOUT_MS})")).await?;
    run(&mut sessions[1], &format!("SELECT atone_join('{xid}')")).await?;
    for (kind, session, statement) in [
        ("AT in PostgreSQL", 1, format!("INSERT INTO member VALUES ('{customer}')")),
        ("XA in MariaDB", 0, format!("INSERT INTO points VALUES ('{customer}', 100)")),
        ("TCC", 0, format!("SELECT atone_tcc('payments', '/confirm', '/cancel', '{customer}')")),
        ("message", 1, format!("SELECT atone_publish('events', 'members', '{customer}')")),
        ("decision", 0, format!("SELECT atone_{decision}()")),
    ] {
        output::event(kind, &statement);
        run(&mut sessions[session], &statement).await?;
    }
    Ok(xid)
}

/// Checks that the coordinator has called exactly these paths for a customer.
async fn expect_calls(servers: &Servers, customer: &str, expected: &[&str]) -> Result<()> {
    for path in expected {
        servers.target.until(path, 1).await;
    }
    let calls = servers.target.calls("/").into_iter().filter(|call| call.body == customer);
    let paths = std::collections::BTreeSet::from_iter(calls.map(|call| call.path));
    if !paths.iter().eq(expected) {
        return Err(Failure::new(format!("the calls for {customer} were {paths:?}, expected {expected:?}")));
    }
    output::passed(&format!("the calls for {customer}: {}", expected.join(", ")));
    Ok(())
}

async fn check_rows(shop: &Shop, expected: &str) -> Result<()> {
    output::passed(&shop.check_members(expected).await?);
    for table in ["points", "points_log"] {
        output::passed(&shop.check_customers(table, expected).await?);
    }
    Ok(())
}
