//! Runs PgBouncer in front of a PostgreSQL server or a proxy.

use super::database::{APP, SERVICE};
use super::ports;
use super::process::Process;
use super::temp_dir::TempDir;
use crate::{Context, Result, install};
use std::net::TcpStream;
use std::process::Command;

/// A running PgBouncer that admits the service account and the application.
pub struct PgBouncer {
    _process: Process,
    port: u16,
    _dir: TempDir,
}

impl PgBouncer {
    /// Starts one in front of `target`, with these further lines in its `[pgbouncer]` section.
    pub fn start(target: u16, settings: &str) -> Result<Self> {
        let (dir, port) = (TempDir::new("pgbouncer")?, ports::free());
        let (users, config) = (dir.join("users"), dir.join("pgbouncer.ini"));
        let accounts = [SERVICE, APP].map(|(user, password)| format!("\"{user}\" \"{password}\"\n"));
        std::fs::write(&users, accounts.concat()).or_fail(users.display())?;
        let text = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {}\n{settings}\n",
            target,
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
