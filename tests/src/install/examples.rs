//! Builds the applications in `examples/`. Each is copied into the cache, so that the repository stays clean.

use super::drivers::make_venv;
use super::{apt, cache, once, program, run, step};
use crate::servers::binaries::workspace;
use crate::{Context, Result};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

/// What builds and linters leave in an example's directory.
const GENERATED: [&str; 7] =
    [".ruff_cache", ".pytest_cache", "target", "node_modules", "__pycache__", ".venv", ".mypy_cache"];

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

/// The client packages, each with the text by which an application's manifest depends on it.
const CLIENTS: [(&str, &str); 4] = [
    ("clients/java", "<groupId>atone</groupId>"),
    ("clients/python", "../clients/python"),
    ("clients/node", "../clients/node"),
    ("clients/go", "../clients/go"),
];

/// Copies a directory of the repository into the cache and builds it there, once for each version of its files. The
/// client packages that it depends on keep their place beside it. `build` gets the directory, and the root of the copy.
/// Each `variant` has a copy of its own.
fn built_in_tree(
    from: &Path,
    variant: &str,
    build: impl FnOnce(&Path, &Path) -> Result<()>,
) -> Result<PathBuf> {
    let (root, mut files, mut hasher) = (workspace(), Vec::new(), DefaultHasher::new());
    sources(from, &mut files)?;
    let texts: String = files.iter().filter_map(|file| std::fs::read_to_string(file).ok()).collect();
    for (client, _) in CLIENTS.iter().filter(|(_, dependency)| texts.contains(dependency)) {
        sources(&root.join(client), &mut files)?;
    }
    files.sort();
    let relative = |file: &Path| file.strip_prefix(root).expect("it lies in the repository").to_owned();
    for file in &files {
        (relative(file), std::fs::read(file).or_fail(file.display())?).hash(&mut hasher);
    }
    let name = from.file_name().or_fail("a directory has a name")?.to_string_lossy();
    let copy = once(&format!("example-{name}{variant}-{:016x}", hasher.finish()), |dir| {
        step(&format!("building {}", from.display()));
        for file in &files {
            let copy = dir.join(relative(file));
            std::fs::create_dir_all(copy.parent().unwrap_or(dir)).or_fail(copy.display())?;
            std::fs::copy(file, &copy).or_fail(copy.display())?;
        }
        build(&dir.join(relative(from)), dir)
    })?;
    Ok(copy.join(relative(from)))
}

/// Copies a directory of the repository into the cache and builds it there, once for each version of its files.
fn built(from: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    built_in_tree(from, "", |dir, _| build(dir))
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

/// The command that runs a Rails example, with Debian's gems.
pub fn rails(example: &str) -> Result<Command> {
    program("rails", &["ruby-railties", "ruby-activerecord", "ruby-pg", "puma"])?;
    let mut command = Command::new(program("ruby", &["ruby"])?);
    command.arg(folder(example).join("app.rb"));
    Ok(command)
}

/// The command that runs a PHP example in PHP's own server, on the port in `PORT`.
pub fn php(example: &str) -> Result<Command> {
    let php = program("php", &["php-cli"])?;
    // PHP may be installed already without these drivers, for example for WordPress.
    let modules = run(Command::new(&php).arg("-m"))?;
    if !["pdo_pgsql", "pdo_mysql"].iter().all(|driver| modules.contains(driver)) {
        apt::install(&["php-pgsql", "php-mysql"])?;
    }
    let mut command = Command::new("sh");
    command.args(["-c", "exec \"$0\" -q -S \"127.0.0.1:$PORT\" index.php"]).arg(php);
    command.current_dir(folder(example));
    Ok(command)
}

/// The command that runs the script in this directory, which serves Debian's WordPress with nginx and PHP-FPM.
pub fn wordpress(dir: &str) -> Result<Command> {
    let nginx = program("nginx", &["nginx"])?;
    let fpm = program("php-fpm8.2", &["php8.2-fpm"])?;
    if !Path::new("/usr/share/wordpress").exists() {
        let php = ["php", "php8.2-cli", "php8.2-mysql", "php8.2-xml", "php8.2-mbstring"];
        apt::install(&[&["wordpress", "wordpress-theme-twentytwentythree"], &php[..]].concat())?;
    }
    let mut command = Command::new(program("python3", &["python3"])?);
    command.arg("-B").arg(folder(dir).join("app.py")).env("NGINX", nginx).env("PHP_FPM", fpm);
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

/// Builds a Maven example, with this profile unless it is empty. Returns its directory.
fn maven_project(example: &str, profile: &str) -> Result<PathBuf> {
    program("javac", &["default-jdk-headless"])?;
    let maven = program("mvn", &["maven"])?;
    let build = |dir: &Path, goal, profile: &str| {
        let mut command = Command::new(&maven);
        command.args(["--quiet", "--batch-mode", "-Dmaven.test.skip", goal]);
        if !profile.is_empty() {
            command.args(["--activate-profiles", profile]);
        }
        // Keep the downloads out of the user's own Maven repository.
        command.arg(format!("-Dmaven.repo.local={}", cache().join("maven").display()));
        run(command.current_dir(dir)).map(drop)
    };
    built_in_tree(&folder(example), profile, |dir, root| {
        // Keep two builds out of each other's downloads.
        let (_lock, client) = (super::lock("maven")?, root.join("clients/java"));
        if client.exists() {
            build(&client, "install", "")?;
        }
        build(dir, "package", profile)
    })
}

/// The Maven profile for the last release of Spring Boot 2.
pub const BOOT_2: &str = "boot-2.7";

/// A JVM in the directory of a Maven example that is built with this profile. Spring Boot 2 runs on Java 8.
pub fn jvm(example: &str, profile: &str) -> Result<Command> {
    let dir = maven_project(example, profile)?;
    let java = if profile.starts_with("boot-2.") {
        super::java_8()?
    } else {
        program("java", &["default-jdk-headless"])?
    };
    let mut command = Command::new(java);
    // A short run gains nothing from the optimising compiler.
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]).current_dir(dir);
    Ok(command)
}

/// The command that runs a jar of a Maven example. With `agent`, it runs under the OpenTelemetry agent.
pub fn java(example: &str, jar: &str, agent: bool) -> Result<Command> {
    let mut command = jvm(example, "")?;
    if agent {
        command.args([
            "-javaagent:target/opentelemetry-javaagent.jar",
            "-Dotel.javaagent.configuration-file=otel.properties",
        ]);
    }
    command.args(["-jar", jar]);
    Ok(command)
}
