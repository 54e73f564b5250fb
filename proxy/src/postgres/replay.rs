//! Keeps the messages of an implicit transaction that is one write, so that it can run again.

use super::Connection;
use crate::{
    txn::{Binding, Retry},
    wire::postgres::message::Message,
};
use atone_undo_log::postgres::Class;
use std::collections::VecDeque;

/// Parse, Describe, Bind, Describe, Execute and Sync.
const MAX_MESSAGES: usize = 6;

/// The client's messages since the last ReadyForQuery.
#[derive(Default)]
pub struct Replay {
    /// `None`: they cannot be repeated.
    seen: Option<Vec<Message>>,
    /// How many statements among them were queued as repeatable writes.
    writes: usize,
    /// Messages to handle before the client's next.
    pub queued: VecDeque<Message>,
    /// The messages that are being handled come from `queued`.
    again: bool,
}

impl Replay {
    /// Starts over, at the first message after a ReadyForQuery.
    fn restart(&mut self) {
        (self.seen, self.writes) = (Some(Vec::new()), 0);
    }

    /// The client has got a part of the reply, or a statement has effects that a rollback leaves.
    pub fn forbid(&mut self) {
        self.seen = None;
    }
}

/// Records an intercepted message.
pub fn record_for_replay(conn: &mut Connection, binding: &mut Binding, message: &Message) {
    if !conn.state.begun {
        conn.replay.restart();
        if !std::mem::take(&mut conn.replay.again) {
            binding.retry = Retry::new(true);
        }
    }
    let Some(seen) = &mut conn.replay.seen else { return };
    let repeatable = match message.tag {
        // A named statement or portal would exist already.
        b'P' | b'B' => message.body().first() == Some(&0),
        b'E' | b'Q' => seen.iter().all(|earlier| earlier.tag != b'E'),
        tag => matches!(tag, b'D' | b'S'),
    };
    if repeatable && seen.len() < MAX_MESSAGES { seen.push(message.clone()) } else { conn.replay.forbid() }
}

/// Records a statement that is queued for capture.
pub fn note_for_replay(replay: &mut Replay, class: &Class) {
    match class {
        Class::Write(write) if !write.returning && !write.calls => replay.writes += 1,
        _ => replay.forbid(),
    }
}

/// After a lock conflict, queues the messages again if the write is to be retried.
pub async fn queue_replay(conn: &mut Connection, binding: &mut Binding) -> bool {
    let (resource, lock_wait) = (conn.resource.clone(), conn.lock_wait());
    let Some(seen) = conn.replay.seen.take().filter(|_| conn.replay.writes == 1) else { return false };
    conn.replay.again = binding.retry.is_due(&resource.coordinator, lock_wait).await;
    if conn.replay.again {
        conn.replay.queued = seen.into();
    }
    conn.replay.again
}
