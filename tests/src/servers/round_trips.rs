//! A loopback forwarder that counts round trips per connection: how often the client sent after it had received. The
//! count does not depend on machine load, and also works under TLS.

use crate::{Context, Result};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// Larger than any single write in these tests.
const BUFFER_SIZE: usize = 1 << 20;

/// Two repetition counts. The difference between their totals cancels out the handshake and cache warm-up.
const ROUNDS: [usize; 2] = [5, 25];

/// A listening port. It closes when dropped.
pub struct RoundTripCounter {
    port: u16,
    connections: Arc<Mutex<Vec<Arc<AtomicUsize>>>>,
    /// A separate runtime, so that forwarding continues while the test blocks.
    runtime: Option<Runtime>,
}

impl RoundTripCounter {
    /// The proxy's background queries can only raise a count, so an unexpected count is measured again, up to this
    /// often.
    pub const ATTEMPTS: usize = 3;

    /// The round trips of one round. `trips` runs the given number of rounds and returns the total count.
    pub async fn in_a_round(expected: usize, trips: impl AsyncFn(usize) -> usize) -> usize {
        let rounds = ROUNDS[1] - ROUNDS[0];
        let (mut few, mut many, mut each) = (usize::MAX, usize::MAX, 0);
        for _ in 0..Self::ATTEMPTS {
            few = few.min(trips(ROUNDS[0]).await);
            many = many.min(trips(ROUNDS[1]).await);
            // Round to the nearest, because a TLS handshake may take one message more or less.
            each = (many.saturating_sub(few) + rounds / 2) / rounds;
            if each == expected {
                break;
            }
            eprintln!("expected {expected} round trips a round, but {ROUNDS:?} rounds took {few} and {many}");
        }
        each
    }

    /// The round trips of `work` in a session that `connect` has just opened. The handshake and the close, whose counts
    /// depend on timing, are left out.
    pub async fn in_new_session<S>(
        &self,
        connect: impl AsyncFn() -> S,
        work: impl AsyncFnOnce(S) -> S,
    ) -> usize {
        let (connection, session) = self.open_session(connect).await;
        let before = self.of_connection(connection);
        let _open = work(session).await;
        self.of_connection(connection) - before
    }

    /// A new session, and the index of its connection.
    pub async fn open_session<S>(&self, connect: impl AsyncFn() -> S) -> (usize, S) {
        // The proxy may open a service connection at the same time.
        loop {
            let (connection, session) = (self.connections(), connect().await);
            if self.connections() == connection + 1 {
                return (connection, session);
            }
        }
    }

    /// Forwards to `target`.
    pub fn to(target: u16) -> Result<Self> {
        let port = super::ports::free();
        let listener =
            std::net::TcpListener::bind(("127.0.0.1", port)).or_fail("starting a round-trip counter")?;
        listener.set_nonblocking(true).or_fail("starting a round-trip counter")?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.or_fail("starting a round-trip counter")?;
        let connections = Arc::new(Mutex::new(Vec::new()));
        let known = connections.clone();
        runtime.spawn(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((client, _)) = listener.accept().await {
                let round_trips = Arc::new(AtomicUsize::new(0));
                known.lock().unwrap_or_else(PoisonError::into_inner).push(round_trips.clone());
                tokio::spawn(async move {
                    // An error only ends this connection.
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

    /// The number of connections so far.
    pub fn connections(&self) -> usize {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// The count of the connection with this index.
    pub fn of_connection(&self, connection: usize) -> usize {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)[connection].load(SeqCst)
    }

    /// The sum over all connections.
    pub fn total(&self) -> usize {
        (0..self.connections()).map(|connection| self.of_connection(connection)).sum()
    }

    /// The highest count among the connections from this index on.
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
    let requests = async {
        let mut bytes = vec![0; BUFFER_SIZE];
        loop {
            let count = from_client.read(&mut bytes).await?;
            if count == 0 {
                return to_server.shutdown().await;
            }
            round_trips.fetch_add(usize::from(answered.swap(false, SeqCst)), SeqCst);
            to_server.write_all(&bytes[..count]).await?;
        }
    };
    let responses = async {
        let mut bytes = vec![0; BUFFER_SIZE];
        loop {
            let count = from_server.read(&mut bytes).await?;
            if count == 0 {
                return to_client.shutdown().await;
            }
            answered.store(true, SeqCst);
            to_client.write_all(&bytes[..count]).await?;
        }
    };
    tokio::try_join!(requests, responses).map(drop)
}
