//! A simulated disk: it has latency, can fail, and loses unsynced writes in a crash.

use crate::environment::{Env, while_alive};
use atone_tc_server::parts::{Disk, Writer};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const BLOCK: usize = 1024;

/// One machine's disk, until the machine crashes.
pub(crate) struct SimulatedDisk {
    env: Arc<Env>,
    alive: CancellationToken,
    full: Arc<AtomicBool>,
    slow: Arc<AtomicBool>,
}

impl SimulatedDisk {
    pub(crate) fn new(env: Arc<Env>, alive: CancellationToken) -> Self {
        Self { env, alive, full: Arc::default(), slow: Arc::default() }
    }

    /// The next write fails.
    pub(crate) fn fill(&self) {
        self.full.store(true, Ordering::Relaxed);
    }

    /// While set, each write takes hundreds of milliseconds.
    pub(crate) fn slow(&self, slow: bool) {
        self.slow.store(slow, Ordering::Relaxed);
    }
}

impl Disk for SimulatedDisk {
    fn write(&self, mut writer: Writer) -> io::Result<()> {
        let (env, alive) = (Arc::clone(&self.env), self.alive.clone());
        let (full, slow) = (Arc::clone(&self.full), Arc::clone(&self.slow));
        let write = async move {
            while let Some(batch) = writer.next().await {
                let slow = slow.load(Ordering::Relaxed) && !env.faults_stopped();
                sleep(if slow { env.ms(50..700) } else { env.ms(0..4) }).await;
                let more = match full.load(Ordering::Relaxed) {
                    true => writer.fail(batch, &io::Error::from(io::ErrorKind::StorageFull)),
                    false => writer.write(batch),
                };
                if !more {
                    return;
                }
            }
        };
        tokio::spawn(async move { while_alive(&alive, write).await });
        Ok(())
    }

    /// Runs inline, because a thread would make runs nondeterministic.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        if !self.alive.is_cancelled() {
            work();
        }
    }
}

/// Simulates a crash: the preallocated zeros after the log's end are lost, and a torn, unacknowledged write may follow.
pub(crate) fn cut(env: &Env, directory: &Path) -> io::Result<()> {
    // A node that waits to join has no log.
    if !directory.join("log").exists() {
        return Ok(());
    }
    let files = std::fs::read_dir(directory.join("log"))?.collect::<io::Result<Vec<_>>>()?;
    let Some(newest) = files.iter().map(std::fs::DirEntry::path).max() else { return Ok(()) };
    let bytes = std::fs::read(&newest)?;
    let is_zero = |block: &[u8]| *block == [0; BLOCK][..block.len()];
    // A frame may end with zeros, which must stay.
    let end =
        bytes.chunks(BLOCK).rposition(|block| !is_zero(block)).map_or(0, |last| (last + 1) * BLOCK + 16);
    let file = std::fs::OpenOptions::new().write(true).open(&newest)?;
    file.set_len(end as u64)?;
    if env.faults_stopped() || !env.with_percent(30) {
        return Ok(());
    }
    let torn: Vec<u8> = (0..env.random(1..200)).map(|_| env.random(1..=u8::MAX)).collect();
    file.write_all_at(&torn, end as u64)
}

/// The downtime of a machine.
pub(crate) fn reboot(env: &Env) -> Duration {
    env.ms(50..3_000)
}
