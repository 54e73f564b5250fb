//! Makes statements in a global transaction interruptible, and reports such an interrupt as a deadlock.

use super::{End, Session, pipeline::Pipeline};
use crate::{
    isolation::interrupt::InterruptGate,
    txn::ClientError,
    wire::postgres::{Fault, message::Message},
};
use atone_protocol::Xid;
use std::sync::Arc;

/// query_canceled
const CANCELLED: &str = "57014";

impl Session {
    /// Handles a message in a global transaction, under the deadlock monitor.
    pub async fn on_global_message(&mut self, xid: Xid, message: Message) -> Result<(), End> {
        let gate = Arc::new(InterruptGate::new(self.server.cancellable.interrupt()));
        let resource = self.resource.clone();
        let running = resource.monitor.begin(self.server.id, xid, gate.clone());
        self.pipeline.gate = Some(gate);
        self.on_message(message).await?;
        self.close_gate().await;
        drop(running);
        Ok(())
    }

    /// Ends the period in which the statement may be interrupted. A late cancel cannot hit the next
    /// statement: the backend gets it first, and discards it while idle.
    pub async fn close_gate(&mut self) {
        if let Some(gate) = self.pipeline.gate.take() {
            gate.close().await;
        }
    }
}

impl Pipeline {
    /// Replaces the error of a cancelled deadlock victim with a deadlock error.
    pub async fn translate_error(&self, error: Message) -> Message {
        match &self.gate {
            Some(gate) if Fault::read(error.body()).state == CANCELLED => match gate.cycle().await {
                Some(cycle) => Message { tag: b'E', frame: ClientError::deadlock(&cycle).response().into() },
                None => error,
            },
            _ => error,
        }
    }
}
