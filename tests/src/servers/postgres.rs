//! Initialises and starts PostgreSQL servers.

use super::database::{APP, Durability, Launch, SERVICE};
use super::process::Process;
use super::temp_dir::TempDir;
use crate::install::{self, program, run};
use crate::{Context, Failure, Result};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The database that holds the tests' schemas.
pub const SHOP: &str = "shop";

/// PostgreSQL refuses to run as root, so root runs it as `nobody`.
const NOBODY: u32 = 65_534;

const SETTINGS: [&str; 12] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "dynamic_shared_memory_type=mmap",
    "shared_buffers=32MB",
    "max_connections=400",
    "max_prepared_transactions=5",
    "wal_level=replica",
    "max_wal_senders=4",
    "min_wal_size=8MB",
    "max_wal_size=128MB",
    "timezone=UTC",
    "jit=off",
];

/// Starts the server and waits until it accepts connections.
pub(super) fn spawn(launch: &Launch) -> Result<Process> {
    let flush = match launch.durability {
        Durability::Lazy => "off",
        Durability::Full => "on",
    };
    let mut command = unprivileged(launch, "postgres");
    command.arg("-D").arg(launch.data());
    let own =
        [format!("port={}", launch.port), format!("fsync={flush}"), format!("full_page_writes={flush}")];
    for setting in SETTINGS.into_iter().chain(own.iter().chain(&launch.options).map(String::as_str)) {
        command.args(["-c", setting]);
    }
    let mut process = Process::start("postgres", &mut command, &launch.dir.join("log"))?;
    process.until("ready", || requests_authentication(launch.port))?;
    free_segment_at_exit(&launch.data())?;
    Ok(process)
}

/// Marks a running server's System V memory segment, so that Linux frees it with the server's last process. Otherwise each killed
/// server leaves one behind, and at `kernel.shmmni` segments no PostgreSQL on the machine can start.
fn free_segment_at_exit(data: &Path) -> Result<()> {
    let path = data.join("postmaster.pid");
    let text = fs::read_to_string(&path).or_fail(path.display())?;
    // The seventh line has the segment's key and id.
    let id = text.lines().nth(6).and_then(|line| line.split_whitespace().nth(1));
    let id = id.ok_or_else(|| Failure::new(format!("{} names no memory segment", path.display())))?;
    run(Command::new("ipcrm").args(["-m", id])).map(drop)
}

/// Creates a data directory with the tests' accounts, the database and a certificate.
pub(super) fn initialise(launch: Launch) -> Result<TempDir> {
    hand_over(launch.dir.path())?;
    let password = launch.dir.join("password");
    fs::write(&password, SERVICE.1).or_fail(password.display())?;
    let mut init = unprivileged(&launch, "initdb");
    init.arg("--pgdata").arg(launch.data()).arg("--pwfile").arg(password);
    init.args(["--username", SERVICE.0, "--auth=scram-sha-256", "--encoding=UTF8", "--locale=C.UTF-8"]);
    run(init.args(["--wal-segsize=4", "--no-sync"]))?;
    create_accounts(&launch)?;
    create_certificate(&launch.data())?;
    Ok(launch.dir)
}

fn unprivileged(launch: &Launch, program: &str) -> Command {
    let mut command = Command::new(launch.installation.server.with_file_name(program));
    command.current_dir(launch.dir.path());
    as_server_user(command)
}

pub(super) fn as_server_user(mut command: Command) -> Command {
    if install::is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// While the server starts, it replies to a startup packet with an error instead.
fn requests_authentication(port: u16) -> Option<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let text = format!("\0\x03\0\0user\0{}\0database\0{SHOP}\0\0", SERVICE.0);
    let length = u32::try_from(text.len() + 4).ok()?;
    stream.write_all(&[&length.to_be_bytes(), text.as_bytes()].concat()).ok()?;
    let mut kind = [0];
    stream.read_exact(&mut kind).ok()?;
    (kind == *b"R").then_some(())
}

fn create_accounts(launch: &Launch) -> Result<()> {
    let (app, password) = APP;
    // Single-user mode reads one statement per line.
    let statements = format!(
        "CREATE ROLE {app} LOGIN PASSWORD '{password}'\n\
         CREATE DATABASE {SHOP}\n\
         GRANT CREATE ON DATABASE {SHOP} TO {app}\n"
    );
    let file = launch.dir.join("accounts.sql");
    fs::write(&file, statements).or_fail(file.display())?;
    let mut single = unprivileged(launch, "postgres");
    single.args(["--single", "-D"]).arg(launch.data()).arg("postgres");
    let output = single.stdin(File::open(&file).or_fail(file.display())?).stdout(Stdio::null()).output();
    let output = output.or_fail("cannot run postgres")?;
    let text = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() || text.contains("ERROR") {
        return Err(Failure::new(format!("creating the PostgreSQL accounts: {text}")));
    }
    Ok(())
}

/// A self-signed certificate for 127.0.0.1, at the server's default path.
fn create_certificate(data: &Path) -> Result<()> {
    let (certificate, key) = (data.join("server.crt"), data.join("server.key"));
    let mut command = Command::new(program("openssl", &["openssl"])?);
    command.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "3650"]);
    command.args(["-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost"]);
    run(command.arg("-out").arg(&certificate).arg("-keyout").arg(&key))?;
    run(Command::new("chmod").arg("600").arg(&key))?;
    hand_over(&certificate)?;
    hand_over(&key)
}

/// Gives a file or directory to the user that runs the server.
pub(super) fn hand_over(path: &Path) -> Result<()> {
    if !install::is_root() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).or_fail(path.display())
}

#[cfg(test)]
mod tests {
    use crate::servers::{Database, Kind};
    use crate::wait;

    #[tokio::test]
    async fn a_killed_server_leaves_no_memory_segment() {
        let mut server = Database::start(Kind::Pg15).unwrap();
        let pid_file = std::fs::read_to_string(server.dir().join("data/postmaster.pid")).unwrap();
        let id = pid_file.lines().nth(6).unwrap().split_whitespace().nth(1);
        let exists = || {
            let segments = std::fs::read_to_string("/proc/sysvipc/shm").unwrap();
            segments.lines().any(|line| line.split_whitespace().nth(1) == id)
        };
        assert!(exists());
        server.kill9();
        wait::until("the segment is freed", async || if exists() { Err("it exists") } else { Ok(()) }).await;
    }
}
