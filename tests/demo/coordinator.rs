//! Asks the coordinator about the demo's transactions.

use super::{output, servers::Servers};
use atone_tests::{Failure, Result, api, wait};

/// Waits until the transaction has this status and holds no lock.
pub(super) async fn wait_for_status(servers: &Servers, xid: &str, expected: &str) -> Result<()> {
    let (api, deadline) = (servers.coordinator.api(), wait::Deadline::new());
    loop {
        let status = api.status(xid)?;
        if status == expected && api.locks(&format!("xid={xid}"))?.is_empty() {
            return Ok(());
        }
        if deadline.is_over() {
            return Err(Failure::new(format!("{xid} is {status}, expected {expected}")));
        }
        tokio::time::sleep(wait::POLL_INTERVAL).await;
    }
}

/// Waits until no transaction holds a global lock.
pub(super) async fn wait_for_no_locks(servers: &Servers) -> Result<()> {
    let deadline = wait::Deadline::new();
    loop {
        let locks = servers.coordinator.api().locks("")?;
        if locks.is_empty() {
            return Ok(());
        }
        if deadline.is_over() {
            return Err(Failure::new(format!("global locks are still held: {locks:?}")));
        }
        tokio::time::sleep(wait::POLL_INTERVAL).await;
    }
}

/// Runs an `atone` command and shows its output.
pub(super) fn cli(servers: &Servers, args: &[&str]) -> Result<()> {
    let (code, stdout, stderr) = api::run_cli(&servers.cli, &servers.coordinator.url(), args)?;
    let command = format!("atone {}", args.join(" "));
    output::command(&command, &stdout);
    if code == 0 { Ok(()) } else { Err(Failure::new(format!("{command} failed: {stderr}"))) }
}
