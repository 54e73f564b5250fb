//! Protocol state of a PostgreSQL session: the transaction block, the pipeline up to the next Sync, and error recovery.

use super::block_start::BlockStart;
use crate::txn::ClientError;

/// ReadyForQuery status: no transaction is open.
pub const IDLE: u8 = b'I';
/// ReadyForQuery status: a transaction is open.
pub const OPEN: u8 = b'T';
/// ReadyForQuery status: the open transaction has failed.
pub const FAILED: u8 = b'E';

/// The proxy's model of the server session.
#[derive(Default)]
pub struct ProtocolState {
    /// The status of the last ReadyForQuery, updated when a later statement ends the transaction.
    pub status: u8,
    /// The client has an explicit transaction block open.
    pub block: bool,
    pub block_start: BlockStart,
    /// The proxy has opened a block around the statements of a multi-statement Query.
    pub text_block: bool,
    /// The server's "no transaction in progress" notice, saved for a PREPARE TRANSACTION that ends the proxy's block.
    pub no_block: Vec<u8>,
    /// Statements have run since the last Sync.
    pub unsynced: bool,
    /// An Execute was sent outside a block since the last Sync.
    pub executed: bool,
    /// The last message was a simple Query after such an Execute. From PostgreSQL 18 on, that does not end the pipeline.
    pub queried: bool,
    /// That has happened in this session. PostgreSQL 18 may then fail the next message after a Sync, which the client must see.
    pub has_queried: bool,
    /// The client's next message is a Sync.
    pub last: bool,
    /// That Sync was already sent with a COMMIT or ROLLBACK, and returned this status.
    pub synced: Option<u8>,
    /// The client has sent an earlier message since the last ReadyForQuery.
    pub begun: bool,
    /// The server has heard nothing of the control statement that runs next.
    pub local: bool,
    /// A simple Query is running. Its last CommandComplete is sent only after the commit.
    pub querying: bool,
    /// An error occurred, and the client's messages are skipped until its Sync.
    pub skipping: bool,
    /// The proxy refuses the commit, for example because the counters show uncaptured changes.
    pub refused: bool,
    /// The proxy has made the server's transaction fail, and the server awaits a Sync.
    pub poisoned: bool,
    /// The proxy ended the client's block. The client's next statement gets this error.
    pub ended: Option<ClientError>,
    /// Like `ended`, for an implicit transaction in a pipeline.
    pub due: Option<Due>,
}

impl ProtocolState {
    pub fn new(status: u8) -> Self {
        Self { status, ..Self::default() }
    }

    /// Whether the block has failed, so that the server accepts only statements that end it.
    pub fn failed(&self) -> bool {
        self.block && self.status == FAILED
    }

    /// Records a statement that the client runs.
    pub fn observe_statement(&mut self, text: &[u8]) {
        self.block_start.observe(text, self.status == IDLE);
    }

    /// Whether an implicit transaction has executed something since the last Sync.
    pub fn pipelined(&self) -> bool {
        self.executed || self.queried
    }

    /// Whether anything has run since the last Sync.
    pub fn awaits_sync(&self) -> bool {
        self.unsynced || self.pipelined()
    }

    /// A COMMIT, ROLLBACK or ROLLBACK TO succeeded, which clears a failure before any ReadyForQuery reports it. `open`: a block remains.
    pub fn set_block(&mut self, open: bool) {
        self.block = open;
        self.status = if open { OPEN } else { IDLE };
    }

    /// A Sync ended the pipeline, with this status if the server sent one.
    pub fn synchronized(&mut self, status: Option<u8>) {
        self.status = status.unwrap_or(self.status);
        self.block = self.status != IDLE;
        (self.skipping, self.unsynced, self.refused, self.text_block) = (false, false, false, false);
        (self.executed, self.queried) = (false, false);
    }
}

/// An error for the client's next statement, because none is running that could report it.
pub struct Due {
    /// The ErrorResponse.
    pub frame: Vec<u8>,
    /// A lone Sync gets the error too.
    pub at_sync: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_ends_error_recovery_but_not_a_failed_block() {
        let mut state = ProtocolState { executed: true, skipping: true, ..ProtocolState::new(OPEN) };
        assert!(state.awaits_sync());
        state.synchronized(Some(FAILED));
        assert!(state.failed() && !state.skipping && !state.awaits_sync());
        state.set_block(true);
        assert!(state.block && !state.failed());
        state.synchronized(Some(IDLE));
        assert!(!state.block);
    }
}
