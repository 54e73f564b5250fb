//! A loopback port that leads to a server and counts, connection by connection, how often its client spoke after it had been
//! answered: round trips, on any machine, however busy it is. What is said under TLS counts like anything else.

use crate::{Context, Result};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// More than anybody sends in one go here.
const GO: usize = 1 << 20;

/// How often each thing is done: the difference of the two is what counts, without signing in and first looks.
const ROUNDS: [usize; 2] = [5, 25];

/// The port; closed when dropped.
pub struct RoundTripCounter {
    port: u16,
    connections: Arc<Mutex<Vec<Arc<AtomicUsize>>>>,
    /// Its own: a test that waits for a process to start must not keep it from starting.
    runtime: Option<Runtime>,
}

impl RoundTripCounter {
    /// What the proxy asks on connections of its own meanwhile can only add to what is counted: then it is counted again, so often.
    pub const ATTEMPTS: usize = 3;

    /// The round trips of a round, `expected` ones, where `trips` does so many rounds and counts all.
    pub async fn in_a_round(expected: usize, trips: impl AsyncFn(usize) -> usize) -> usize {
        let rounds = ROUNDS[1] - ROUNDS[0];
        let (mut few, mut many, mut each) = (usize::MAX, usize::MAX, 0);
        for _ in 0..Self::ATTEMPTS {
            few = few.min(trips(ROUNDS[0]).await);
            many = many.min(trips(ROUNDS[1]).await);
            // Signing in under TLS may take a message more or less.
            each = (many.saturating_sub(few) + rounds / 2) / rounds;
            if each == expected {
                break;
            }
        }
        each
    }

    /// A port that leads to `target`.
    pub fn to(target: u16) -> Result<Self> {
        let port = super::ports::free();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.or_fail("a port that counts")?;
        let listener = std::net::TcpListener::bind(("127.0.0.1", port)).or_fail("a port that counts")?;
        listener.set_nonblocking(true).or_fail("a port that counts")?;
        let connections = Arc::new(Mutex::new(Vec::new()));
        let known = connections.clone();
        runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((client, _)) = listener.accept().await {
                let round_trips = Arc::new(AtomicUsize::new(0));
                known.lock().unwrap_or_else(PoisonError::into_inner).push(round_trips.clone());
                tokio::spawn(async move {
                    // An error ends this connection, as its end does.
                    let _ = relay(client, target, &round_trips).await;
                });
            }
        });
        Ok(Self { port, connections, runtime: Some(runtime) })
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// How many connections there have been.
    pub fn connections(&self) -> usize {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// The most round trips of a connection behind the first so many.
    pub fn most_since(&self, connection: usize) -> usize {
        let known = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        known[connection..].iter().map(|round_trips| round_trips.load(SeqCst)).max().unwrap_or_default()
    }
}

impl Drop for RoundTripCounter {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn relay(client: TcpStream, target: u16, round_trips: &AtomicUsize) -> std::io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", target)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let answered = AtomicBool::new(true);
    let asks = async {
        let mut bytes = vec![0; GO];
        loop {
            let count = from_client.read(&mut bytes).await?;
            if count == 0 {
                return to_server.shutdown().await;
            }
            round_trips.fetch_add(usize::from(answered.swap(false, SeqCst)), SeqCst);
            to_server.write_all(&bytes[..count]).await?;
        }
    };
    let answers = async {
        let mut bytes = vec![0; GO];
        loop {
            let count = from_server.read(&mut bytes).await?;
            if count == 0 {
                return to_client.shutdown().await;
            }
            answered.store(true, SeqCst);
            to_client.write_all(&bytes[..count]).await?;
        }
    };
    tokio::try_join!(asks, answers).map(drop)
}
