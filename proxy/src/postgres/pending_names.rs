//! What the client's prepared statements are when the server has answered: a Parse under a name that is in use fails and leaves
//! what was there, and what stands behind an error does nothing.

use super::{prepared::Prepared, statements::Statements};
use std::{collections::VecDeque, sync::Arc};

/// A name, and another statement that it meant before.
type Before = Option<(Vec<u8>, Arc<Prepared>)>;

/// Parses and Closes that are not answered yet.
#[derive(Default)]
pub struct PendingNames {
    /// What the Parse that comes next takes the place of, if the server takes it.
    pub replaces: Before,
    sent: VecDeque<Before>,
}

impl PendingNames {
    /// None is.
    pub fn clear(&mut self) {
        self.sent.clear();
    }
}

impl Statements {
    /// What a Parse of this text would take the place of. The unnamed statement is always given up.
    pub fn in_use(&self, name: &[u8], text: &[u8]) -> Before {
        let before = self.statement(name).filter(|before| !name.is_empty() && before.sent() != text);
        before.map(|before| (name.to_vec(), before))
    }

    /// A Parse goes to the server.
    pub fn parse_sent(&mut self) {
        let replaces = self.pending_names.replaces.take();
        self.pending_names.sent.push_back(replaces);
    }

    /// So does a Close: of a statement, if it names one.
    pub fn close_sent(&mut self, statement: Option<&[u8]>) {
        let before = statement.and_then(|name| Some((name.to_vec(), self.statement(name)?)));
        if let Some(name) = statement {
            self.close(b'S', name);
        }
        self.pending_names.sent.push_back(before);
    }

    /// So many of them were done, and the others not if there was an `error`.
    pub fn names_answered(&mut self, done: usize, error: bool) {
        self.pending_names.sent.drain(..done.min(self.pending_names.sent.len()));
        if error {
            self.undo_skipped(self.pending_names.sent.len());
        }
    }

    /// The first of so many met an error, or was behind one, and so were the others.
    pub fn undo_skipped(&mut self, count: usize) {
        let count = count.min(self.pending_names.sent.len());
        let all: Vec<Before> = self.pending_names.sent.drain(..count).collect();
        for (name, before) in all.into_iter().rev().flatten() {
            self.close(b'S', &name);
            self.remember(name, before);
        }
    }
}
