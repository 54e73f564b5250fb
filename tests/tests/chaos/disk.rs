//! A small disk of its own, which can be full and slow.

use atone_tests::api::atone;
use atone_tests::servers::Coordinator;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::{Context, Result, install};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// As large as a coordinator may ever need, so that it is full only when it is meant to be. What is not written takes no room.
const MAKE: &str = "truncate --size 1G image && mkfs.ext4 -q -m 0 -N 1024 -J size=4 image \
    && mkdir disk && mount -o loop image disk";

/// Both fail when there is no more room, and that is the point.
const FILL: &str = "fallocate --length 1G disk/filler; ! cat /dev/zero >> disk/filler";

/// For so many milliseconds nothing is written, each time.
const STALL_MS: u128 = 300;

/// Whoever writes or flushes meanwhile waits. It is a process group of its own: the disk must not stay frozen if we are
/// killed, since nobody could end those who wait for it.
const STALLS: &str = "for time in $(seq $1); do \
    fsfreeze --freeze disk && { sleep $2; fsfreeze --unfreeze disk; } || exit 1; sleep 0.02; done";

/// What a power cut leaves: what has reached the disk itself, not what the system keeps in memory for it.
const CUT: &str = "cp --sparse=always image left";
const AGAIN: &str = "umount disk && mv left image && mount -o loop image disk";

/// Transactions that are answered before a power cut.
const ANSWERED: usize = 30;

/// The disk.
pub struct Disk(TempDir);

/// Is all that a coordinator has answered on its disk, where nothing has written it back yet but the coordinator's own syncs?
pub fn keeps_what_was_answered(profile: Profile) -> Result<()> {
    let Some(disk) = Disk::mount()? else { return Ok(()) };
    let (mut coordinator, _way) = Coordinator::joining(profile, Some(&disk.data()))?;
    let (code, _, error) = atone(&coordinator.url(), &["cluster", "init"])?;
    (code == 0).then_some(()).or_fail(error)?;
    let api = coordinator.api();
    let begun =
        (0..ANSWERED).map(|_| api.begin("before a power cut", 600_000)).collect::<Result<Vec<_>>>()?;
    disk.run(CUT)?;
    coordinator.kill9();
    disk.run(AGAIN)?;
    coordinator.restart()?;
    for xid in begun {
        let status = api.status(&xid)?;
        (status == "active").then_some(()).or_fail(format!("{xid} was answered, and is {status}"))?;
    }
    Ok(())
}

impl Disk {
    /// None where this user may not mount one.
    pub fn mount() -> Result<Option<Self>> {
        let place = TempDir::new("disk")?;
        let mounted = Command::new("sh").args(["-c", MAKE]).current_dir(place.path()).output();
        Ok(mounted.is_ok_and(|output| output.status.success()).then_some(Self(place)))
    }

    fn run(&self, script: &str) -> Result<()> {
        install::run(Command::new("sh").args(["-c", script]).current_dir(self.0.path())).map(drop)
    }

    /// A folder on it, which is not there yet.
    pub fn data(&self) -> PathBuf {
        self.0.join("disk/data")
    }

    /// Leaves no room on it.
    pub fn fill(&self) -> Result<()> {
        self.run(FILL)
    }

    pub fn clear(&self) -> Result<()> {
        std::fs::remove_file(self.0.join("disk/filler")).or_fail("the filler")
    }

    /// For so long each flush takes as long as a stall does.
    pub async fn stall(&self, lasts: Duration) -> Result<()> {
        let times = (lasts.as_millis() / STALL_MS).max(1).to_string();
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
        // In a mount namespace of its own it would go by itself.
        let _ = install::run(Command::new("umount").arg("--lazy").arg(disk));
    }
}
