//! The product's binaries, built from this workspace once per test process.

use crate::{Context, Result, install, tier};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

/// This file beside the programs shows that `Profile::Debug` has been built.
const DEBUG_MARKER: &str = "built-for-tests";

/// How the binaries are built.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    /// With failpoints and assertions. The full tier optimises it, because its large runs would otherwise time out.
    Debug,
    /// Like `Debug`, without the brokers' clients, for the shortest first build.
    Demo,
    /// As users run them, for the benches.
    Release,
    /// With this planted bug, which the history checker must find (`atone_protocol::planted`).
    Planted(&'static str),
    /// Not built: the proxy and the coordinator of a previous release are in this directory.
    Previous(&'static Path),
    /// Not built: all three programs are in this directory.
    Prebuilt(&'static Path),
}

impl Profile {
    /// The profile of the running test: `Release` under `cargo test --release`.
    pub const OWN: Self = if cfg!(debug_assertions) { Self::Debug } else { Self::Release };

    /// The programs in this directory. A relative path starts at the workspace, although cargo runs a bench in its package.
    pub fn prebuilt(dir: &str) -> Self {
        Self::Prebuilt(Box::leak(workspace().join(dir).into_boxed_path()))
    }

    /// The profile for the running demo. It takes the tests' programs if those have been built.
    pub fn for_demo() -> Self {
        let has_marker =
            |demo: PathBuf| demo.ancestors().nth(2).is_some_and(|dir| dir.join(DEBUG_MARKER).exists());
        if std::env::current_exe().is_ok_and(has_marker) { Self::Debug } else { Self::Demo }
    }
}

/// The paths of the binaries.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// `atone-proxy`.
    pub proxy: PathBuf,
    /// `atone-tc`.
    pub coordinator: PathBuf,
    /// `atone`, the CLI.
    pub atone: PathBuf,
}

/// Builds the binaries, unless this process has already done so.
pub fn binaries(profile: Profile) -> Result<Binaries> {
    static BUILT: Mutex<Vec<(Profile, Binaries)>> = Mutex::new(Vec::new());
    let profile = match profile {
        Profile::Previous(dir) => return previous(dir),
        Profile::Prebuilt(dir) => return prebuilt(dir),
        // One build holds all planted bugs.
        Profile::Planted(_) => Profile::Planted(""),
        Profile::Debug | Profile::Demo | Profile::Release => profile,
    };
    let mut built = BUILT.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, binaries)) = built.iter().find(|(known, _)| *known == profile) {
        return Ok(binaries.clone());
    }
    let binaries = if let Profile::Planted(_) = profile { planted()? } else { build(profile)? };
    if profile == Profile::Debug {
        std::fs::write(binaries.atone.with_file_name(DEBUG_MARKER), "").or_fail(DEBUG_MARKER)?;
    }
    built.push((profile, binaries.clone()));
    Ok(binaries)
}

/// The program of `cargo demo`, which is built with the debug binaries.
pub fn demo() -> Result<PathBuf> {
    Ok(binaries(Profile::Debug)?.atone.with_file_name("examples/demo"))
}

/// A cargo command in the workspace.
pub fn cargo() -> Command {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(cargo);
    // The outer cargo set these variables for the test. Build scripts watch them, and would run again each time.
    let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in inherited.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
    {
        command.env_remove(name);
    }
    command.current_dir(workspace());
    command
}

fn build(profile: Profile) -> Result<Binaries> {
    let mut command = cargo();
    command.args(["build", "--bin=atone-proxy", "--bin=atone-tc", "--bin=atone"]);
    command.arg("--message-format=json-render-diagnostics");
    match profile {
        Profile::Release => command.args(["--release", "--package=atone"]).stderr(Stdio::inherit()),
        Profile::Demo => command.args(["--examples", "--no-default-features"]).stderr(Stdio::inherit()),
        // `--examples` selects the dependency features of `cargo test`, so that no dependency is compiled again.
        Profile::Debug | Profile::Previous(_) | Profile::Prebuilt(_) => {
            command.arg("--examples").args(tier::pick(None, Some("--profile=full-tier")))
        }
        Profile::Planted(_) => {
            command.args(["--examples", "--features=atone-proxy/planted-bugs,atone-tc-server/planted-bugs"])
        }
    };
    let messages = install::run(&mut command).or_fail("building atone-proxy, atone-tc and atone")?;
    let find = |name: &str| executable(&messages, name).or_fail(format!("cargo built no binary {name}"));
    Ok(Binaries { proxy: find("atone-proxy")?, coordinator: find("atone-tc")?, atone: find("atone")? })
}

fn program_in(dir: &Path, name: &str) -> Result<PathBuf> {
    let program = Some(dir.join(name)).filter(|program| program.is_file());
    program.or_fail(format!("there is no {name} in {}", dir.display()))
}

fn prebuilt(dir: &Path) -> Result<Binaries> {
    let find = |name: &str| program_in(dir, name);
    Ok(Binaries { proxy: find("atone-proxy")?, coordinator: find("atone-tc")?, atone: find("atone")? })
}

fn previous(dir: &Path) -> Result<Binaries> {
    let (proxy, coordinator) = (program_in(dir, "atone-proxy")?, program_in(dir, "atone-tc")?);
    // An operator who upgrades already has the new CLI.
    Ok(Binaries { proxy, coordinator, atone: binaries(Profile::Debug)?.atone })
}

/// Cargo writes all debug builds to the same paths. This copies the planted build away and restores the normal one.
fn planted() -> Result<Binaries> {
    let _lock = install::lock("planted-bugs")?;
    let mut planted = build(Profile::Planted(""))?;
    for path in [&mut planted.proxy, &mut planted.coordinator, &mut planted.atone] {
        let name = path.file_name().or_fail("a program has a name")?;
        let dir = path.with_file_name("planted-bugs");
        let copy = dir.join(name);
        std::fs::create_dir_all(&dir).or_fail(dir.display())?;
        // Another process may be running the old copy, so it is replaced by a rename. `cp` writes the file, because a
        // write handle in this process could leak into a concurrent fork and make the program "busy".
        let fresh = dir.join(format!("{}.{}", name.to_string_lossy(), std::process::id()));
        install::run(Command::new("cp").arg(&*path).arg(&fresh))?;
        std::fs::rename(&fresh, &copy).or_fail(copy.display())?;
        *path = copy;
    }
    build(Profile::Debug)?;
    Ok(planted)
}

/// The root of the repository.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is in the workspace")
}

/// Finds a binary in cargo's JSON messages.
fn executable(messages: &str, name: &str) -> Option<PathBuf> {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut paths = messages
        .filter(|message| message["target"]["name"] == name)
        .filter_map(|message| message["executable"].as_str().map(PathBuf::from));
    paths.next()
}
