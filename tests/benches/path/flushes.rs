//! Gives a coordinator's flushes a chosen delay, through a preloaded library.

use atone_tests::servers::temp_dir::TempDir;
use atone_tests::{Context, Result, install};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Nothing is flushed, so the disk adds no noise. The size of the file `$FLUSH_DELAY` is the delay in microseconds.
const LIBRARY: &str = r#"
#[unsafe(no_mangle)]
extern "C" fn fdatasync(_: i32) -> i32 {
    let size = std::fs::metadata(std::env::var("FLUSH_DELAY").unwrap()).map_or(0, |file| file.len());
    std::thread::sleep(std::time::Duration::from_micros(size));
    0
}
"#;

pub(crate) struct SlowFlushes(TempDir);

impl SlowFlushes {
    /// Builds the library, and a script that runs this program with it.
    pub(crate) fn around(program: &Path) -> Result<Self> {
        let flushes = Self(TempDir::new("flushes")?);
        let [source, library, delay] = ["flush.rs", "flush.so", "delay"].map(|name| flushes.0.join(name));
        fs::write(&source, LIBRARY).or_fail(source.display())?;
        install::run(Command::new("rustc").args(["--crate-type=cdylib", "-o"]).args([&library, &source]))?;
        let script =
            format!("#!/bin/sh\nLD_PRELOAD={library:?} FLUSH_DELAY={delay:?} exec {program:?} \"$@\"\n");
        fs::write(flushes.script(), script).or_fail("the script")?;
        fs::set_permissions(flushes.script(), Permissions::from_mode(0o755)).or_fail("the script")?;
        Ok(flushes)
    }

    pub(crate) fn script(&self) -> PathBuf {
        self.0.join("atone-tc")
    }

    pub(crate) fn delay(&self, delay: Duration) -> Result<()> {
        File::create(self.0.join("delay"))
            .and_then(|file| file.set_len(delay.as_micros() as u64))
            .or_fail("the delay")
    }
}
