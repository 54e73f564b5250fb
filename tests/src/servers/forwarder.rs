//! A loopback TCP forwarder. It can be redirected to another server, like a database address after a failover. It can
//! also rewrite client packets, to send what no available driver sends. As a link between two programs, it can be slow,
//! silent or cut.

use crate::{Context, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The most reads that wait in one direction of a connection.
const IN_TRANSIT: usize = 256;

/// Rewrites one MySQL client packet, including its header.
pub type Edit = Arc<dyn Fn(Vec<u8>) -> Vec<u8> + Send + Sync>;

/// Where a forwarder leads, and its faults.
#[derive(Clone, Copy)]
struct Link {
    target: SocketAddr,
    delay: Duration,
    is_held: bool,
    is_cut: bool,
}

/// A listening port. It closes when dropped.
pub struct Forwarder {
    port: u16,
    link: watch::Sender<Link>,
    /// Breaks the open connections.
    breaker: watch::Sender<()>,
    /// A separate runtime, so that forwarding continues while the test blocks.
    runtime: Option<Runtime>,
}

impl Forwarder {
    /// Forwards to `target`.
    pub fn to(target: u16) -> Result<Self> {
        // Forward bytes, because packets are not visible under TLS.
        Self::between(1, 1, target)
    }

    /// Forwards to this `ip:port`.
    pub fn to_address(target: &str) -> Result<Self> {
        Self::start(target.parse::<SocketAddr>().or_fail(target)?, None, 1)
    }

    /// Forwards to `target` from the address `127.0.0.last`, which servers treat as another host.
    pub fn from_address(last: u8, target: u16) -> Result<Self> {
        Self::between(last, 1, target)
    }

    /// Forwards from the address `127.0.0.from` to the port `target` of `127.0.0.to`.
    pub fn between(from: u8, to: u8, target: u16) -> Result<Self> {
        Self::start(([127, 0, 0, to], target).into(), None, from)
    }

    /// Forwards to `target`, and rewrites client packets.
    pub fn editing(target: u16, edit: Edit) -> Result<Self> {
        Self::start(([127, 0, 0, 1], target).into(), Some(edit), 1)
    }

    fn start(target: SocketAddr, edit: Option<Edit>, from: u8) -> Result<Self> {
        let port = super::ports::free();
        let listener = std::net::TcpListener::bind(("127.0.0.1", port)).or_fail("starting a forwarder")?;
        listener.set_nonblocking(true).or_fail("starting a forwarder")?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.or_fail("starting a forwarder")?;
        let (link, current) =
            watch::channel(Link { target, delay: Duration::ZERO, is_held: false, is_cut: false });
        let breaker = watch::channel(()).0;
        let breaks = breaker.clone();
        runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((client, _)) = listener.accept().await {
                let mut broken = breaks.subscribe();
                let Link { target, is_cut, .. } = *current.borrow();
                if is_cut {
                    continue;
                }
                let edit = edit.clone();
                let link = current.clone();
                tokio::spawn(async move {
                    let Ok(server) = connect(from, target).await else { return };
                    let _ = (client.set_nodelay(true), server.set_nodelay(true));
                    let (from_client, to_client) = client.into_split();
                    let (from_server, to_server) = server.into_split();
                    tokio::select! {
                        _ = broken.changed() => {}
                        _ = frames(from_client, to_server, edit, link.clone()) => {}
                        _ = bytes(from_server, to_client, link) => {}
                    }
                });
            }
        });
        Ok(Self { port, link, breaker, runtime: Some(runtime) })
    }

    /// Its own `ip:port`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sends new connections to `target`. Open connections stay.
    pub fn redirect(&self, target: u16) {
        self.link.send_modify(|link| link.target.set_port(target));
    }

    /// Sends new connections to this `ip:port`. Open connections stay.
    pub fn redirect_to_address(&self, target: &str) -> Result<()> {
        let target = target.parse::<SocketAddr>().or_fail(target)?;
        self.link.send_modify(|link| link.target = target);
        Ok(())
    }

    /// Sends new connections to `target`, and breaks the open ones.
    pub fn fail_over(&self, target: u16) {
        self.redirect(target);
        self.breaker.send_replace(());
    }

    /// While held, no data passes and no connection breaks, as in a network that drops all packets.
    pub fn hold(&self, held: bool) {
        self.link.send_modify(|link| link.is_held = held);
    }

    /// Delays all data by this much in each direction.
    pub fn delay(&self, delay: Duration) {
        self.link.send_modify(|link| link.delay = delay);
    }

    /// A cut breaks the open connections. While it lasts, new ones are closed at once.
    pub fn cut(&self, is_cut: bool) {
        self.link.send_modify(|link| link.is_cut = is_cut);
        if is_cut {
            self.breaker.send_replace(());
        }
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn connect(from: u8, target: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    if from != 1 {
        socket.bind(([127, 0, 0, from], 0).into())?;
    }
    socket.connect(target).await
}

async fn frames(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    edit: Option<Edit>,
    link: watch::Receiver<Link>,
) -> std::io::Result<()> {
    let Some(edit) = edit else { return bytes(from, to, link).await };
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

/// Reads on while earlier bytes are delayed, so that the delays of consecutive packets do not add up.
async fn bytes(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut link: watch::Receiver<Link>,
) -> std::io::Result<()> {
    let (sender, mut in_transit) = mpsc::channel(IN_TRANSIT);
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        // An error ends the connection as its close does, after the bytes before it.
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if sender.send((Instant::now(), buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let write = async move {
        loop {
            let next: Option<(Instant, Vec<u8>)> = in_transit.recv().await;
            // An error means that the forwarder was dropped.
            let delay = link.wait_for(|link| !link.is_held).await.map_or(Duration::ZERO, |link| link.delay);
            let Some((read_at, bytes)) = next else { return to.shutdown().await };
            if !delay.is_zero() {
                tokio::time::sleep_until(read_at + delay).await;
            }
            to.write_all(&bytes).await?;
        }
    };
    tokio::try_join!(read, write).map(drop)
}
