//! A loopback TCP forwarder. It can be redirected to another server, like a database address after a failover. It can
//! also rewrite client packets, to send what no available driver sends.

use crate::{Context, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// Rewrites one MySQL client packet, including its header.
pub type Edit = Arc<dyn Fn(Vec<u8>) -> Vec<u8> + Send + Sync>;

/// A listening port. It closes when dropped.
pub struct Forwarder {
    port: u16,
    target: Arc<AtomicU16>,
    cut: watch::Sender<()>,
    held: watch::Sender<bool>,
    /// A separate runtime, so that forwarding continues while the test blocks.
    runtime: Option<Runtime>,
}

impl Forwarder {
    /// Forwards to `target`.
    pub fn to(target: u16) -> Result<Self> {
        // Forward bytes, because packets are not visible under TLS.
        Self::between(1, 1, target)
    }

    /// Forwards to `target` from the address `127.0.0.last`, which servers treat as another host.
    pub fn from_address(last: u8, target: u16) -> Result<Self> {
        Self::between(last, 1, target)
    }

    /// Forwards from the address `127.0.0.from` to the port `target` of `127.0.0.to`.
    pub fn between(from: u8, to: u8, target: u16) -> Result<Self> {
        Self::start(target, None, (from, to))
    }

    /// Forwards to `target`, and rewrites client packets.
    pub fn editing(target: u16, edit: Edit) -> Result<Self> {
        Self::start(target, Some(edit), (1, 1))
    }

    fn start(target: u16, edit: Option<Edit>, hosts: (u8, u8)) -> Result<Self> {
        let port = super::ports::free();
        let listener = std::net::TcpListener::bind(("127.0.0.1", port)).or_fail("starting a forwarder")?;
        listener.set_nonblocking(true).or_fail("starting a forwarder")?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.or_fail("starting a forwarder")?;
        let target = Arc::new(AtomicU16::new(target));
        let (cut, held) = (watch::channel(()).0, watch::channel(false).0);
        let (now, cuts, holds) = (target.clone(), cut.clone(), held.clone());
        runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((client, _)) = listener.accept().await {
                let (target, mut cut, edit) = (now.load(Relaxed), cuts.subscribe(), edit.clone());
                let (there, back) = (holds.subscribe(), holds.subscribe());
                tokio::spawn(async move {
                    let Ok(server) = connect(hosts, target).await else { return };
                    let _ = (client.set_nodelay(true), server.set_nodelay(true));
                    let (from_client, to_client) = client.into_split();
                    let (from_server, to_server) = server.into_split();
                    tokio::select! {
                        _ = cut.changed() => {}
                        _ = frames(from_client, to_server, edit, there) => {}
                        _ = bytes(from_server, to_client, back) => {}
                    }
                });
            }
        });
        Ok(Self { port, target, cut, held, runtime: Some(runtime) })
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sends new connections to `target`. Open connections stay.
    pub fn redirect(&self, target: u16) {
        self.target.store(target, Relaxed);
    }

    /// Sends new connections to `target`, and breaks the open ones.
    pub fn fail_over(&self, target: u16) {
        self.redirect(target);
        self.cut.send_replace(());
    }
}

impl Forwarder {
    /// While held, no data passes and no connection breaks, as in a network that drops all packets.
    pub fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn connect((from, to): (u8, u8), port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    if from != 1 {
        socket.bind(([127, 0, 0, from], 0).into())?;
    }
    socket.connect(([127, 0, 0, to], port).into()).await
}

async fn frames(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    edit: Option<Edit>,
    held: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let Some(edit) = edit else { return bytes(from, to, held).await };
    loop {
        let mut header = [0; 4];
        from.read_exact(&mut header).await?;
        let length = u32::from_le_bytes([header[0], header[1], header[2], 0]) as usize;
        let mut frame = header.to_vec();
        frame.resize(4 + length, 0);
        from.read_exact(&mut frame[4..]).await?;
        to.write_all(&edit(frame)).await?;
    }
}

async fn bytes(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut held: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = from.read(&mut buffer).await?;
        // An error means that the forwarder was dropped.
        let _ = held.wait_for(|held| !held).await;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}
