//! A command inside a global transaction, which may have to yield: the server's word that it was interrupted becomes ours that
//! there was a deadlock.

use super::{Command, End, ServerConnection, Session};
use crate::{
    isolation::interrupt::{Interrupt, InterruptGate},
    txn::{ClientError, ServerError},
    wire::mysql::{command, packet},
};
use atone_protocol::Xid;
use bytes::Bytes;
use std::{io, sync::Arc};

/// A statement was interrupted (ER_QUERY_INTERRUPTED).
pub const INTERRUPTED: u16 = 1317;
/// An answer to a ping is never larger.
const PING_LIMIT: usize = 1 << 20;

impl Session {
    /// Runs a command inside a global transaction: as long as it does, it may be interrupted.
    pub async fn dispatch_interruptible(&mut self, xid: Xid, command: Command) -> Result<(), End> {
        // A statement among several of one text has its own.
        self.server.close_gate().await?;
        let gate = Arc::new(InterruptGate::new(self.interrupt()));
        let resource = self.resource.clone();
        let running = resource.monitor.begin(self.server.id, xid, gate.clone());
        self.server.gate = Some(gate);
        self.dispatch_global(command).await?;
        self.server.close_gate().await?;
        drop(running);
        Ok(())
    }

    pub fn interrupt(&self) -> Interrupt {
        // It is known since the session has entered.
        let server_identity = self.server.identity.clone().unwrap_or_default();
        let (mysql, number) = (self.frontend.mysql.clone(), self.server.id);
        Box::new(move || {
            let (mysql, server_identity) = (mysql.clone(), server_identity.clone());
            Box::pin(async move { mysql.interrupt(number, &server_identity).await })
        })
    }

    /// The statement had to yield: the server has only undone that, and the rest of the local transaction goes as after a
    /// deadlock of its own.
    pub async fn abort_deadlock_victim(&mut self, failure: ClientError) -> Result<(), End> {
        self.roll_back_local().await?;
        self.state.aborted = Some(failure);
        Ok(())
    }
}

impl ServerConnection {
    /// What the server says of an error; of an interruption for a circle we say what it is.
    pub async fn translate_error(&mut self, code: u16, payload: Bytes) -> ServerError {
        if code == INTERRUPTED
            && let Some(gate) = &self.gate
            && let Some(cycle) = gate.cycle().await
        {
            let failure = ClientError::deadlock(&cycle);
            let (code, payload) = (failure.code(), failure.payload().into());
            self.deadlock_error = Some(failure);
            return ServerError { code, payload };
        }
        ServerError { code, payload }
    }

    /// From here on nothing interrupts it.
    pub async fn close_gate(&mut self) -> io::Result<()> {
        let Some(gate) = self.gate.take() else { return Ok(()) };
        let met = self.deadlock_error.take().is_some();
        if gate.close().await && !met {
            // It may have come too late for the statement, and is not to hit the next: whatever it hits is over then.
            self.packets.write(&packet::frames(&[command::PING], 0).0).await?;
            self.packets.packet(PING_LIMIT).await?;
        }
        Ok(())
    }
}
