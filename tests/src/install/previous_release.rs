//! The programs of the previous release, built from this repository's history.

use super::{once, remove_dir, run, step};
use crate::servers::binaries::{Profile, binaries, cargo, workspace};
use crate::{Context, Failure, Result};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The commit from which a rolling upgrade must work: release 0.7.0.
const COMMIT: &str = "acf3fada66e2f0f5790cdbd9b7ff1b233dd8dbb8";
const PROGRAMS: [&str; 2] = ["atone-proxy", "atone-tc"];

/// The directory with that release's `atone-proxy` and `atone-tc`. The first call builds them.
pub fn previous_release() -> Result<PathBuf> {
    once(&format!("atone-{COMMIT}"), |directory| {
        let source = directory.join("source");
        check_out(&source)?;
        step(&format!("building the previous release, commit {COMMIT}"));
        let built = build(&source)?;
        for program in PROGRAMS {
            // A write handle in this process could leak into a concurrent fork, and make the program "busy".
            run(Command::new("cp").arg(built.join(program)).arg(directory))?;
        }
        remove_dir(&source)
    })
}

fn check_out(source: &Path) -> Result<()> {
    fs::create_dir(source).or_fail(source.display())?;
    let archive = source.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(workspace()).args(["archive", COMMIT, "--output"]).arg(&archive);
    run(&mut git).map_err(|error| {
        Failure::new(format!(
            "cannot read commit {COMMIT}, the previous release. This test needs a git clone with that commit; \
             in a shallow one, run `git fetch --unshallow`. {error}"
        ))
    })?;
    run(Command::new("tar").current_dir(source).args(["--extract", "--file"]).arg(archive)).map(drop)
}

/// Returns the directory of the programs.
fn build(source: &Path) -> Result<PathBuf> {
    let own = binaries(Profile::Debug)?.atone;
    let own_target = own.ancestors().nth(2).or_fail("a program is in its profile's directory")?;
    let mut command = cargo();
    command.current_dir(source).args(["build", "--locked", "--target-dir=target"]);
    command.args(PROGRAMS.map(|program| format!("--bin={program}")));
    // With the features that `--examples` selects, cargo reuses the dependencies that both releases share.
    command.arg("--examples").env("CARGO_BUILD_BUILD_DIR", own_target).env("CARGO_INCREMENTAL", "0");
    run(&mut command).or_fail("building the previous release")?;
    Ok(source.join("target/debug"))
}
