//! Makes statements in a global transaction interruptible, and reports such an interrupt as a deadlock.

use super::{End, Session, pipeline::Pipeline};
use crate::{
    isolation::interrupt::InterruptGate,
    txn::xa::PreparedWait,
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
        let wait = PreparedWait::new(&resource.backend, &gate);
        (self.pipeline.gate, self.pipeline.prepared_wait) = (Some(gate), wait.clone());
        let watch = PreparedWait::watch(wait, &resource.backend, (self.server.id, xid), self.lock_wait());
        tokio::select! {
            biased;
            done = async {
                self.on_message(message).await?;
                self.close_gate().await;
                Ok::<_, End>(())
            } => done?,
            () = watch => {}
        }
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
                Some(cycle) => {
                    let failure = PreparedWait::error(self.prepared_wait.as_ref(), &cycle);
                    Message { tag: b'E', frame: failure.response().into() }
                }
                None => error,
            },
            _ => error,
        }
    }
}
