//! Relays authentication packets until the server accepts or rejects the client. If only one of the two
//! connections uses TLS, a full password is re-encoded in between (`wire::mysql::auth`).

use super::handshake::PACKET_LIMIT;
use crate::{
    net::{
        Packets,
        password_key::{PasswordKey, encrypt},
    },
    txn::ClientError,
    wire::mysql::{
        auth::{FromClient, FromDatabase, Legs, Method, mixed},
        packet,
        reply::OkPacket,
    },
};
use std::io;

/// One authentication exchange, at connect or for COM_CHANGE_USER.
pub struct AuthExchange<'a> {
    pub client: &'a mut Packets,
    /// The next sequence id towards the client.
    pub to_client: u8,
    pub database: &'a mut Packets,
    /// The next sequence id towards the server.
    pub to_database: u8,
    pub key: &'a PasswordKey,
    pub method: &'a mut Method,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthOutcome {
    /// The server sent OK with these status flags.
    Accepted(u16),
    /// The server rejected the client, which has received the error. The server decides whether to
    /// disconnect.
    Refused,
    /// The proxy refused while the server awaits a packet, so the connection is unusable.
    Failed,
}

/// Which of the two connections use TLS.
pub fn legs(client: &Packets, database: &Packets) -> Legs {
    match (client.is_tls(), database.is_tls()) {
        (false, true) => Legs::PlaintextClient,
        (true, false) => Legs::PlaintextDatabase,
        _ => Legs::Alike,
    }
}

impl AuthExchange<'_> {
    /// Runs until the server or the proxy ends the exchange.
    pub async fn run(mut self) -> io::Result<AuthOutcome> {
        let legs = legs(self.client, self.database);
        loop {
            tokio::select! {
                more = self.client.fill() => if !more? { return Err(io::ErrorKind::UnexpectedEof.into()) },
                more = self.database.fill() => if !more? { return Err(io::ErrorKind::UnexpectedEof.into()) },
            }
            while whole(self.client.arrived()) {
                let packet = self.client.packet(PACKET_LIMIT).await?;
                self.to_client = packet.sequence.wrapping_add(1);
                if let Some(failure) = self.on_client(&packet.payload, legs).await? {
                    return self.fail(&failure).await;
                }
            }
            while whole(self.database.arrived()) {
                let packet = self.database.packet(PACKET_LIMIT).await?;
                self.to_database = packet.sequence.wrapping_add(1);
                match self.method.on_database(&packet.payload, legs) {
                    FromDatabase::Pass => self.send_to_client(&packet.payload).await?,
                    FromDatabase::Encrypt(password) => {
                        let Some(hidden) =
                            encrypt(&packet.payload[1..], &mixed(&password, self.method.nonce()))
                        else {
                            return Err(invalid("the database's public key cannot be read"));
                        };
                        self.send_to_database(&hidden).await?;
                        continue;
                    }
                    FromDatabase::Refuse => {
                        return self.fail(&ClientError::cleartext_password_refused()).await;
                    }
                }
                match packet.payload.first() {
                    Some(0x00) => {
                        let ok =
                            OkPacket::read(&packet.payload).ok_or_else(|| invalid("a short OK packet"))?;
                        return Ok(AuthOutcome::Accepted(ok.status));
                    }
                    Some(0xff) => return Ok(AuthOutcome::Refused),
                    _ => {}
                }
            }
            if self.client.arrived().len().max(self.database.arrived().len()) > PACKET_LIMIT {
                return Err(invalid("authentication packet exceeds 1 MiB"));
            }
        }
    }

    async fn on_client(&mut self, packet: &[u8], legs: Legs) -> io::Result<Option<ClientError>> {
        match self.method.on_client(packet, legs) {
            FromClient::Pass => self.send_to_database(packet).await?,
            FromClient::GiveKey => {
                let mut result = vec![1];
                result.extend(self.key.pem()?.as_bytes());
                self.send_to_client(&result).await?;
            }
            FromClient::Decrypt => match self.key.decrypt(packet)? {
                Some(hidden) => {
                    let password = mixed(&hidden, self.method.nonce());
                    self.send_to_database(&password).await?;
                }
                None => return Ok(Some(ClientError::wrong_public_key())),
            },
            FromClient::AskKey(word) => self.send_to_database(&[word]).await?,
            FromClient::Refuse => return Ok(Some(ClientError::cleartext_password_refused())),
        }
        Ok(None)
    }

    async fn send_to_client(&mut self, payload: &[u8]) -> io::Result<()> {
        self.client.send(payload, self.to_client).await?;
        self.to_client = self.to_client.wrapping_add(1);
        Ok(())
    }

    async fn send_to_database(&mut self, payload: &[u8]) -> io::Result<()> {
        self.database.send(payload, self.to_database).await?;
        self.to_database = self.to_database.wrapping_add(1);
        Ok(())
    }

    async fn fail(&mut self, failure: &ClientError) -> io::Result<AuthOutcome> {
        self.send_to_client(&failure.payload()).await?;
        Ok(AuthOutcome::Failed)
    }
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Whether a complete frame is buffered.
fn whole(bytes: &[u8]) -> bool {
    packet::header(bytes).is_some_and(|(length, _)| bytes.len() >= packet::HEADER + length)
}
