//! SCRAM when both connections use TLS.
//!
//! With *channel binding*, a SCRAM proof covers the certificate that the client sees, which exposes anything between it and the
//! server. A client on TLS either binds its proof to the proxy's certificate, or states in the proof that it was offered no
//! binding. The server rejects both as an attack, so the exchange cannot be relayed. The proxy asks the client for its password
//! instead, and runs SCRAM with the server itself.

use super::startup::MESSAGE_LIMIT;
use crate::link::invalid;
use atone_proxy_io::{
    net::{Packets, server_tls},
    wire::postgres::{BodyReader, Message},
};
use bytes::BytesMut;
use postgres_protocol::{
    authentication::sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256},
    message::frontend,
};
use std::io;

const SASL_CONTINUE: i32 = 11;

const SASL_FINAL: i32 = 12;

/// Answers the server's AuthenticationSASL, which offers channel binding. Returns the server's error, if it sends one.
pub(crate) async fn log_in(database: &mut Packets, password: &[u8]) -> io::Result<Option<Message>> {
    let (mechanism, binding) = match database.peer_certificate().and_then(server_tls::end_point) {
        Some(hash) => (SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash)),
        None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
    };
    let mut scram = ScramSha256::new(password, binding);
    let mut out = BytesMut::new();
    frontend::sasl_initial_response(mechanism, scram.message(), &mut out)?;
    database.write(&out.split()).await?;
    let challenge = database.message(MESSAGE_LIMIT).await?;
    if challenge.tag == b'E' {
        return Ok(Some(challenge));
    }
    // This derives the key, which takes milliseconds.
    let derive = move || scram.update(data(&challenge, SASL_CONTINUE)?).map(|()| scram);
    let mut scram = tokio::task::spawn_blocking(derive).await??;
    frontend::sasl_response(scram.message(), &mut out)?;
    database.write(&out).await?;
    let last = database.message(MESSAGE_LIMIT).await?;
    if last.tag == b'E' {
        return Ok(Some(last));
    }
    scram.finish(data(&last, SASL_FINAL)?).map(|()| None)
}

/// The SASL data of an authentication request, which must be of the kind `step`.
fn data(message: &Message, step: i32) -> io::Result<&[u8]> {
    let mut reader = BodyReader(message.body());
    let expected = message.tag == b'R' && reader.int() == Some(step);
    if expected { Ok(reader.0) } else { Err(invalid("an unexpected message during SCRAM")) }
}
