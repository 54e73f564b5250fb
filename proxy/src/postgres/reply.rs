//! The buffer of messages for the client. A reply waits here while the proxy may still replace it with an error.

use crate::txn::ClientError;

/// Messages not yet sent to the client.
#[derive(Default)]
pub struct Reply {
    pub bytes: Vec<u8>,
    /// The offset of the last statement's CommandComplete.
    pub complete: Option<usize>,
    /// How often a large result had to be sent before its end.
    pub overflows: u64,
}

impl Reply {
    /// Appends an ErrorResponse.
    pub fn error(&mut self, error: &ClientError) {
        self.bytes.extend(error.response());
    }

    /// Empties the buffer, for sending.
    pub fn take(&mut self) -> Vec<u8> {
        self.complete = None;
        std::mem::take(&mut self.bytes)
    }
}
