//! A new session's `atone` settings. The server does not report custom settings, so they are queried once.

use super::{
    handshake::{MESSAGE_LIMIT, framed},
    isolation::read_committed::SETTING,
};
use crate::{
    isolation::{lock_wait, read_committed},
    net::Packets,
    wire::postgres::message::row,
};
use std::{io, time::Duration};

const QUERY: &[u8] =
    b"SELECT pg_catalog.current_setting('atone.isolation', true), pg_catalog.current_setting('atone.lock_wait', true)\0";

/// Their initial values.
#[derive(Default)]
pub struct InitialSettings {
    /// Reads may need checking: the isolation setting is `read_committed`, invalid or unknown.
    pub isolated: bool,
    /// `atone.lock_wait`, if it is set.
    pub lock_wait: Option<Duration>,
}

/// Queries them after the first ReadyForQuery.
pub async fn ask(database: &mut Packets, client: &mut Packets) -> io::Result<InitialSettings> {
    database.write(&framed(b'Q', QUERY)).await?;
    let mut given = InitialSettings { isolated: true, lock_wait: None };
    loop {
        let message = database.message(MESSAGE_LIMIT).await?;
        match message.tag {
            b'D' => {
                let values = row(message.body()).unwrap_or_default();
                let text = |at: usize| std::str::from_utf8((*values.get(at)?)?).ok();
                given.isolated = read_committed::read(SETTING, text(0)) != Ok(false);
                // An invalid value is reported at the first write.
                given.lock_wait = lock_wait::read("atone.lock_wait", text(1)).unwrap_or_default();
            }
            b'S' => client.write(&message.frame).await?,
            b'Z' => return Ok(given),
            _ => {}
        }
    }
}
