//! Keeps the messages of an implicit transaction that is one write or locking read, so that it can run again after a lock
//! conflict.
//!
//! The session passes each message to `message_received`. If the commit fails on a global lock, `batch_failed` returns the kept
//! messages, and `repeat` queues them as if the client had sent them again. A *batch* is the messages up to a Sync, or one simple
//! Query.

use crate::{catalog::backend_of, statement::Statement};
use atone_proxy_branch::resource::Resource;
use atone_proxy_io::wire::postgres::{Message, messages};
use atone_sql::postgres::{Class, Counted};
use std::collections::VecDeque;

/// The longest batch that is kept: Parse, Describe, Bind, Describe, Execute and Sync.
const MAX_MESSAGES: usize = 6;

/// The client's messages since the last ReadyForQuery.
#[derive(Default)]
pub(crate) struct Replay {
    /// The messages of the current batch. `None` if they cannot be repeated.
    seen: Option<Vec<Message>>,
    /// `statement_received` has seen the batch's statement, and has found that it can run again.
    repeatable: bool,
    /// Messages to handle before the client's next.
    queued: VecDeque<Message>,
    /// The batch that begins next comes from `queued`.
    again: bool,
}

/// Whether a statement may run again. If it may not, the client gets the error of the lock conflict, which is always safe.
///
/// A function may have effects that a rollback leaves, so a statement that calls one is usually not repeated. The exception is a
/// statement that locks rows in a view, a function or a nested read, as one does that claims a job from a queue. A statement with
/// `NOWAIT` is never repeated, because it asks for an error in place of a wait.
fn is_repeatable(statement: &Statement, resource: &Resource) -> bool {
    // `leads_to_claim`: the statement reaches a routine with `SKIP LOCKED`.
    let claims = || statement.plan.effects(&backend_of(resource).side_effects()).reached.leads_to_claim;
    let repeatable = match statement.class() {
        Class::Write(_) => !statement.calls(),
        // `waits`: the read has neither `NOWAIT` nor `SKIP LOCKED`.
        Class::Locking(Some(locking)) => locking.waits && !statement.calls(),
        // These are reads whose locked rows cannot be identified, and statements that may write rows which their text does not
        // show. They are repeated if they lock rows in a nested read (`locks_within`), or in a view or function.
        Class::Locking(None) | Class::Counted(Counted::Plain) => {
            statement.locks_within() || statement.locks_in_routine() || claims()
        }
        _ => false,
    };
    let traits = &statement.plan.traits;

    // A rollback does not always release advisory locks, and does not undo what `dblink` has done on another server.
    repeatable && !traits.takes_advisory_locks && !traits.reaches_other_server && !traits.is_nowait
}

impl Replay {
    /// Whether messages wait to be handled again.
    pub(crate) fn is_pending(&self) -> bool {
        !self.queued.is_empty()
    }

    /// The next message of the batch that is being repeated.
    pub(crate) fn next_message(&mut self) -> Option<Message> {
        self.queued.pop_front()
    }

    /// A batch begins. Returns whether it is a repetition. Nothing is kept `in_block`, which means after a `BEGIN`.
    pub(crate) fn batch_begun(&mut self, in_block: bool) -> bool {
        (self.seen, self.repeatable) = ((!in_block).then(Vec::new), false);
        std::mem::take(&mut self.again)
    }

    /// Keeps a client's message, or gives up on the batch if that message could not be sent again.
    pub(crate) fn message_received(&mut self, message: &Message) {
        let Some(seen) = &mut self.seen else { return };
        let repeatable = match message.tag {
            // The name of a Parse or Bind must be empty. A named statement or portal would exist already in the next run.
            b'P' | b'B' => message.body().first() == Some(&0),
            // Only one statement may run: no Execute may have come before.
            b'E' | b'Q' => seen.iter().all(|earlier| earlier.tag != b'E'),
            tag => matches!(tag, b'D' | b'S'),
        };
        if repeatable && seen.len() < MAX_MESSAGES { seen.push(message.clone()) } else { self.forbid() }
    }

    /// Whether the batch so far is kept, and this statement could run again.
    pub(crate) fn could_repeat(&self, statement: &Statement, resource: &Resource) -> bool {
        self.seen.is_some() && is_repeatable(statement, resource)
    }

    /// Whether these bytes after a Bind end the batch, so that all of it will be kept.
    pub(crate) fn will_keep(&self, rest: &[u8]) -> bool {
        // An Execute and a Sync must follow, perhaps after a Describe.
        let tags = Vec::from_iter(messages(rest).take(3).map(|(tag, _)| tag));
        matches!(tags[..], [b'E', b'S', ..] | [b'D', b'E', b'S'])
            && self.seen.as_ref().is_some_and(|seen| seen.len() + 3 <= MAX_MESSAGES)
    }

    /// A statement is about to run.
    pub(crate) fn statement_received(&mut self, statement: &Statement, resource: &Resource) {
        if is_repeatable(statement, resource) { self.repeatable = true } else { self.forbid() }
    }

    /// Rules out a repetition of this batch. That is necessary once the client has got a part of the reply, or if a statement has
    /// effects that a rollback leaves.
    pub(crate) fn forbid(&mut self) {
        self.seen = None;
    }

    /// The batch has failed. Returns its messages if they can be repeated.
    pub(crate) fn batch_failed(&mut self) -> Option<Vec<Message>> {
        self.seen.take().filter(|_| self.repeatable)
    }

    /// Like [`Self::batch_failed`], for a statement that the proxy may have refused before `statement_received` saw it. The
    /// caller must have checked [`Self::could_repeat`].
    pub(crate) fn batch_refused(&mut self) -> Option<Vec<Message>> {
        self.seen.take()
    }

    /// Queues those messages again.
    pub(crate) fn repeat(&mut self, messages: Vec<Message>) {
        (self.queued, self.again) = (messages.into(), true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_proxy_io::wire::postgres::build::framed;

    /// A lower-case message names a statement or portal.
    #[test]
    fn only_one_unnamed_statement_outside_a_block_is_kept() {
        for (tags, in_block, kept) in [
            ("PBDES", false, true),
            ("Q", false, true),
            ("Q", true, false),
            ("pBES", false, false),
            ("BEBES", false, false),
            ("BEH", false, false),
        ] {
            let mut replay = Replay::default();
            assert!(!replay.batch_begun(in_block));
            for (tag, name) in tags.bytes().map(|tag| (tag.to_ascii_uppercase(), tag & 0x20)) {
                replay.message_received(&Message { tag, frame: framed(tag, &[name]).into() });
            }
            assert_eq!(replay.seen.is_some(), kept, "{tags}");
        }
    }
}
