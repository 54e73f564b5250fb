//! Keeps the prepared-statement table right when a Parse or Close fails. A Parse under a name in use keeps
//! the old statement, and messages after an error have no effect.

use super::{prepared::Prepared, statements::Statements};
use std::{collections::VecDeque, sync::Arc};

/// A name and the statement that it referred to before.
type Before = Option<(Vec<u8>, Arc<Prepared>)>;

/// Parse and Close messages that await their reply.
#[derive(Default)]
pub struct PendingNames {
    /// The statement that the next Parse replaces if it succeeds.
    pub replaces: Before,
    sent: VecDeque<Before>,
}

impl PendingNames {
    pub fn clear(&mut self) {
        self.sent.clear();
    }
}

impl Statements {
    /// The statement that this Parse would replace. The unnamed statement is always dropped.
    pub fn in_use(&self, name: &[u8], text: &[u8]) -> Before {
        let before = self.statement(name).filter(|before| !name.is_empty() && before.sent() != text);
        before.map(|before| (name.to_vec(), before))
    }

    /// Records a Parse sent to the server.
    pub fn parse_sent(&mut self) {
        let replaces = self.pending_names.replaces.take();
        self.pending_names.sent.push_back(replaces);
    }

    /// Records a Close, with the statement's name if it closes one.
    pub fn close_sent(&mut self, statement: Option<&[u8]>) {
        let before = statement.and_then(|name| Some((name.to_vec(), self.statement(name)?)));
        if let Some(name) = statement {
            self.close(b'S', name);
        }
        self.pending_names.sent.push_back(before);
    }

    /// `done` of them succeeded. After an `error`, the rest did not.
    pub fn names_answered(&mut self, done: usize, error: bool) {
        self.pending_names.sent.drain(..done.min(self.pending_names.sent.len()));
        if error {
            self.undo_skipped(self.pending_names.sent.len());
        }
    }

    /// Reverts the first `count` of them, which failed or were skipped.
    pub fn undo_skipped(&mut self, count: usize) {
        let count = count.min(self.pending_names.sent.len());
        let all: Vec<Before> = self.pending_names.sent.drain(..count).collect();
        for (name, before) in all.into_iter().rev().flatten() {
            self.close(b'S', &name);
            self.remember(name, before);
        }
    }
}
