//! The connection handshake. Startup parameters and authentication pass through, so the database alone
//! decides who may connect. The proxy negotiates only TLS.

use super::{
    cancel::Cancels,
    initial_settings::{self, InitialSettings},
};
use crate::{
    net::{Packets, Stream},
    txn::ClientError,
    wire::postgres::{
        Fault,
        message::{HEADER, Reader, parameter},
        startup::{self, First, Startup, misses_channel_binding, without_channel_binding},
    },
};
use std::{collections::BTreeMap, io};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

/// The size limit for a handshake message.
pub const MESSAGE_LIMIT: usize = 1 << 20;
/// The first byte of a TLS handshake. A startup packet starts with the high byte of its length.
const HANDSHAKE: u8 = 0x16;

/// Both connections after a successful handshake.
pub struct Connected {
    pub client: Packets,
    pub database: Packets,
    /// The client's startup packet.
    pub startup: Startup,
    /// The server's ParameterStatus values.
    pub parameters: BTreeMap<String, String>,
    /// The session's cancel key.
    pub key: Vec<u8>,
    pub status: u8,
    /// The `atone` settings from the server's configuration, ALTER ROLE or ALTER DATABASE.
    pub given: InitialSettings,
}

/// The configuration for handshakes.
pub struct Handshake<'a> {
    /// Set if the proxy offers TLS to clients.
    pub acceptor: Option<&'a TlsAcceptor>,
    /// The cancel registry, which also connects to the server.
    pub cancels: &'a Cancels,
    /// The protected database.
    pub database: &'a str,
}

impl Handshake<'_> {
    /// Relays the handshake. `None`: there is no session, and the client has any error.
    pub async fn authenticate(&self, client: TcpStream) -> io::Result<Option<Connected>> {
        let near = client.peer_addr().is_ok_and(|from| from.ip().to_canonical().is_loopback());
        let Some((mut client, packet, startup)) = self.first(client).await? else { return Ok(None) };
        let mut database = match self.cancels.connector.connect(true).await {
            Ok(database) => database,
            Err(error) => {
                client.write(&ClientError::unreachable(&error.to_string()).fatal_response()).await?;
                return Ok(None);
            }
        };
        database.write(&packet).await?;
        let mut parameters = BTreeMap::new();
        let mut key = Vec::new();
        loop {
            let message = tokio::select! {
                message = database.message(MESSAGE_LIMIT) => message?,
                more = client.fill() => {
                    if !more? { return Ok(None) }
                    if client.arrived().len() > MESSAGE_LIMIT {
                        return Err(invalid("the client sent over 1 MiB before authenticating"));
                    }
                    continue;
                }
            };
            match message.tag {
                b'R' => match Reader(message.body()).int() {
                    Some(0 | 12) => client.write(&message.frame).await?,
                    // A cleartext password. If one connection uses TLS the other must too, unless it is a
                    // loopback client.
                    Some(3) if client.is_tls() != database.is_tls() && (client.is_tls() || !near) => {
                        client.write(&ClientError::cleartext_password().fatal_response()).await?;
                        return Ok(None);
                    }
                    Some(10) => {
                        let Some(offered) = without_channel_binding(message.body()) else {
                            return Err(invalid("a malformed list of SASL mechanisms"));
                        };
                        client.write(&framed(b'R', &offered)).await?;
                        let answer = client.message(MESSAGE_LIMIT).await?;
                        if database.is_tls() && misses_channel_binding(answer.body()) {
                            database = self.again_without_tls(&packet).await?;
                        }
                        database.write(&answer.frame).await?;
                    }
                    Some(_) => {
                        client.write(&message.frame).await?;
                        // Every request except SASLFinal (12) needs a response.
                        let answer = client.message(MESSAGE_LIMIT).await?;
                        database.write(&answer.frame).await?;
                    }
                    None => return Err(invalid("a short authentication request")),
                },
                b'E' => {
                    client.write(&message.frame).await?;
                    return Ok(None);
                }
                b'S' => {
                    parameters.extend(parameter(message.body()));
                    client.write(&message.frame).await?;
                }
                b'K' => {
                    key = message.body().to_vec();
                    client.write(&message.frame).await?;
                }
                b'Z' => {
                    let status = message.body().first().copied().unwrap_or(b'I');
                    let given = match super::settings::fit(self.database, &startup).is_ok() {
                        true => initial_settings::ask(&mut database, &mut client).await?,
                        false => InitialSettings::default(),
                    };
                    client.write(&message.frame).await?;
                    return Ok(Some(Connected { client, database, startup, parameters, key, status, given }));
                }
                _ => client.write(&message.frame).await?,
            }
        }
    }

    /// Negotiates TLS and handles cancel requests. Returns the startup packet, raw and parsed.
    async fn first(&self, client: TcpStream) -> io::Result<Option<(Packets, Vec<u8>, Startup)>> {
        let mut first = [0];
        client.peek(&mut first).await?;
        let mut client = if first[0] == HANDSHAKE {
            self.accept_tls(client).await?
        } else {
            Packets::new(Stream::Plain(client))
        };
        loop {
            let packet = client.startup(startup::LIMIT).await?;
            match startup::read(&packet) {
                None => {
                    let told = ClientError::protocol(
                        "unsupported startup packet: expected protocol version 3, or an SSL, GSS or \
                             cancel request",
                    );
                    client.write(&told.fatal_response()).await?;
                    return Ok(None);
                }
                Some(First::Tls) if self.acceptor.is_some() && !client.is_tls() => {
                    client.write(b"S").await?;
                    let stream =
                        client.into_stream().ok_or_else(|| invalid("bytes before the TLS handshake"))?;
                    let Stream::Plain(stream) = stream else { return Err(invalid("TLS inside TLS")) };
                    client = self.accept_tls(stream).await?;
                }
                Some(First::Tls | First::Gss) => client.write(b"N").await?,
                Some(First::Cancel) => {
                    let key = packet.get(8..).unwrap_or_default().to_vec();
                    self.cancels.forward(&key).await;
                    return Ok(None);
                }
                Some(First::Session(startup)) => {
                    let binds = |text: &str| text.to_ascii_lowercase().contains("atone.xid");
                    if startup
                        .parameters
                        .iter()
                        .any(|(name, value)| binds(name) || name == "options" && binds(value))
                    {
                        let why = "atone.xid cannot be a startup parameter; use SELECT atone_join('…') \
                                 after connecting";
                        client.write(&ClientError::invalid_value(why).fatal_response()).await?;
                        return Ok(None);
                    }
                    return Ok(Some((client, packet, startup)));
                }
            }
        }
    }

    async fn accept_tls(&self, stream: TcpStream) -> io::Result<Packets> {
        let acceptor =
            self.acceptor.ok_or_else(|| invalid("the client requested TLS, which is not configured"))?;
        Ok(Packets::new(Stream::Client(Box::new(acceptor.accept(stream).await?))))
    }

    /// Reconnects without TLS. The client signs that it supports channel binding, which the proxy did not
    /// offer. A server on TLS treats that as a downgrade attack, but one without TLS accepts it. SCRAM does
    /// not expose the password.
    async fn again_without_tls(&self, packet: &[u8]) -> io::Result<Packets> {
        let mut database = self.cancels.connector.connect(false).await?;
        database.write(packet).await?;
        let message = database.message(MESSAGE_LIMIT).await?;
        if message.tag == b'R' && Reader(message.body()).int() == Some(10) {
            return Ok(database);
        }
        let why = if message.tag == b'E' {
            Fault::read(message.body()).message
        } else {
            "it requests another authentication method".into()
        };
        Err(io::Error::other(format!(
            "the client announces SCRAM channel binding (connect with channel_binding=disable), and \
                 the database rejects a connection without TLS: {why}"
        )))
    }
}

pub fn framed(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut frame = vec![tag];
    frame.extend((body.len() as u32 + 4).to_be_bytes());
    frame.extend(body);
    debug_assert!(frame.len() >= HEADER);
    frame
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
