//! The two ways to take a statement back, which frees its row locks, so that it can run again unnoticed.
//!
//! The methods only *queue* messages in the session's `Pipeline`, which sends them later. The client gets none of the replies to
//! the savepoint commands.

use super::{pipeline::Pipeline, reply_action::ReplyAction};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rewind {
    /// In a block: roll back to the proxy's savepoint of this name.
    Savepoint(&'static str),
    /// The statement is the first of an implicit transaction: roll all of that back, and bind its portals again.
    Transaction,
}

impl Rewind {
    /// Queues what must precede the statement.
    pub(crate) fn mark(self, pipeline: &mut Pipeline) {
        self.queue("SAVEPOINT", pipeline);
    }

    /// Queues the rollback. An implicit transaction must be made to fail, since a Sync would commit it.
    pub(crate) fn roll_back(self, pipeline: &mut Pipeline) {
        self.queue("ROLLBACK TO SAVEPOINT", pipeline);
        if self == Self::Transaction {
            // `poison` queues a message that makes the server's transaction fail. The Sync then rolls it back.
            pipeline.poison();
            pipeline.sync();
        }
    }

    /// Queues what must follow the statement's last run.
    pub(crate) fn release(self, pipeline: &mut Pipeline) {
        self.queue("RELEASE SAVEPOINT", pipeline);
    }

    fn queue(self, verb: &str, pipeline: &mut Pipeline) {
        if let Self::Savepoint(name) = self {
            pipeline.command(&[verb, " \"", name, "\""].concat(), ReplyAction::Drop);
        }
    }
}
