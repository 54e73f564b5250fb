//! A stream to a coordinator in the same process, without sockets or encoding.

use super::Client;
use crate::wire::{FromProxy, ToProxy};
use std::pin::Pin;
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

type Opened = Result<Response<ReceiverStream<Result<ToProxy, Status>>>, Status>;

/// Opens a stream as the gRPC call `Session` does.
pub type InProcess =
    Arc<dyn Fn(ReceiverStream<FromProxy>) -> Pin<Box<dyn Future<Output = Opened> + Send>> + Send + Sync>;

impl Client {
    /// Uses this coordinator in place of the addresses. Call it before the connection starts.
    pub fn set_in_process(&self, coordinator: InProcess) {
        let _ = self.shared.in_process.set(coordinator);
    }
}
