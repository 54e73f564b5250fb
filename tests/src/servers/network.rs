//! A private network in which programs have their own addresses and can be partitioned.
//!
//! It consists of Linux network namespaces joined by a bridge. Packets are dropped silently, in one direction or both,
//! and no connection breaks. Nothing is visible outside, and it all disappears with its processes. Creating it needs
//! root.

use crate::{Context, Failure, Result, install};
use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// Set in a process that is already in the private network.
const INSIDE: &str = "ATONE_OWN_NETWORK";
/// A range that is reserved for network tests (RFC 2544).
const PREFIX: &str = "198.18.0";
/// A MAC address that no host has.
const UNUSED_MAC: &str = "02:00:00:00:00:00";

/// Executes this program again in a new network namespace, which has only loopback. Downloads must happen before.
/// Returns false if this user cannot create a namespace.
pub fn enter() -> Result<bool> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(true);
    }

    let trial = unshare().args(["ip", "link", "add", "bridge0", "type", "bridge"]).output();
    if !trial.is_ok_and(|output| output.status.success()) {
        return Ok(false);
    }
    let error = this_program_inside()?.args(std::env::args_os().skip(1)).exec();
    Err(Failure::new(format!("restarting in a private network: {error}")))
}

/// Runs the body of a test in a new network namespace, by starting that test again. Downloads must happen before.
pub async fn isolate(body: impl AsyncFnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        return body().await;
    }
    let test = std::thread::current().name().expect("a test's thread has its name").to_owned();
    let output = this_program_inside()
        .unwrap()
        .args(["--exact", "--include-ignored", &test])
        .output()
        .expect("unshare runs");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--"]);
    command
}

fn this_program_inside() -> Result<Command> {
    let mut command = unshare();
    command
        .args(["sh", "-c", "ip link set lo up && exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().or_fail("this program")?);
    command.env(INSIDE, "yes").env("CARGO_NET_OFFLINE", "true");
    Ok(command)
}

/// A host with its own address.
pub struct Host {
    address: String,
    /// Its network device.
    device: &'static str,
    inside: Inside,
    /// Keeps the namespace alive until this process exits. `None` for this process's own namespace.
    keeper: Option<Child>,
}

/// The network namespace of a process. `None` is this process's own.
#[derive(Clone, Copy)]
pub(super) struct Inside(Option<u32>);

impl Inside {
    /// A command that runs in the namespace.
    pub(super) fn command(self, program: impl AsRef<OsStr>) -> Command {
        let Some(pid) = self.0 else { return Command::new(program) };
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{pid}/ns/net")).arg("--").arg(program);
        command
    }

    fn ip(self, words: &str) -> Result<()> {
        install::run(self.command("ip").args(words.split(' '))).or_fail(format!("ip {words}")).map(drop)
    }
}

impl Host {
    /// Creates the bridge, and returns the host of this process and its children.
    pub fn bridge() -> Result<Self> {
        let inside = Inside(None);
        inside.ip("link add bridge0 type bridge")?;
        inside.ip(&format!("address add {PREFIX}.1/24 dev bridge0"))?;
        inside.ip("link set bridge0 up")?;
        Ok(Self { address: format!("{PREFIX}.1"), device: "bridge0", inside, keeper: None })
    }

    /// Adds a host. `number` is the last part of its address, from 2 to 254.
    pub fn new(number: u8) -> Result<Self> {
        let mut keeper = Command::new("unshare");
        // It exits when our end of the pipe closes.
        keeper.args(["--net", "--", "sh", "-c", "ip link set lo up && echo there && exec cat >&2"]);
        let mut keeper = keeper.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().or_fail("unshare")?;
        let mut output = String::new();
        let out = keeper.stdout.take().or_fail("its output")?;
        BufReader::new(out).read_line(&mut output).or_fail("a namespace")?;
        let (bridge, inside) = (Inside(None), Inside(Some(keeper.id())));
        bridge.ip(&format!("link add host{number} type veth peer name eth0 netns {}", keeper.id()))?;
        bridge.ip(&format!("link set host{number} master bridge0 up"))?;
        inside.ip(&format!("address add {PREFIX}.{number}/24 dev eth0"))?;
        inside.ip("link set eth0 up")?;
        Ok(Self { address: format!("{PREFIX}.{number}"), device: "eth0", inside, keeper: Some(keeper) })
    }

    /// Its address.
    pub fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn inside(&self) -> Inside {
        self.inside
    }

    /// Drops all packets from this host to `other`.
    pub fn block(&self, other: &Self) -> Result<()> {
        let (to, device) = (&other.address, self.device);
        self.inside.ip(&format!("neigh replace {to} lladdr {UNUSED_MAC} dev {device} nud permanent"))
    }

    /// Delivers packets from this host to `other` again.
    pub fn unblock(&self, other: &Self) -> Result<()> {
        self.inside.ip(&format!("neigh del {} dev {}", other.address, self.device))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(mut keeper) = self.keeper.take() {
            // These fail only if it has already exited.
            let _ = (keeper.kill(), keeper.wait());
        }
    }
}
