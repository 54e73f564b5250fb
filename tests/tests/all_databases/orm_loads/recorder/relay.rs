//! A loopback relay that collects the statements of its clients.

use crate::orm_loads::recording::Statement;
use atone_tests::{Context, Result};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const BUFFER_SIZE: usize = 1 << 16;

/// Finds the statements in the bytes of one connection.
pub(super) trait Decoder: Default + Send + 'static {
    /// The length of the client's message at the start of these bytes, once its header has arrived.
    fn message_length(&self, bytes: &[u8]) -> Option<usize>;

    /// Reads a whole message of the client, and returns the statement that it runs.
    fn read_request(&mut self, message: &[u8]) -> Option<Statement>;

    /// Reads bytes from the server.
    fn read_response(&mut self, bytes: &[u8]);
}

pub(super) struct Relay {
    port: u16,
    statements: Arc<Mutex<Vec<Statement>>>,
}

impl Relay {
    /// Forwards to `target` until the test's runtime ends.
    pub(super) async fn start<D: Decoder>(target: u16) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.or_fail("starting the relay")?;
        let port = listener.local_addr().or_fail("starting the relay")?.port();
        let statements = Arc::new(Mutex::new(Vec::new()));
        let collected = Arc::clone(&statements);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // An error ends this connection, which the program then reports.
                tokio::spawn(forward::<D>(client, target, Arc::clone(&collected)));
            }
        });
        Ok(Self { port, statements })
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// The statements since the last call, each on one line.
    pub(super) fn take_statements(&self) -> Vec<Statement> {
        let mut statements = std::mem::take(&mut *self.statements.lock().unwrap());
        // Pools test a connection that has been idle with a statement that is empty or only a comment.
        statements.retain(|statement| !statement.sql.is_empty() && !statement.sql.starts_with("--"));
        for statement in &mut statements {
            statement.sql = statement.sql.trim().replace('\n', " ");
        }
        statements
    }
}

async fn forward<D: Decoder>(
    mut client: TcpStream,
    target: u16,
    statements: Arc<Mutex<Vec<Statement>>>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", target)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut decoder = D::default();
    let mut requests = Vec::with_capacity(BUFFER_SIZE);
    let mut response = Vec::with_capacity(BUFFER_SIZE);
    loop {
        tokio::select! {
            count = client.read_buf(&mut requests) => {
                if count? == 0 {
                    return Ok(());
                }
                let mut decoded = 0;
                while let Some(message) = whole_message(&decoder, &requests[decoded..]) {
                    statements.lock().unwrap().extend(decoder.read_request(message));
                    decoded += message.len();
                }
                server.write_all(&requests[..decoded]).await?;
                requests.drain(..decoded);
            }
            count = server.read_buf(&mut response) => {
                if count? == 0 {
                    return Ok(());
                }
                decoder.read_response(&response);
                client.write_all(&response).await?;
                response.clear();
            }
        }
    }
}

fn whole_message<'a>(decoder: &impl Decoder, bytes: &'a [u8]) -> Option<&'a [u8]> {
    bytes.get(..decoder.message_length(bytes)?)
}
