//! Many undecided orders decrease one counter at the same time.

use super::exhibits::{open, run};
use super::servers::Servers;
use super::services::{TIMEOUT_MS, tagged};
use super::{coordinator::wait_for_status, output, shop::verify};
use atone_tests::Result;
use atone_tests::servers::Kind;

pub(super) const DECLARATION: &str =
    "[[database.counter]]\ntable = \"ticket\"\ncolumn = \"n\"\nshared = \"decrease\"";
const BUY: &str = "UPDATE ticket SET n = n - 1 WHERE event = 'concert' AND n > 0 RETURNING n";
const LEFT: &str = "SELECT n FROM ticket";

pub(super) async fn show(servers: &Servers) -> Result<()> {
    output::section("7. Flash sale: 25 buyers want 20 tickets, and none waits for another's payment");
    output::note("The column ticket.n is declared as a counter. Each buyer runs, in a global transaction:");
    output::line(BUY);
    let (mut session, mut orders) = (open(Kind::Pg15, servers.proxy_ports()[1]).await?, Vec::new());
    for _ in 0..25 {
        let xid = run(&mut session, &format!("SELECT atone_create('ticket', {TIMEOUT_MS})")).await?;
        if run(&mut session, &tagged(&xid, BUY)).await?.is_empty() {
            run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await?;
        } else {
            orders.push(xid);
        }
    }
    output::passed(&verify((
        "undecided orders that share the row's lock",
        orders.len().to_string(),
        "20".into(),
    ))?);
    output::note("Every fourth payment fails. Its undo adds 1 back, and leaves the other orders alone.");
    for (number, xid) in orders.iter().enumerate() {
        let (decision, status) =
            if number % 4 == 0 { ("rollback", "rolled_back") } else { ("commit", "committed") };
        run(&mut session, &format!("SELECT atone_{decision}('{xid}')")).await?;
        wait_for_status(servers, xid, status).await?;
    }
    output::passed(&verify(("tickets on sale again", run(&mut session, LEFT).await?, "5".into()))?);
    Ok(())
}
