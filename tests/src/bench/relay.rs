//! The minimum that any proxy does: accept, connect, and copy bytes in both directions.

use crate::servers::{ports, process::Process, temp_dir::TempDir};
use crate::{Context, Result};
use std::process::Command;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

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

/// A relay on a thread of this process. Unlike [`Relay`], it also works in a test.
pub struct RelayThread {
    port: u16,
    _thread: ServerThread,
}

impl RelayThread {
    /// Starts a relay to this port.
    pub fn start(target: u16) -> Result<Self> {
        let port = ports::free();
        let target = target.to_string();
        let thread = ServerThread::start(port, async move |listener| serve(listener, &target).await)?;
        Ok(Self { port, _thread: thread })
    }

    /// The port on which the relay listens.
    pub fn port(&self) -> u16 {
        self.port
    }
}

/// A server with a thread and a runtime of its own, so that its clients may block. It stops when it is dropped.
pub(crate) struct ServerThread {
    _stop: oneshot::Sender<()>,
}

impl ServerThread {
    /// Listens on this loopback port, and gives the listener to `serve`.
    pub(crate) fn start(
        port: u16,
        serve: impl AsyncFnOnce(TcpListener) -> Result<()> + Send + 'static,
    ) -> Result<Self> {
        let listener =
            std::net::TcpListener::bind(("127.0.0.1", port)).or_fail(format!("listening on {port}"))?;
        listener.set_nonblocking(true).or_fail("a listener")?;
        let (stop, stopped) = oneshot::channel();
        std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let listener = TcpListener::from_std(listener).expect("a listener");
                tokio::select! {
                    ended = serve(listener) => ended.expect("the server runs until it is dropped"),
                    _ = stopped => {}
                }
            });
        });
        Ok(Self { _stop: stop })
    }
}

/// Relays from a port to another until the process is killed.
pub async fn run(port: &str, target: &str) -> Result<()> {
    let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await.or_fail("relay: listening")?;
    serve(listener, target).await
}

async fn serve(listener: TcpListener, target: &str) -> Result<()> {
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
