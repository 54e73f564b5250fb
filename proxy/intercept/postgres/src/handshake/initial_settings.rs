//! Queries a new session's `atone` settings and its server's identity, once. The server reports neither by itself.
//!
//! The *identity* is a text that changes whenever the server may have lost commits, as after a crash or a failover. Every session
//! asks for it at the start, because it may later join a global transaction in the middle of a pipeline, where it could not ask.

use super::startup::MESSAGE_LIMIT;
use crate::statement::{ISOLATION, LOCK_WAIT};
use atone_proxy_config::Isolation;
use atone_proxy_io::{net::Packets, wire::postgres::row};
use atone_proxy_isolation::lock_wait;
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::{io, time::Duration};

const QUERY: &str = "SELECT pg_catalog.current_setting('atone.isolation', true), pg_catalog.current_setting('atone.lock_wait', true), \
    pg_catalog.current_setting('default_transaction_isolation')";

/// The settings' initial values.
#[derive(Default)]
pub(crate) struct InitialSettings {
    /// `atone.isolation`, if it is set. An invalid value counts as `read_committed`, and so does a failed query. At that level
    /// the proxy reads the setting again with a checked read, and fails that read if the value is invalid.
    pub(crate) isolation: Option<Isolation>,
    /// `default_transaction_isolation`.
    pub(crate) level: String,
    /// `atone.lock_wait`, if it is set.
    pub lock_wait: Option<Duration>,
    /// The result of the identity query; empty if it failed.
    pub(crate) identity: String,
}

/// Queries the settings and the identity after the first ReadyForQuery. `identity` is the SQL that returns the server's identity.
/// ParameterStatus messages are forwarded to the client.
pub(crate) async fn request(
    database: &mut Packets,
    client: &mut Packets,
    identity: &str,
) -> io::Result<InitialSettings> {
    let mut out = BytesMut::new();
    frontend::query(QUERY, &mut out)?;
    frontend::query(identity, &mut out)?;
    database.write(&out).await?;
    let mut given =
        InitialSettings { isolation: Some(Isolation::ReadCommitted), ..InitialSettings::default() };

    // `second` is true once the reply to the first query has ended. `D` is DataRow, `S` ParameterStatus and `Z` ReadyForQuery.
    let mut second = false;
    loop {
        let message = database.message(MESSAGE_LIMIT).await?;
        match message.tag {
            b'D' if second => {
                let value = row(message.body()).and_then(|values| *values.first()?);
                given.identity = String::from_utf8_lossy(value.unwrap_or_default()).into_owned();
            }
            b'D' => {
                let values = row(message.body()).unwrap_or_default();
                let text = |at: usize| std::str::from_utf8((*values.get(at)?)?).ok();
                given.isolation =
                    Isolation::parse(ISOLATION, text(0)).unwrap_or(Some(Isolation::ReadCommitted));
                given.level = text(2).unwrap_or_default().to_owned();
                // An invalid value is reported at the first write.
                given.lock_wait = lock_wait::read(LOCK_WAIT, text(1)).unwrap_or_default();
            }
            b'S' => client.write(&message.frame).await?,
            b'Z' if second => return Ok(given),
            b'Z' => second = true,
            _ => {}
        }
    }
}
