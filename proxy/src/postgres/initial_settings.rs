//! Our settings as a session begins with them. The server reports none that it does not know itself, so that it is asked, once.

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

/// What they are.
#[derive(Default)]
pub struct InitialSettings {
    /// Reads may have to be checked: the setting says so, makes no sense, or was not told.
    pub isolated: bool,
    /// How long it queues for global locks.
    pub lock_wait: Option<Duration>,
}

/// Asks a server that is ready for the first time.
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
                // A wrong one is told with the first write.
                given.lock_wait = lock_wait::read("atone.lock_wait", text(1)).unwrap_or_default();
            }
            b'S' => client.write(&message.frame).await?,
            b'Z' => return Ok(given),
            _ => {}
        }
    }
}
