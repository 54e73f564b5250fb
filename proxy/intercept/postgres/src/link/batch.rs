//! Tracks the current *batch*: the client's messages from one ReadyForQuery to its next Sync or simple Query.
//!
//! Outside a *block*, which is a transaction that began with BEGIN, the statements of a batch form one implicit transaction,
//! which the Sync commits. A Sync of the proxy would commit the earlier statements, and failing the transaction to take one
//! statement back would roll them back. So the proxy must know whether anything has run.
//!
//! A simple Query normally ends a batch too. From PostgreSQL 18 on, a Query that follows an Execute outside a block leaves the
//! implicit transaction open.
//!
//! If a Sync directly follows such a Query, that server answers it as if it had committed. The next message may then fail, and
//! roll the transaction back. When the proxy commits a branch in this way, it sends a harmless message at once to find that out
//! (`commit::finish`), and reports the branch as failed. The client may thus get the error earlier than without the proxy, but
//! never later.
//!
//! `Batch` is told of each event, by methods named after the event, and answers questions about the state. The message tags here
//! are `P` (Parse), `B` (Bind), `D` (Describe), `E` (Execute), `S` (Sync), `Q` (Query) and `F` (FunctionCall). A *control
//! statement*, such as `SELECT atone_commit(…)`, is answered by the proxy and does not reach the server. The *relay* is the mode
//! in which the session forwards messages as bytes, without intercepting them.

use super::block::Block;

/// What the implicit transaction consists of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Implicit {
    #[default]
    Nothing,
    Executes,
    /// Executes, and a simple Query as the last message.
    ExecutesAndQuery,
}

/// What is known of the Sync, or of the end of the Query, that will end the batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum NextSync {
    #[default]
    Later,
    /// The Sync directly follows the current statement.
    Follows,
    /// The Sync has been dealt with together with that statement, and leaves this status.
    Answered(u8),
}

/// The state of the current batch.
#[derive(Default)]
pub(crate) struct Batch {
    /// The server's major version.
    major: u32,
    /// A Query has continued an implicit transaction in this session. PostgreSQL 18 may then fail the next message after a Sync,
    /// and that error is for the client. So the proxy no longer puts a query with its own Sync first, which could take that
    /// error.
    was_continued: bool,
    current: Progress,
}

/// The part that each Sync resets.
#[derive(Default)]
struct Progress {
    implicit: Implicit,
    sync: NextSync,
    /// The client has sent an earlier message in this batch.
    begun: bool,
    /// A statement has been sent to the server, in a block or not.
    executed: bool,
    /// The relay has forwarded a Bind, whose portal the proxy does not know.
    bound_in_relay: bool,
    /// The current statement is the first of an implicit transaction, and no unknown portal is open.
    is_first: bool,
    /// A simple Query is running.
    is_query: bool,
}

impl Batch {
    pub(crate) fn new(major: u32) -> Self {
        Self { major, ..Self::default() }
    }

    /// Whether the client has sent an earlier message in this batch.
    pub(crate) fn has_begun(&self) -> bool {
        self.current.begun
    }

    pub(crate) fn has_executed(&self) -> bool {
        self.current.executed
    }

    /// Whether an implicit transaction is open.
    pub(crate) fn is_implicit(&self) -> bool {
        self.current.implicit != Implicit::Nothing
    }

    /// Whether anything has run since the last Sync.
    pub(crate) fn awaits_sync(&self) -> bool {
        self.has_executed() || self.is_implicit()
    }

    /// Whether the server may have portals that the proxy cannot bind again.
    pub(crate) fn has_unknown_portals(&self) -> bool {
        self.current.bound_in_relay
    }

    /// Whether the current statement is the first of an implicit transaction.
    pub(crate) fn is_first(&self) -> bool {
        self.current.is_first
    }

    /// Whether a simple Query is running. Its last CommandComplete is sent only after the commit.
    pub(crate) fn is_query(&self) -> bool {
        self.current.is_query
    }

    /// Whether the implicit transaction would stay open after a simple Query.
    pub(crate) fn survives_query(&self) -> bool {
        self.is_implicit() && self.major >= 18
    }

    /// Whether the last message was a simple Query that has left the implicit transaction open.
    pub(crate) fn ends_in_query(&self) -> bool {
        self.current.implicit == Implicit::ExecutesAndQuery
    }

    /// Whether the proxy may put a query with its own Sync before the current statement.
    pub(crate) fn allows_own_sync(&self) -> bool {
        self.is_first() && !self.was_continued
    }

    /// Whether the current statement is the last of the batch.
    pub(crate) fn sync_follows(&self) -> bool {
        self.current.sync != NextSync::Later
    }

    /// The relay has forwarded a message. `outside_block`: no block is open or being opened.
    pub(crate) fn relayed(&mut self, tag: u8, outside_block: bool) {
        match tag {
            b'E' => self.executed(outside_block, true),
            b'B' => self.current.bound_in_relay = true,
            b'S' => self.synchronized(),
            // A Query ends the batch, unless the implicit transaction survives it.
            b'Q' => self.current.executed &= self.survives_query(),
            _ => {}
        }
        self.message_handled(tag);
    }

    /// The relay stops while replies are outstanding. `synced`: its last message has ended a batch. Otherwise a statement is
    /// assumed to have run.
    pub(crate) fn relay_interrupted(&mut self, synced: bool) {
        self.current.executed = !synced;
    }

    /// An intercepted message is about to be handled. A Query before it is then no longer the last message.
    pub(crate) fn message_received(&mut self, tag: u8) {
        if self.ends_in_query() && matches!(tag, b'P' | b'B' | b'D' | b'E' | b'Q' | b'F') {
            self.current.implicit = Implicit::Executes;
        }
    }

    /// A message has been handled or relayed. After a Sync, Query or FunctionCall a new batch begins, unless something still
    /// awaits a Sync.
    pub(crate) fn message_handled(&mut self, tag: u8) {
        self.current.begun = !matches!(tag, b'S' | b'Q' | b'F') || self.awaits_sync();
    }

    /// An Execute is about to run. `reaches_server` is false for a control statement.
    pub(crate) fn execute_received(&mut self, block: &Block, sync_follows: bool, reaches_server: bool) {
        self.statement_received(block, sync_follows);
        self.executed(!block.is_explicit(), reaches_server);
    }

    /// The proxy is about to run the statements of a simple Query.
    pub(crate) fn query_received(&mut self, block: &Block, statements: usize) {
        self.statement_received(block, statements == 1);
        self.current.is_query = true;
    }

    /// A statement has been queued, so the next one is not the first of its transaction.
    pub(crate) fn statement_queued(&mut self) {
        self.current.is_first = false;
    }

    /// A simple Query has been answered, and the implicit transaction is still open.
    pub(crate) fn query_continued(&mut self) {
        self.current.implicit = Implicit::ExecutesAndQuery;
        self.current.is_query = false;
        self.was_continued = true;
    }

    /// The implicit transaction has ended without a Sync, or a BEGIN that came first has replaced it.
    pub(crate) fn implicit_ended(&mut self) {
        self.current.implicit = Implicit::Nothing;
    }

    /// The Sync that follows has been sent already, or the server need not get it. `status` is the one for its ReadyForQuery.
    /// `None` means that neither is so, and that the Sync must still be sent.
    pub(crate) fn sync_answered(&mut self, status: Option<u8>) {
        let unanswered = if self.sync_follows() { NextSync::Follows } else { NextSync::Later };
        self.current.sync = status.map_or(unanswered, NextSync::Answered);
    }

    /// Records that the client's Sync has arrived. If `sync_answered` has dealt with it, this returns the status for its
    /// ReadyForQuery, and does so only once.
    pub(crate) fn sync_received(&mut self) -> Option<u8> {
        let NextSync::Answered(status) = self.current.sync else { return None };
        self.current.sync = NextSync::Follows;
        Some(status)
    }

    /// A Sync has ended the batch.
    pub(crate) fn synchronized(&mut self) {
        self.current = Progress::default();
    }

    fn statement_received(&mut self, block: &Block, sync_follows: bool) {
        self.current.is_first = !(block.is_open() || self.awaits_sync() || self.has_unknown_portals());
        self.current.sync = if sync_follows { NextSync::Follows } else { NextSync::Later };
    }

    /// Notes an Execute. Outside a block it opens an implicit transaction, even if it does not reach the server.
    fn executed(&mut self, outside_block: bool, reaches_server: bool) {
        self.current.executed |= reaches_server;
        if outside_block && !self.is_implicit() {
            self.current.implicit = Implicit::Executes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::IDLE;

    /// Capitals are relayed messages. `e` and `q` are intercepted ones, and `c` is a Query that leaves the transaction open.
    #[test]
    fn the_state_follows_the_messages() {
        for (major, messages, implicit, is_first, awaits_sync) in [
            (15, "e", Implicit::Executes, true, true),
            (15, "ee", Implicit::Executes, false, true),
            (15, "PBe", Implicit::Executes, false, true),
            (15, "PBESe", Implicit::Executes, true, true),
            (15, "q", Implicit::Nothing, true, false),
            (15, "PBEq", Implicit::Executes, false, true),
            (18, "eqc", Implicit::ExecutesAndQuery, false, true),
            (18, "eqce", Implicit::Executes, false, true),
            (18, "eqcS", Implicit::Nothing, false, false),
        ] {
            let mut batch = Batch::new(major);
            let block = Block::new(IDLE);
            for tag in messages.bytes() {
                batch.message_received(tag.to_ascii_uppercase());
                match tag {
                    b'e' => batch.execute_received(&block, false, true),
                    b'q' => batch.query_received(&block, 1),
                    b'c' => batch.query_continued(),
                    _ => batch.relayed(tag, true),
                }
            }
            assert_eq!(
                (batch.current.implicit, batch.is_first(), batch.awaits_sync()),
                (implicit, is_first, awaits_sync),
                "{messages}"
            );
            assert_eq!(batch.survives_query(), major == 18 && awaits_sync, "{messages}");
        }
    }
}
