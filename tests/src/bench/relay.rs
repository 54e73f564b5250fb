//! The minimum that any proxy does: accept, connect, and copy bytes in both directions.

use crate::servers::{ports, process::Process, temp_dir::TempDir};
use crate::{Context, Result};
use std::process::Command;
use tokio::net::{TcpListener, TcpStream};

/// A relay in a process of its own, so that its CPU time can be measured.
pub struct Relay {
    process: Process,
    port: u16,
    _dir: TempDir,
}

impl Relay {
    /// Starts this program again with the arguments `relay PORT TARGET`. Its `main` must then call [`run`].
    pub fn start(target: u16) -> Result<Self> {
        let dir = TempDir::new("relay")?;
        let port = ports::free();
        let mut command = Command::new(std::env::current_exe().or_fail("finding this program")?);
        command.arg("relay").args([port, target].map(|port| port.to_string()));
        let mut process = Process::start("relay", &mut command, &dir.join("log"))?;
        process.until("listening", || std::net::TcpStream::connect(("127.0.0.1", port)).ok())?;
        Ok(Self { process, port, _dir: dir })
    }

    /// The port on which the relay listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The relay's process id.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }
}

/// Relays from a port to another until the process is killed.
pub async fn run(port: &str, target: &str) -> Result<()> {
    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await.or_fail("relay: listening")?;
    let target = format!("127.0.0.1:{target}");
    loop {
        let (client, _) = listener.accept().await.or_fail("relay: accepting")?;
        let target = target.clone();
        tokio::spawn(async move {
            // An error only ends this connection.
            let _ = copy(client, &target).await;
        });
    }
}

async fn copy(mut client: TcpStream, target: &str) -> std::io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
