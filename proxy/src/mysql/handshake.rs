//! The connection handshake. The greeting and the client's response pass through, so the database alone
//! decides who may connect. The proxy negotiates only TLS and compression.

use super::auth::{AuthExchange, AuthOutcome, legs};
use crate::{
    net::{Packets, Stream, password_key::PasswordKey, tls},
    txn::ClientError,
    wire::mysql::{
        auth::Method,
        capability::NOT_RELAYED,
        greeting::{Answer, Greeting, set_tls},
    },
};
use std::io;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The size limit for a handshake packet.
pub const PACKET_LIMIT: usize = 1 << 20;

/// Both connections after a successful handshake.
pub struct Connected {
    pub client: Packets,
    pub database: Packets,
    /// The client's handshake response.
    pub answer: Answer,
    pub method: Method,
    pub status: u16,
    /// The server's connection id.
    pub number: u64,
}

/// The configuration for handshakes.
pub struct Handshake<'a> {
    /// Set if the proxy offers TLS to clients.
    pub acceptor: Option<&'a TlsAcceptor>,
    pub connector: &'a TlsConnector,
    /// Decrypts passwords if only the database connection uses TLS.
    pub key: &'a PasswordKey,
    /// The database's host name.
    pub host: &'a str,
}

impl Handshake<'_> {
    /// Relays the handshake. `None`: the client was rejected, and has received the error.
    pub async fn authenticate(
        &self,
        client: TcpStream,
        database: TcpStream,
    ) -> io::Result<Option<Connected>> {
        let (mut client, mut database) =
            (Packets::new(Stream::Plain(client)), Packets::new(Stream::Plain(database)));
        let first = database.packet(PACKET_LIMIT).await?;
        let Some(greeting) = Greeting::read(first.payload.to_vec()) else {
            // An error instead of a greeting, such as too many connections or a blocked host.
            client.send(&first.payload, first.sequence).await?;
            return Ok(None);
        };
        client.send(&greeting.for_client(self.acceptor.is_some()), 0).await?;
        let mut reply = client.lone_packet(PACKET_LIMIT).await?;
        let mut answer =
            Answer::read(&reply.payload).ok_or_else(|| malformed("not a protocol 4.1 handshake response"))?;
        if answer.tls_request {
            client = self.accept_tls(client).await?;
            reply = client.packet(PACKET_LIMIT).await?;
            answer = Answer::read(&reply.payload)
                .ok_or_else(|| malformed("not a protocol 4.1 handshake response"))?;
        }
        if answer.schema.as_ref().is_some_and(|s| s.eq_ignore_ascii_case(b"atone")) {
            client.send(&ClientError::reserved_schema().payload(), reply.sequence.wrapping_add(1)).await?;
            return Ok(None);
        }
        if answer.capabilities & NOT_RELAYED != 0 {
            client.send(&ClientError::compressed().payload(), reply.sequence.wrapping_add(1)).await?;
            return Ok(None);
        }
        // Some clients set flags that were not offered. The server uses the intersection.
        answer.capabilities &= greeting.capabilities();
        let mut own = reply.payload.to_vec();
        set_tls(&mut own, greeting.offers_tls());
        let mut sequence = 1;
        if greeting.offers_tls() {
            database.send(&own[..32], sequence).await?;
            sequence += 1;
            database = self.connect_tls(database).await?;
        }
        let plugin = answer.plugin.as_deref().unwrap_or(greeting.plugin());
        let mut method = Method::new(plugin, greeting.nonce());
        if !method.first_may_pass(legs(&client, &database)) {
            client
                .send(&ClientError::cleartext_password_refused().payload(), reply.sequence.wrapping_add(1))
                .await?;
            return Ok(None);
        }
        database.send(&own, sequence).await?;
        let exchange = AuthExchange {
            client: &mut client,
            to_client: reply.sequence.wrapping_add(1),
            database: &mut database,
            to_database: sequence.wrapping_add(1),
            key: self.key,
            method: &mut method,
        };
        match exchange.run().await? {
            AuthOutcome::Accepted(status) => {
                let number = greeting.connection.into();
                Ok(Some(Connected { client, database, answer, method, status, number }))
            }
            AuthOutcome::Refused | AuthOutcome::Failed => Ok(None),
        }
    }

    async fn accept_tls(&self, client: Packets) -> io::Result<Packets> {
        let acceptor =
            self.acceptor.ok_or_else(|| malformed("the client requested TLS, which is not configured"))?;
        let stream = client.into_stream().ok_or_else(|| malformed("bytes before the TLS handshake"))?;
        let Stream::Plain(stream) = stream else { return Err(malformed("TLS inside TLS")) };
        Ok(Packets::new(Stream::Client(Box::new(acceptor.accept(stream).await?))))
    }

    async fn connect_tls(&self, database: Packets) -> io::Result<Packets> {
        let stream = database.into_stream().ok_or_else(|| malformed("bytes before the TLS handshake"))?;
        let Stream::Plain(stream) = stream else { return Err(malformed("TLS inside TLS")) };
        let stream = self.connector.connect(tls::server_name(self.host), stream).await?;
        Ok(Packets::new(Stream::Database(Box::new(stream))))
    }
}

fn malformed(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
