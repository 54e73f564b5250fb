//! Runs the checkout program as a child process, and prints its output and that of its services.

use super::output;
use super::servers::Servers;
use atone_tests::{Context, Failure, Result};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

pub(super) struct Order<'a> {
    pub customer: &'a str,
    pub item: &'a str,
    pub count: u32,
}

/// Precedes the xid in the checkout's output.
pub(super) const BEGAN: &str = "began global transaction ";

/// The checkout prints this when both databases have changed. It then waits for a line on stdin.
pub(super) const PAUSED: &str = "paused";

/// Precedes the final status in the checkout's output.
pub(super) const ENDED: &str = "the transaction is ";

/// A running checkout program.
pub(super) struct Checkout {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl Checkout {
    pub(crate) fn start(servers: &Servers, order: &Order<'_>) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe().or_fail("finding this program")?);
        command.arg("checkout").args(servers.proxy_ports().map(|port| port.to_string()));
        command.args([order.customer, order.item, &order.count.to_string()]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().or_fail("starting the checkout")?;
        let stdin = child.stdin.take().or_fail("the checkout has no stdin")?;
        let stdout = BufReader::new(child.stdout.take().or_fail("the checkout has no stdout")?);
        Ok(Self { child, stdin, stdout })
    }

    /// The next line as program name and message, or `None` at the end of the output.
    fn next(&mut self) -> Result<Option<(String, String)>> {
        let mut line = String::new();
        self.stdout.read_line(&mut line).or_fail("reading the checkout's output")?;
        Ok(line.trim_end().split_once(": ").map(|(who, what)| (who.to_owned(), what.to_owned())))
    }

    /// Prints the output until the checkout pauses, and returns the xid.
    pub(crate) fn until_paused(&mut self) -> Result<String> {
        let mut xid = None;
        while let Some((who, what)) = self.next()? {
            if what == PAUSED {
                return xid.or_fail("the checkout printed no xid");
            }
            xid = xid.or_else(|| what.strip_prefix(BEGAN).map(str::to_owned));
            output::event(&who, &what);
        }
        Err(Failure::new("the checkout exited before it paused"))
    }

    pub(crate) fn resume(&mut self) -> Result<()> {
        writeln!(self.stdin).or_fail("resuming the checkout")
    }

    /// Prints the remaining output, and checks the final status.
    pub(crate) fn expect_status(mut self, expected: &str) -> Result<()> {
        let mut status = String::new();
        while let Some((who, what)) = self.next()? {
            if let Some(ended) = what.strip_prefix(ENDED) {
                ended.clone_into(&mut status);
            }
            output::event(&who, &what);
        }
        let exit = self.child.wait().or_fail("waiting for the checkout")?;
        if status == expected && exit.success() {
            return Ok(());
        }
        Err(Failure::new(format!("the transaction is '{status}', expected {expected} ({exit})")))
    }

    pub(crate) fn kill9(&mut self) {
        // These fail only if it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        self.kill9();
    }
}
