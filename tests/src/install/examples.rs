//! Builds the applications in `examples/`. Each is copied into the cache, so that the repository stays clean.

use super::drivers::make_venv;
use super::{cache, once, program, run, step};
use crate::servers::binaries::workspace;
use crate::{Context, Result};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

/// What builds and linters leave in an example's directory.
const GENERATED: [&str; 5] = ["target", "node_modules", "__pycache__", ".venv", ".mypy_cache"];

/// The directory of an example in the repository. An absolute path stands for itself.
pub fn folder(example: &str) -> PathBuf {
    workspace().join("examples").join(example)
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(dir).or_fail(dir.display())?.flatten() {
        match entry.path() {
            path if GENERATED.iter().any(|name| path.ends_with(name)) => {}
            path if path.is_dir() => sources(&path, found)?,
            path => found.push(path),
        }
    }
    Ok(())
}

/// Copies a directory of the repository into the cache and builds it there, once for each version of its files.
pub fn built(from: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let (mut files, mut hasher) = (Vec::new(), DefaultHasher::new());
    sources(from, &mut files)?;
    files.sort();
    let relative = |file: &PathBuf| file.strip_prefix(from).expect("it was found there").to_owned();
    for file in &files {
        (relative(file), std::fs::read(file).or_fail(file.display())?).hash(&mut hasher);
    }
    let name = from.file_name().or_fail("a directory has a name")?.to_string_lossy();
    once(&format!("example-{name}-{:016x}", hasher.finish()), |dir| {
        step(&format!("building {}", from.display()));
        for file in &files {
            let copy = dir.join(relative(file));
            std::fs::create_dir_all(copy.parent().unwrap_or(dir)).or_fail(copy.display())?;
            std::fs::copy(file, &copy).or_fail(copy.display())?;
        }
        build(dir)
    })
}

/// The command that runs a Python example.
pub fn python(example: &str) -> Result<Command> {
    python_script(example, "app.py")
}

/// The command that runs this script of a Python example.
pub fn python_script(example: &str, script: &str) -> Result<Command> {
    let python = program("python3", &["python3", "python3-venv"])?;
    let dir = built(&folder(example), |dir| {
        make_venv(&python, &dir.join(".venv"))?;
        let mut pip = Command::new(dir.join(".venv/bin/python"));
        run(pip.args(["-m", "pip", "install", "--quiet", "-r", "requirements.txt"]).current_dir(dir))
            .map(drop)
    })?;
    let mut command = Command::new(dir.join(".venv/bin/python"));
    command.arg(dir.join(script));
    Ok(command)
}

/// The command that runs a script of the Node.js package in this directory.
pub fn node(package: &Path, script: &str) -> Result<Command> {
    let (node, npm) = (program("node", &["nodejs", "npm"])?, program("npm", &["npm"])?);
    let dir = built(package, |dir| {
        run(Command::new(npm).args(["ci", "--ignore-scripts"]).current_dir(dir)).map(drop)
    })?;
    let mut command = Command::new(node);
    command.arg(dir.join(script));
    Ok(command)
}

/// The command that runs a Go example.
pub fn go(example: &str) -> Result<Command> {
    let go = program("go", &["golang-go"])?;
    let dir = built(&folder(example), |dir| {
        let mut build = Command::new(go);
        // Go keeps its caches in the home directory, which may not exist.
        if std::env::var_os("HOME").is_none() {
            build.env("GOPATH", cache().join("go")).env("GOCACHE", cache().join("go-build"));
        }
        run(build.args(["build", "-o", "app", "."]).current_dir(dir)).map(drop)
    })?;
    Ok(Command::new(dir.join("app")))
}

/// The command that runs a jar of a Maven example. With `agent`, it runs under the OpenTelemetry agent.
pub fn java(example: &str, jar: &str, agent: bool) -> Result<Command> {
    let (java, maven) = (program("java", &["default-jdk-headless"])?, program("mvn", &["maven"])?);
    let dir = built(&folder(example), |dir| {
        let mut package = Command::new(maven);
        package.args(["--quiet", "--batch-mode", "-Dmaven.test.skip", "package"]);
        // Keep the downloads out of the user's own Maven repository, and two builds out of each other's downloads.
        package.arg(format!("-Dmaven.repo.local={}", cache().join("maven").display()));
        let _lock = super::lock("maven")?;
        run(package.current_dir(dir)).map(drop)
    })?;
    let mut command = Command::new(java);
    // A short run gains nothing from the optimising compiler.
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]).current_dir(dir);
    if agent {
        command.args([
            "-javaagent:target/opentelemetry-javaagent.jar",
            "-Dotel.javaagent.configuration-file=otel.properties",
        ]);
    }
    command.args(["-jar", jar]);
    Ok(command)
}
