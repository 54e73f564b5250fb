//! The transaction block: whether one is open, who opened it, and whether it has failed.
//!
//! A client opens an *explicit* block with BEGIN. The proxy opens an *internal* one where the server would treat several
//! statements as a block, or where a statement must not commit before its check. Without a block, the statements up to a Sync
//! form an *implicit* transaction, which the module `batch` follows.
//!
//! The client's *batch* is its messages up to a Sync or a simple Query. The *relay* is the session's fast path, which forwards
//! the messages that the proxy need not intercept.
//!
//! `Block` also finds the message that may take the block's snapshot. The session notes that moment, because the snapshot may
//! still show a change that is undone later.
//!
//! Methods that are named after an event, such as `ended`, tell `Block` that it has happened.

use crate::statement::BlockRole;
use atone_proxy_branch::ClientError;

/// ReadyForQuery status: no transaction is open.
pub(crate) const IDLE: u8 = b'I';

/// ReadyForQuery status: a transaction is open.
pub(crate) const OPEN: u8 = b'T';

/// ReadyForQuery status: the open transaction has failed.
pub(crate) const FAILED: u8 = b'E';

/// Which block is open, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    None,
    Explicit,
    Internal,
}

/// Where the latest statement stands in its block. Before the first statement runs, the proxy can roll the block back and begin
/// it again without the client noticing, which gives it a new snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    /// The statement has begun the block, or set its characteristics.
    Opening,
    /// The statement is the first after those that open the block.
    First,
    /// The statement is a later one, or is outside a block.
    Other,
}

pub(crate) struct Block {
    /// The status of the last ReadyForQuery, updated when a later statement ends the transaction or its failure.
    status: u8,
    kind: Kind,
    position: Position,
    /// A message has come since the block was opened. At REPEATABLE READ the block may have its snapshot since then.
    may_have_snapshot: bool,
    /// Why the proxy has rolled the client's block back. Its statements get this error until it ends the block.
    aborted: Option<ClientError>,
    /// Counts the transactions that the client has ended.
    ends: u64,
}

impl Block {
    pub(crate) fn new(status: u8) -> Self {
        Self {
            status,
            kind: Kind::None,
            position: Position::Other,
            may_have_snapshot: false,
            aborted: None,
            ends: 0,
        }
    }

    pub(crate) fn status(&self) -> u8 {
        self.status
    }

    /// How many transactions the client has ended. The status does not show an end if another block has begun at once.
    pub(crate) fn ends(&self) -> u64 {
        self.ends
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.status == IDLE
    }

    pub(crate) fn is_open(&self) -> bool {
        self.kind != Kind::None
    }

    pub(crate) fn is_explicit(&self) -> bool {
        self.kind == Kind::Explicit
    }

    pub(crate) fn is_internal(&self) -> bool {
        self.kind == Kind::Internal
    }

    /// Whether the server accepts only statements that end the block.
    pub(crate) fn has_failed(&self) -> bool {
        self.is_explicit() && self.status == FAILED
    }

    /// Whether the current statement is the first of the client's block.
    pub(crate) fn is_at_start(&self) -> bool {
        self.is_explicit() && self.position == Position::First
    }

    pub(crate) fn abort_reason(&self) -> Option<&ClientError> {
        self.aborted.as_ref()
    }

    /// Moves `position` when the client runs a statement or Query. `role` says what that means for the start of a block.
    pub(crate) fn statement_received(&mut self, role: BlockRole) {
        self.position = match (self.position, role) {
            // A Query with several statements has no single first one.
            (Position::Opening, BlockRole::Several) => Position::Other,
            // `SET TRANSACTION ISOLATION LEVEL` takes no snapshot.
            (Position::Opening, BlockRole::SetsLevel) => Position::Opening,
            (Position::Opening, BlockRole::Begins | BlockRole::Other) => Position::First,
            // A `BEGIN` inside a block opens nothing.
            (Position::First | Position::Other, BlockRole::Begins) if self.is_idle() => Position::Opening,
            (Position::First | Position::Other, _) => Position::Other,
        };

        // Such a message counts only for the first statement of its block.
        self.may_have_snapshot &= self.position == Position::First;
    }

    /// A message for a statement has come, such as a Parse. Returns whether it is the first that may take the snapshot of a block.
    pub(crate) fn message_received(&mut self) -> bool {
        if self.position != Position::Opening || self.may_have_snapshot {
            return false;
        }
        self.may_have_snapshot = true;
        true
    }

    /// Whether the statement that has just been received in this role comes before the snapshot of a block, or may take it.
    pub(crate) fn may_take_snapshot(&self, role: BlockRole) -> bool {
        // An earlier message at the start of the block may have taken the snapshot already.
        let is_at_start_without_snapshot = self.position != Position::Other && !self.may_have_snapshot;

        // For example, the Query `BEGIN; SELECT …`.
        let may_begin_and_read = role == BlockRole::Several && self.is_idle();
        is_at_start_without_snapshot || may_begin_and_read
    }

    /// Records the status of a ReadyForQuery that does not end the client's batch, or that the relay has passed on. `None` keeps
    /// the old status.
    pub(crate) fn reported(&mut self, status: Option<u8>) {
        self.status = status.unwrap_or(self.status);
    }

    /// The client's Sync has been answered. An internal block never outlasts it.
    pub(crate) fn synchronized(&mut self, status: Option<u8>) {
        self.reported(status);
        self.relay_drained(false);
    }

    /// Derives `kind` from the status, once all relayed messages have been answered. An open transaction counts as an explicit
    /// block, unless the caller knows it to be `implicit`. From PostgreSQL 18 on, an implicit transaction can stay open after a
    /// simple Query.
    pub(crate) fn relay_drained(&mut self, implicit: bool) {
        self.kind = if self.is_idle() || implicit { Kind::None } else { Kind::Explicit };
    }

    pub(crate) fn begun_by_client(&mut self) {
        self.kind = Kind::Explicit;
    }

    pub(crate) fn begun_internally(&mut self) {
        self.kind = Kind::Internal;
    }

    /// The client is about to end the transaction, so an internal block counts as its own.
    pub(crate) fn adopted(&mut self) {
        if self.is_internal() {
            self.kind = Kind::Explicit;
        }
    }

    /// A COMMIT or ROLLBACK has ended the transaction. `chain`: it has begun the next block.
    pub(crate) fn ended(&mut self, chain: bool) {
        self.ends += 1;
        (self.status, self.kind) = if chain { (OPEN, Kind::Explicit) } else { (IDLE, Kind::None) };
    }

    /// A ROLLBACK TO has succeeded, which clears a failure before any ReadyForQuery reports that.
    pub(crate) fn recovered(&mut self) {
        self.status = OPEN;
        if !self.is_open() {
            self.kind = Kind::Explicit;
        }
    }

    /// The proxy rolls the transaction back. That ends an internal block. An explicit one stays, because the client still
    /// believes that it is open.
    pub(crate) fn abandoned(&mut self) {
        if self.is_internal() {
            self.kind = Kind::None;
        }
    }

    /// The proxy has replaced the client's block by a failed one, whose status the server has reported.
    pub(crate) fn aborted(&mut self, status: Option<u8>, why: ClientError) {
        (self.status, self.aborted) = (status.unwrap_or(FAILED), Some(why));
    }

    /// The client ends its block. Returns why the proxy had aborted it, if so.
    pub(crate) fn abort_acknowledged(&mut self) -> Option<ClientError> {
        self.aborted.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statement::Statement;

    #[test]
    fn each_event_leads_to_its_state() {
        let events: [(fn(&mut Block), _); 12] = [
            (Block::begun_internally, (Kind::Internal, IDLE)),
            (Block::abandoned, (Kind::None, IDLE)),
            (Block::adopted, (Kind::None, IDLE)),
            (Block::begun_internally, (Kind::Internal, IDLE)),
            (Block::adopted, (Kind::Explicit, IDLE)),
            (|block| block.synchronized(Some(FAILED)), (Kind::Explicit, FAILED)),
            (Block::recovered, (Kind::Explicit, OPEN)),
            (Block::abandoned, (Kind::Explicit, OPEN)),
            (|block| block.aborted(None, crate::error::stopping()), (Kind::Explicit, FAILED)),
            (|block| block.ended(true), (Kind::Explicit, OPEN)),
            (|block| block.relay_drained(true), (Kind::None, OPEN)),
            (|block| block.synchronized(Some(IDLE)), (Kind::None, IDLE)),
        ];
        let mut block = Block::new(IDLE);
        for (step, (event, expected)) in events.into_iter().enumerate() {
            event(&mut block);
            assert_eq!((block.kind, block.status), expected, "step {step}");
            assert_eq!(block.has_failed(), block.status == FAILED);
        }
    }

    #[test]
    fn only_the_statement_after_begin_is_the_first() {
        for (texts, expected) in [
            (&["BEGIN", "SELECT 1"][..], Position::First),
            (
                &["START TRANSACTION;", "set transaction isolation level repeatable read", "SELECT 1;"],
                Position::First,
            ),
            (&["BEGIN", "SELECT 1", "SELECT 2"], Position::Other),
            (&["BEGIN", "SET LOCAL a.b = 1", "SELECT 2"], Position::Other),
            (&["BEGIN", "SET TRANSACTION SNAPSHOT '1'", "SELECT 2"], Position::Other),
            (&["BEGIN; SELECT 1", "SELECT 2"], Position::Other),
            (&["BEGIN", "SELECT 1; SELECT 2"], Position::Other),
            (&["BEGIN", "SELECT 1", "BEGIN", "SELECT 2"], Position::Other),
        ] {
            let mut block = Block::new(IDLE);
            for text in texts {
                block.statement_received(Statement::of(text).plan.traits.block_role);
                block.reported(Some(OPEN));
            }
            assert_eq!(block.position, expected, "{texts:?}");
        }
    }
}
