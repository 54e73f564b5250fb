//! Makes commands in a global transaction interruptible, and reports such an interrupt as a deadlock.

use super::{Connection, ServerConnection};
use crate::{
    isolation::interrupt::Interrupt,
    txn::{ServerError, xa::PreparedWait},
    wire::mysql::{command, packet},
};
use bytes::Bytes;
use std::io;

/// ER_QUERY_INTERRUPTED.
pub const INTERRUPTED: u16 = 1317;
/// The size limit for the reply to a ping.
const PING_LIMIT: usize = 1 << 20;

pub fn interrupter(conn: &Connection) -> Interrupt {
    // The identity is known since the session entered the global transaction.
    let server_identity = conn.server.identity.clone().unwrap_or_default();
    let (mysql, number) = (conn.frontend.mysql.clone(), conn.server.id);
    Box::new(move || {
        let (mysql, server_identity) = (mysql.clone(), server_identity.clone());
        Box::pin(async move { mysql.interrupt(number, &server_identity).await })
    })
}

impl ServerConnection {
    /// Replaces the error of an interrupted deadlock victim with a deadlock error.
    pub async fn translate_error(&mut self, code: u16, payload: Bytes) -> ServerError {
        if code == INTERRUPTED
            && let Some(gate) = &self.gate
            && let Some(cycle) = gate.cycle().await
        {
            let failure = PreparedWait::error(self.prepared_wait.as_ref(), &cycle);
            let (code, payload) = (failure.code(), failure.payload().into());
            self.deadlock_error = Some(failure);
            return ServerError { code, payload };
        }
        ServerError { code, payload }
    }

    /// Ends the period in which the statement may be interrupted.
    pub async fn close_gate(&mut self) -> io::Result<()> {
        let Some(gate) = self.gate.take() else { return Ok(()) };
        let met = self.deadlock_error.take().is_some();
        if gate.close().await && !met {
            // The interrupt may have missed the statement. A ping absorbs it, so that it cannot hit the next
            // one.
            self.packets.write(&packet::frames(&[command::PING], 0).0).await?;
            self.packets.packet(PING_LIMIT).await?;
        }
        Ok(())
    }
}
