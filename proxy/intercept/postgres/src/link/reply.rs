//! The buffer of messages for the client. A reply waits here while the proxy may still replace it with an error.

use super::run_result::RunResult;
use atone_proxy_io::wire::postgres::messages;
use bytes::Bytes;

/// A buffer of at most this size is used again. A larger one is freed, so that an idle session stays small.
pub(super) const KEPT_CAPACITY: usize = 4 << 10;

/// Messages not yet sent to the client.
#[derive(Default)]
pub(crate) struct Reply {
    pub bytes: Vec<u8>,
    /// The offset of the last statement's CommandComplete.
    pub complete: Option<usize>,
    /// How often a large result had to be sent before its end.
    pub overflows: u64,
}

impl Reply {
    /// Appends the ParameterStatus and NotificationResponse messages among these.
    pub(crate) fn keep_async(&mut self, replies: &[u8]) {
        messages(replies)
            .filter(|(tag, _)| matches!(tag, b'S' | b'A'))
            .for_each(|(_, frame)| self.bytes.extend(frame));
    }

    /// Updates the buffer after the round trip `ran` has appended its replies. `is_query` says that a simple Query is running,
    /// and `in_block` that a transaction block is open.
    ///
    /// The client must see its messages in the order in which the server alone would send them. In a simple Query outside a
    /// block, the server commits before the last CommandComplete. So the notices of deferred triggers (`commit_notices`) go
    /// before that message, and an error of the commit replaces it.
    pub(crate) fn appended(&mut self, ran: &mut RunResult, is_query: bool, in_block: bool) {
        // `flushed` says that a part of the reply was sent meanwhile, so an earlier offset is no longer valid.
        if ran.flushed {
            self.overflows += 1;
            self.complete = None;
        }
        self.complete = ran.last_complete.or(self.complete);
        let error = ran.error.as_ref().filter(|error| error.is_forwarded).map(|error| &error.message.frame);

        if !ran.commit_notices.is_empty() {
            let at = match self.complete {
                // The notices go before that CommandComplete, which moves it.
                Some(complete) if is_query && !in_block => {
                    self.complete = Some(complete + ran.commit_notices.len());
                    ran.last_complete = self.complete;
                    complete
                }
                // In any other case they go to the end, before any error.
                Some(_) | None => self.bytes.len().saturating_sub(error.map_or(0, Bytes::len)),
            };
            self.bytes.splice(at..at, ran.commit_notices.drain(..));
        }

        // A failed commit takes the place of the Query's last CommandComplete.
        if let Some((error, at)) = error.zip(self.complete).filter(|_| is_query && ran.is_commit_refused) {
            self.bytes.truncate(at);
            self.bytes.extend(error);
        }
    }

    /// Empties the buffer, for sending.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.complete = None;
        std::mem::take(&mut self.bytes)
    }

    /// The bytes from [`Self::take`] have been sent, so that their memory can hold the next reply.
    pub(super) fn sent(&mut self, mut bytes: Vec<u8>) {
        if bytes.capacity() <= KEPT_CAPACITY {
            bytes.clear();
            self.bytes = bytes;
        }
    }
}
