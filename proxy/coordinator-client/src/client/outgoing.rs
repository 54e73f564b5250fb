//! What the connection's writer takes from its queue.

use atone_protocol::{
    messages::{Answer, FromProxy},
    wire::proxy_message::Body,
};
use tokio::sync::oneshot;

pub(super) enum Outgoing {
    /// Expects an answer. `reply` is closed when the caller stops waiting.
    Call { id: u64, body: Body, reply: oneshot::Sender<Answer> },
    /// Expects no answer.
    Report(FromProxy),
}
