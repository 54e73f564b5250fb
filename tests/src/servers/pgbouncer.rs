//! Runs PgBouncer in front of a PostgreSQL server.

use super::database::{Database, SERVICE};
use super::ports;
use super::process::Process;
use super::temp_dir::TempDir;
use crate::{Context, Result, install};
use std::net::TcpStream;
use std::process::Command;

/// A running PgBouncer that admits the service account.
pub struct PgBouncer {
    _process: Process,
    port: u16,
    _dir: TempDir,
}

impl PgBouncer {
    /// Starts one with these further lines in its `[pgbouncer]` section.
    pub fn start(database: &Database, settings: &str) -> Result<Self> {
        let (dir, port) = (TempDir::new("pgbouncer")?, ports::free());
        let (users, config) = (dir.join("users"), dir.join("pgbouncer.ini"));
        std::fs::write(&users, format!("\"{}\" \"{}\"\n", SERVICE.0, SERVICE.1)).or_fail(users.display())?;
        let text = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {}\n{settings}\n",
            database.port(),
            users.display()
        );
        std::fs::write(&config, text).or_fail(config.display())?;
        let mut command = Command::new(install::pgbouncer()?);
        // It refuses to run as root.
        if install::is_root() {
            command.args(["--user", "nobody"]);
        }
        let mut process = Process::start("pgbouncer", command.arg(config), &dir.join("log"))?;
        process.until("ready", || TcpStream::connect(("127.0.0.1", port)).ok())?;
        Ok(Self { _process: process, port, _dir: dir })
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }
}
