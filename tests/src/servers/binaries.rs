//! The product's binaries, built from this workspace once per test process.

use crate::{Context, Result, install};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// How the binaries are compiled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    /// With failpoints.
    Debug,
    /// What users run; for benches.
    Release,
    /// With this bug, which the checker of histories has to find (`atone_protocol::planted`).
    Planted(&'static str),
    /// Not at all: the proxy and the coordinator of a former release are in this folder.
    Former(&'static Path),
}

impl Profile {
    /// As the test itself was compiled: with `cargo test --release` what users run.
    pub const OWN: Self = if cfg!(debug_assertions) { Self::Debug } else { Self::Release };
}

/// The binaries.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// `atone-proxy`.
    pub proxy: PathBuf,
    /// `atone-tc`.
    pub coordinator: PathBuf,
    /// `atone`, the command line.
    pub atone: PathBuf,
}

/// Builds them unless this process already has.
pub fn binaries(profile: Profile) -> Result<Binaries> {
    static DEBUG: OnceLock<Binaries> = OnceLock::new();
    static RELEASE: OnceLock<Binaries> = OnceLock::new();
    static PLANTED: OnceLock<Binaries> = OnceLock::new();
    let known = match profile {
        Profile::Debug => &DEBUG,
        Profile::Release => &RELEASE,
        Profile::Planted(_) => &PLANTED,
        Profile::Former(folder) => return former(folder),
    };
    if let Some(binaries) = known.get() {
        return Ok(binaries.clone());
    }
    let binaries = if let Profile::Planted(_) = profile { planted()? } else { build(profile)? };
    Ok(known.get_or_init(|| binaries).clone())
}

/// Cargo, as if a person ran it in the workspace.
pub fn cargo() -> Command {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(cargo);
    // Cargo has set these for this test. Build scripts watch them: what the cargo outside has built would be built again, each time.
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
    command.args(["build", "--bin=atone-proxy", "--bin=atone-tc", "--bin=atone", "--message-format=json"]);
    match profile {
        Profile::Release => command.args(["--release", "-p", "atone-proxy", "-p", "atone-tc-server"]),
        // Asking for examples gives all packages the features that they have in `cargo test`: so they are built already.
        _ => command.args(["--workspace", "--examples"]),
    };
    if let Profile::Planted(_) = profile {
        command.args(["--features", "atone-proxy/planted-bugs,atone-tc-server/planted-bugs"]);
    }
    let messages = install::run(&mut command).or_fail("building atone-proxy, atone-tc and atone")?;
    let find = |name: &str| executable(&messages, name).or_fail(format!("cargo built no binary {name}"));
    Ok(Binaries { proxy: find("atone-proxy")?, coordinator: find("atone-tc")?, atone: find("atone")? })
}

fn former(folder: &Path) -> Result<Binaries> {
    let find = |name: &str| {
        let program = Some(folder.join(name)).filter(|program| program.is_file());
        program.or_fail(format!("there is no {name} in {}", folder.display()))
    };
    let (proxy, coordinator) = (find("atone-proxy")?, find("atone-tc")?);
    // Whoever upgrades has the new command line already.
    Ok(Binaries { proxy, coordinator, atone: binaries(Profile::Debug)?.atone })
}

/// Cargo puts all debug builds in one place. Those with bugs are kept elsewhere, and the others put back.
fn planted() -> Result<Binaries> {
    let _lock = install::lock("planted-bugs")?;
    let mut kept = build(Profile::Planted(""))?;
    for path in [&mut kept.proxy, &mut kept.coordinator, &mut kept.atone] {
        let name = path.file_name().or_fail("a program has a name")?;
        let folder = path.with_file_name("planted-bugs");
        let copy = folder.join(name);
        std::fs::create_dir_all(&folder).or_fail(folder.display())?;
        // Another process may be running what was there.
        let fresh = folder.join(format!("{}.{}", name.to_string_lossy(), std::process::id()));
        std::fs::copy(&*path, &fresh).or_fail(fresh.display())?;
        std::fs::rename(&fresh, &copy).or_fail(copy.display())?;
        *path = copy;
    }
    build(Profile::Debug)?;
    Ok(kept)
}

/// The repository's root.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package lies in the workspace")
}

/// Cargo tells each artifact in a line of JSON; a binary has `executable` and its target's name.
fn executable(messages: &str, name: &str) -> Option<PathBuf> {
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let mut paths = messages
        .filter(|message| message["target"]["name"] == name)
        .filter_map(|message| message["executable"].as_str().map(PathBuf::from));
    paths.next()
}
