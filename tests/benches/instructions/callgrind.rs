//! Runs a program under valgrind's callgrind, and tells callgrind when to count.

use crate::profile::ALLOCATION_FUNCTIONS;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::{Context, Result, install};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// How many callers of an allocation are recorded. The first few are usually in the standard library.
const ALLOCATION_CALLERS: usize = 12;

/// The directory of one run: the script that starts the program, the pipes that control callgrind, and the dump.
pub(crate) struct Callgrind {
    dir: TempDir,
}

impl Callgrind {
    /// Writes a script that runs `program` under callgrind, without counting yet.
    pub(crate) fn wrap(program: &Path) -> Result<Self> {
        let valgrind = install::program("valgrind", &["valgrind"])?;
        let callgrind = Self { dir: TempDir::new("callgrind")? };
        let mut words = vec![
            valgrind.display().to_string(),
            "--tool=callgrind".to_owned(),
            "--instr-atstart=no".to_owned(),
            // Valgrind runs one thread at a time. Without this, one thread can starve the others.
            "--fair-sched=yes".to_owned(),
            "--dump-line=no".to_owned(),
            format!("--callgrind-out-file={}", callgrind.dir.join("dump").display()),
            callgrind.pipes_option(),
        ];
        words.extend(
            ALLOCATION_FUNCTIONS.map(|function| format!("--separate-callers{ALLOCATION_CALLERS}={function}")),
        );
        words.push(program.display().to_string());
        let quoted: Vec<String> =
            words.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect();

        let script = callgrind.script();
        std::fs::write(&script, format!("#!/bin/sh\nexec {} \"$@\"\n", quoted.join(" ")))
            .or_fail(script.display())?;
        std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).or_fail(script.display())?;
        Ok(callgrind)
    }

    /// The script, which takes the program's arguments.
    pub(crate) fn script(&self) -> PathBuf {
        self.dir.join("run")
    }

    /// Starts to count in the process that the script has become.
    pub(crate) fn start_counting(&self, pid: u32) -> Result<()> {
        self.command(pid, &["instrumentation", "on"])
    }

    /// The counts so far, in callgrind's file format.
    pub(crate) fn dump(&self, pid: u32) -> Result<String> {
        self.command(pid, &["dump"])?;
        // Callgrind numbers the dumps of a process.
        let file = self.dir.join("dump.1");
        std::fs::read_to_string(&file).or_fail(file.display())
    }

    fn command(&self, pid: u32, words: &[&str]) -> Result<()> {
        let mut vgdb = Command::new("vgdb");
        // The proxy's timers make valgrind look for commands, so vgdb need not interrupt it with ptrace.
        vgdb.arg(self.pipes_option()).arg(format!("--pid={pid}")).arg("--max-invoke-ms=0").args(words);
        install::run(&mut vgdb).map(drop)
    }

    fn pipes_option(&self) -> String {
        format!("--vgdb-prefix={}", self.dir.join("vgdb").display())
    }
}
