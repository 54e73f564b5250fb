//! A small loop-mounted disk that can be made full or slow.

use atone_tests::api::run_cli;
use atone_tests::servers::Coordinator;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::{Context, Result, install};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// A sparse image, large enough that it is full only when a fault fills it.
const MAKE: &str = "truncate --size 1G image && mkfs.ext4 -q -m 0 -N 1024 -J size=4 image \
    && mkdir disk && mount -o loop image disk";

/// Both commands are expected to fail when the disk is full.
const FILL: &str = "fallocate --length 1G disk/filler; ! cat /dev/zero >> disk/filler";

/// The length of one stall.
const STALL_MS: u128 = 300;

/// Freezes the file system repeatedly. It runs in its own process group and must outlive a kill of the test, because
/// processes that wait for a frozen disk cannot be killed.
const STALLS: &str = "for time in $(seq $1); do \
    fsfreeze --freeze disk && { sleep $2; fsfreeze --unfreeze disk; } || exit 1; sleep 0.02; done";

/// Copies what a power cut would leave: the disk image without the page cache.
const CUT: &str = "cp --sparse=always image left";
const AGAIN: &str = "umount disk && mv left image && mount -o loop image disk";

/// The transactions that are acknowledged before the power cut.
const ACKNOWLEDGED: usize = 30;

/// The disk.
pub(crate) struct Disk(TempDir);

/// Checks that everything a coordinator acknowledged is on disk, before any background writeback could put it there.
pub(crate) fn check_durability(profile: Profile) -> Result<()> {
    let Some(disk) = Disk::mount()? else { return Ok(()) };
    let (mut coordinator, _way) = Coordinator::joining(profile, Some(&disk.data()))?;
    let (code, _, error) = run_cli(&binaries(profile)?.atone, &coordinator.url(), &["cluster", "init"])?;
    (code == 0).then_some(()).or_fail(error)?;
    let api = coordinator.api();
    let begun =
        (0..ACKNOWLEDGED).map(|_| api.begin("before a power cut", 600_000)).collect::<Result<Vec<_>>>()?;
    disk.run(CUT)?;
    coordinator.kill9();
    disk.run(AGAIN)?;
    coordinator.restart()?;
    for xid in begun {
        let status = api.status(&xid)?;
        (status == "active").then_some(()).or_fail(format!("{xid} was acknowledged, but is {status}"))?;
    }
    Ok(())
}

impl Disk {
    /// Returns `None` if this user cannot mount a disk.
    pub(crate) fn mount() -> Result<Option<Self>> {
        let place = TempDir::new("disk")?;
        let mounted = Command::new("sh").args(["-c", MAKE]).current_dir(place.path()).output();
        Ok(mounted.is_ok_and(|output| output.status.success()).then_some(Self(place)))
    }

    fn run(&self, script: &str) -> Result<()> {
        install::run(Command::new("sh").args(["-c", script]).current_dir(self.0.path())).map(drop)
    }

    /// The path for a data directory on it.
    pub(crate) fn data(&self) -> PathBuf {
        self.0.join("disk/data")
    }

    /// Fills the disk.
    pub(crate) fn fill(&self) -> Result<()> {
        self.run(FILL)
    }

    pub(crate) fn clear(&self) -> Result<()> {
        std::fs::remove_file(self.0.join("disk/filler")).or_fail("the filler")
    }

    /// Stalls flushes for this long.
    pub(crate) async fn stall(&self, duration: Duration) -> Result<()> {
        let times = (duration.as_millis() / STALL_MS).max(1).to_string();
        let seconds = format!("0.{STALL_MS}");
        let mut stalls = tokio::process::Command::new("sh");
        stalls.args(["-c", STALLS, "sh", &times, &seconds]).current_dir(self.0.path()).process_group(0);
        let status = stalls.status().await.or_fail("sh")?;
        status.success().then_some(()).or_fail("the disk cannot be frozen")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let disk = self.0.join("disk");
        // Needed only without a private mount namespace.
        let _ = install::run(Command::new("umount").arg("--lazy").arg(disk));
    }
}
