//! Makes commands in a global transaction interruptible, and reports such an interrupt as a deadlock.

use super::{Command, End, ServerConnection, Session};
use crate::{
    isolation::interrupt::{Interrupt, InterruptGate},
    txn::{ClientError, ServerError, xa::PreparedWait},
    wire::mysql::{command, packet},
};
use atone_protocol::Xid;
use bytes::Bytes;
use std::{io, sync::Arc};

/// ER_QUERY_INTERRUPTED.
pub const INTERRUPTED: u16 = 1317;
/// The size limit for the reply to a ping.
const PING_LIMIT: usize = 1 << 20;

impl Session {
    /// Runs a command in a global transaction, under the deadlock monitor.
    pub async fn dispatch_interruptible(&mut self, xid: Xid, command: Command) -> Result<(), End> {
        // Each statement of a multi-statement has its own gate.
        self.server.close_gate().await?;
        let gate = Arc::new(InterruptGate::new(self.interrupt()));
        let resource = self.resource.clone();
        let running = resource.monitor.begin(self.server.id, xid, gate.clone());
        let wait = PreparedWait::new(&resource.backend, &gate);
        (self.server.gate, self.server.prepared_wait) = (Some(gate), wait.clone());
        let watch = PreparedWait::watch(wait, &resource.backend, (self.server.id, xid), self.lock_wait());
        tokio::select! {
            biased;
            done = async {
                self.dispatch_global(command).await?;
                Ok::<_, End>(self.server.close_gate().await?)
            } => done?,
            () = watch => {}
        }
        drop(running);
        Ok(())
    }

    pub fn interrupt(&self) -> Interrupt {
        // The identity is known since the session entered the global transaction.
        let server_identity = self.server.identity.clone().unwrap_or_default();
        let (mysql, number) = (self.frontend.mysql.clone(), self.server.id);
        Box::new(move || {
            let (mysql, server_identity) = (mysql.clone(), server_identity.clone());
            Box::pin(async move { mysql.interrupt(number, &server_identity).await })
        })
    }

    /// KILL QUERY undid only the statement. Rolls back the rest, as the server does after its own deadlocks.
    pub async fn abort_deadlock_victim(&mut self, failure: ClientError) -> Result<(), End> {
        self.roll_back_local().await?;
        self.state.aborted = Some(failure);
        Ok(())
    }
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
