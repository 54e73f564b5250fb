//! A disk that takes its time, fails, and loses what was not synced when its machine dies.

use crate::world::{World, while_alive};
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

/// One machine's disk, until that dies.
pub struct SimulatedDisk {
    world: Arc<World>,
    alive: CancellationToken,
    full: Arc<AtomicBool>,
    slow: Arc<AtomicBool>,
}

impl SimulatedDisk {
    pub fn new(world: Arc<World>, alive: CancellationToken) -> Self {
        Self { world, alive, full: Arc::default(), slow: Arc::default() }
    }

    /// The next write fails.
    pub fn fill(&self) {
        self.full.store(true, Ordering::Relaxed);
    }

    /// Each write takes hundreds of milliseconds, or no more.
    pub fn slow(&self, slow: bool) {
        self.slow.store(slow, Ordering::Relaxed);
    }
}

impl Disk for SimulatedDisk {
    fn write(&self, mut writer: Writer) -> io::Result<()> {
        let (world, alive) = (Arc::clone(&self.world), self.alive.clone());
        let (full, slow) = (Arc::clone(&self.full), Arc::clone(&self.slow));
        let write = async move {
            while let Some(batch) = writer.next().await {
                let slow = slow.load(Ordering::Relaxed) && !world.is_calm();
                sleep(if slow { world.ms(50..700) } else { world.ms(0..4) }).await;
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

    /// At once: a thread would make every run another.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        if !self.alive.is_cancelled() {
            work();
        }
    }
}

/// The machine has died: the zeros ahead of the log's end are lost, and perhaps something stands there that was just being written
/// and never acknowledged.
pub fn cut(world: &World, directory: &Path) -> io::Result<()> {
    // One that waits to be taken in has none.
    if !directory.join("log").exists() {
        return Ok(());
    }
    let files = std::fs::read_dir(directory.join("log"))?.collect::<io::Result<Vec<_>>>()?;
    let Some(newest) = files.iter().map(std::fs::DirEntry::path).max() else { return Ok(()) };
    let bytes = std::fs::read(&newest)?;
    let is_zero = |block: &[u8]| *block == [0; BLOCK][..block.len()];
    // A frame may end with zeros of its own: those are not to be hurt.
    let end =
        bytes.chunks(BLOCK).rposition(|block| !is_zero(block)).map_or(0, |last| (last + 1) * BLOCK + 16);
    let file = std::fs::OpenOptions::new().write(true).open(&newest)?;
    file.set_len(end as u64)?;
    if world.is_calm() || !world.now_and_then(30) {
        return Ok(());
    }
    let torn: Vec<u8> = (0..world.any(1..200)).map(|_| world.any(1..=u8::MAX)).collect();
    file.write_all_at(&torn, end as u64)
}

/// How long a machine is away.
pub fn reboot(world: &World) -> Duration {
    world.ms(50..3_000)
}
