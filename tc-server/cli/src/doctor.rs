//! `atone init`, `doctor` and `check`: they run the program that a configuration file belongs to, which does the work.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Keys that only a proxy's file has.
const PROXY_KEYS: [&str; 4] = ["database", "gateway", "defaults", "coordinators"];

/// Why the check did not pass.
#[derive(Debug, thiserror::Error)]
pub enum DoctorError {
    /// The file is unreadable or not TOML.
    #[error("{}: {why}", file.display())]
    File {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The program cannot be run.
    #[error("cannot run {}: {source}; it must be in the same directory as atone, or in PATH", program.display())]
    Missing {
        /// The program.
        program: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The program reported failed checks.
    #[error("{}: some checks failed", .0.display())]
    ChecksFailed(PathBuf),
}

/// Runs `atone doctor`. The program prints its results directly, so the returned text is empty.
pub(super) fn run(file: &Path) -> Result<String, DoctorError> {
    let failed = |why: String| DoctorError::File { file: file.to_owned(), why };
    let text = std::fs::read_to_string(file).map_err(|error| failed(error.to_string()))?;
    let table: toml::Table = text.parse().map_err(|error| failed(syntax_error(&text, &error)))?;
    // A coordinator's file may be empty, so only its name shows that such a file is meant for a proxy.
    let is_for_proxy = PROXY_KEYS.iter().any(|key| table.contains_key(*key))
        || file.file_name().is_some_and(|name| name.to_string_lossy().contains("proxy"));
    let name = if is_for_proxy { "atone-proxy" } else { "atone-tc" };
    run_program(name, &["--check"], file)
}

/// The parser's message, with the number of its line. The line itself could hold a password.
fn syntax_error(text: &str, error: &toml::de::Error) -> String {
    let line = error.span().and_then(|span| text.get(..span.start)).map(|before| before.split('\n').count());
    line.map(|line| format!("line {line}: ")).unwrap_or_default() + error.message()
}

/// Runs the proxy's check of the tables.
pub(super) fn check_tables(
    file: &Path,
    json: bool,
    sql: bool,
    account: Option<&str>,
) -> Result<String, DoctorError> {
    let mut flags = vec!["--check-tables"];
    let account = account.map(|name| format!("--account={name}"));
    flags.extend(account.as_deref());
    if json {
        flags.push("--json");
    }
    if sql {
        flags.push("--sql");
    }
    run_program("atone-proxy", &flags, file)
}

/// Replaces this process with the proxy's program, which runs the same command line. This serves the recovery commands. It
/// returns only if that program cannot be run.
pub(super) fn hand_over() -> DoctorError {
    become_proxy(["--for-cli".into()].into_iter().chain(std::env::args_os()))
}

/// Runs `atone init`: replaces this process with the proxy's program, which writes the configuration file. It returns only if
/// that program cannot be run.
pub(super) fn init(databases: &[String], schemas: &[String], file: &Path) -> DoctorError {
    let databases = databases.iter().map(|database| format!("--database={database}").into());
    let schemas = schemas.iter().map(|schema| format!("--schema={schema}").into());
    become_proxy(["--init".into(), file.into()].into_iter().chain(databases).chain(schemas))
}

/// Calls `exec`, and so returns only if `atone-proxy` cannot be run.
fn become_proxy(arguments: impl Iterator<Item = OsString>) -> DoctorError {
    let program = program("atone-proxy");
    DoctorError::Missing { source: Command::new(&program).args(arguments).exec(), program }
}

/// The path of a program: beside this one if it is there, and otherwise its bare name, for a search in `PATH`.
fn program(name: &str) -> PathBuf {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(name));
    beside.filter(|path| path.exists()).unwrap_or_else(|| name.into())
}

fn run_program(name: &str, flags: &[&str], file: &Path) -> Result<String, DoctorError> {
    let program = program(name);
    let status = Command::new(&program).args(flags).arg("--config").arg(file).status();
    match status.map_err(|source| DoctorError::Missing { program, source })?.success() {
        true => Ok(String::new()),
        false => Err(DoctorError::ChecksFailed(file.to_owned())),
    }
}
