//! The real binaries, each in its own process, which ends with the test.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::net::TcpSocket;

pub(crate) struct Coordinator {
    process: Child,
    pub grpc: String,
    pub http: String,
}

fn configuration(directory: &Path, grpc: &str, more: &str) -> PathBuf {
    let file = directory.join("tc.toml");
    let data = directory.join("data");
    let text = format!("listen = \"{grpc}\"\nhttp = \"127.0.0.1:0\"\ndata_dir = {data:?}\n{more}\n");
    std::fs::write(&file, text).unwrap();
    file
}

/// A free address below the system's ephemeral ports. Another socket could get one of those while a node restarts.
fn stable_address() -> String {
    const FIRST_PORT: u32 = 30_000;
    const PORTS: u32 = 2_700;
    static TRIED: AtomicU32 = AtomicU32::new(0);
    for _ in 0..PORTS {
        let offset = std::process::id() + TRIED.fetch_add(1, Ordering::Relaxed);
        let address = format!("127.0.0.1:{}", FIRST_PORT + offset % PORTS);
        // It does not listen, because a child that another thread is spawning holds a copy of it for a moment.
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        if socket.bind(address.parse().unwrap()).is_ok() {
            return address;
        }
    }
    panic!("no port is free");
}

impl Coordinator {
    pub(crate) fn spawn(directory: &Path, grpc: &str) -> Self {
        Self::spawn_with(directory, grpc, "")
    }

    pub(crate) fn spawn_with(directory: &Path, grpc: &str, failpoint: &str) -> Self {
        Self::run(Command::new(env!("CARGO_BIN_EXE_atone-tc")), directory, (grpc, ""), failpoint)
    }

    /// Starts with `join = true`.
    pub(crate) fn joining(directory: &Path, grpc: &str) -> Self {
        Self::run(Command::new(env!("CARGO_BIN_EXE_atone-tc")), directory, (grpc, "join = true"), "")
    }

    pub(crate) fn run(
        mut command: Command,
        directory: &Path,
        (grpc, more): (&str, &str),
        failpoint: &str,
    ) -> Self {
        let listen = if grpc == "127.0.0.1:0" { stable_address() } else { grpc.to_owned() };
        let mut process = command
            .arg("--config")
            .arg(configuration(directory, &listen, more))
            .env("RUST_LOG", std::env::var("RUST_LOG").unwrap_or_else(|_| "warn,openraft=off".into()))
            .env("ATONE_FAILPOINT", failpoint)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let words: Vec<_> = line.split_whitespace().collect();
        assert_eq!(words[..2], ["atone-tc", "ready"], "{line}");
        let grpc = words[2].strip_prefix("grpc=").unwrap().to_owned();
        let http = words[3].strip_prefix("http=").unwrap().to_owned();
        Self { process, grpc, http }
    }

    /// Waits until the process exits.
    pub(crate) async fn ended(mut self) -> ExitStatus {
        tokio::task::spawn_blocking(move || self.process.wait().unwrap()).await.unwrap()
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    pub(crate) fn signal(&self, name: &str) {
        let id = self.process.id().to_string();
        assert!(Command::new("sh").args(["-c", "kill -s $0 $1", name, &id]).status().unwrap().success());
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The error output of a failed start.
pub(crate) fn refused(directory: &Path, grpc: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_atone-tc"))
        .arg("--config")
        .arg(configuration(directory, grpc, "join = true"))
        .env("RUST_LOG", "warn,openraft=off")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

pub(crate) fn atone(http: &str, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_atone")).args(["--server", http]).args(arguments).output().unwrap()
}

pub(crate) fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}
