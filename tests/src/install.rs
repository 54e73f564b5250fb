//! Finds or installs the database servers and client drivers that the tests need.
//!
//! Downloads use the package sources that the machine is configured with. Results are kept in one cache directory outside
//! the repository, so that other clones reuse them.

pub mod apt;
mod debian;
pub mod drivers;
pub mod examples;
mod missing;
mod previous_release;
mod servers;

pub use previous_release::previous_release;
pub use servers::{Installation, helm, java_8, patroni, pgbouncer, release, server};

use crate::{Context, Failure, Result};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

/// The cache directory: `ATONE_CACHE`, or `~/.cache/atone`. For root it is `/var/cache/atone`, because PostgreSQL then
/// runs as `nobody`, which cannot read root's home directory.
pub fn cache() -> PathBuf {
    if let Some(dir) = std::env::var_os("ATONE_CACHE") {
        return dir.into();
    }
    if is_root() {
        return "/var/cache/atone".into();
    }
    std::env::home_dir().unwrap_or_else(std::env::temp_dir).join(".cache/atone")
}

/// Builds `cache()/name` unless it exists. Concurrent callers wait. The directory gets its name only when it is complete.
pub fn once(name: &str, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let dir = cache().join(name);
    if dir.exists() {
        return Ok(dir);
    }
    let _lock = lock(name)?;
    if dir.exists() {
        return Ok(dir);
    }
    let unfinished = cache().join(format!("{name}.tmp"));
    remove_dir(&unfinished)?;
    fs::create_dir_all(&unfinished).or_fail(format!("creating {}", unfinished.display()))?;
    build(&unfinished)?;
    fs::rename(&unfinished, &dir).or_fail(format!("renaming to {}", dir.display()))?;
    Ok(dir)
}

/// Locks `cache()/name.lock` until the file is dropped or the process exits.
pub fn lock(name: &str) -> Result<File> {
    fs::create_dir_all(cache()).or_fail(format!("creating {}", cache().display()))?;
    let path = cache().join(format!("{name}.lock"));
    let file = File::create(&path).or_fail(format!("creating {}", path.display()))?;
    if file.try_lock().is_err() {
        step(&format!("waiting for another process to prepare {name}"));
        file.lock().or_fail(format!("locking {}", path.display()))?;
    }
    Ok(file)
}

/// Announces a slow step on stderr. Unlike `eprintln!`, this also shows while a test runs.
pub fn step(text: &str) {
    let _ = writeln!(std::io::stderr(), "  {text} ...");
}

/// Runs a command and returns its stdout. A failure shows the end of its output.
pub fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().or_fail(format!("cannot run {name}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    let last = lines[lines.len().saturating_sub(15)..].join("\n  ");
    Err(Failure::new(format!("{name} failed ({}):\n  {last}", output.status)))
}

/// The path of a program on PATH or in a system directory.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var("PATH").unwrap_or_default();
    let places = path.split(':').chain(["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin", "/usr/libexec"]);
    places.map(|place| Path::new(place).join(program)).find(|file| file.is_file())
}

/// The path of a program. If it is missing, these Debian packages are installed first.
pub fn program(name: &str, packages: &[&str]) -> Result<PathBuf> {
    if let Some(path) = find(name) {
        return Ok(path);
    }
    let _lock = lock("apt")?;
    if find(name).is_none() {
        apt::install(packages)?;
    }
    find(name).or_fail(format!("{} was installed, but {name} is not on PATH", packages.join(" ")))
}

/// Downloads the dependencies of a Maven project, and writes their class path to a file.
pub fn class_path(pom: &Path, file: &Path) -> Result<()> {
    let (mut resolve, _lock) = (Command::new(program("mvn", &["maven"])?), lock("maven")?);
    resolve.args(["--quiet", "--batch-mode", "--file"]).arg(pom);
    resolve.arg("org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath");
    resolve.arg(format!("-Dmaven.repo.local={}", cache().join("maven").display()));
    run(resolve.arg(format!("-Dmdep.outputFile={}", file.display()))).map(drop)
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    static ROOT: LazyLock<bool> =
        LazyLock::new(|| run(Command::new("id").arg("-u")).is_ok_and(|uid| uid.trim() == "0"));
    *ROOT
}

/// Removes a directory tree, if it exists.
pub fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::new(format!("removing {}: {error}", dir.display())))
        }
        _ => Ok(()),
    }
}
