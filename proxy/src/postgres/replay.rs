//! Keeps the messages of an implicit transaction that is one write, so that it can run again.

use super::{Connection, End, Transaction, prepared::Prepared, reserve::await_keys};
use crate::{
    txn::{Binding, Retry},
    wire::{postgres::message::Message, text::mentions},
};
use atone_undo_log::postgres::{Class, Counted};
use std::collections::VecDeque;

/// Parse, Describe, Bind, Describe, Execute and Sync.
const MAX_MESSAGES: usize = 6;

/// The client's messages since the last ReadyForQuery.
#[derive(Default)]
pub struct Replay {
    /// `None`: they cannot be repeated.
    seen: Option<Vec<Message>>,
    /// Their statement can run again.
    repeatable: bool,
    /// Messages to handle before the client's next.
    pub queued: VecDeque<Message>,
    /// The messages that are being handled come from `queued`.
    again: bool,
}

impl Replay {
    /// Starts over, at the first message after a ReadyForQuery.
    fn restart(&mut self) {
        (self.seen, self.repeatable) = (Some(Vec::new()), false);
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
        if conn.state.block {
            conn.replay.forbid();
        }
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

/// Records a statement that is about to run. Functions may have effects that a rollback leaves, so they are repeated only
/// if they lock rows, as those do that claim a job.
pub fn note_for_replay(conn: &mut Connection, statement: &Prepared) {
    let (replay, backend) = (&mut conn.replay, conn.resource.backend.postgres());
    let repeatable = match statement.class() {
        Class::Write(_) => !statement.calls(),
        Class::Locking(Some(locking)) => locking.waits && !statement.calls(),
        Class::Locking(None) | Class::Counted(Counted::Plain) => {
            statement.locks_within()
                || statement.locks_in_routine()
                || backend
                    .is_some_and(|backend| backend.side_effects().lead_to_a_claim(statement.text.as_bytes()))
        }
        _ => false,
    };
    let says = |word: &str| mentions(statement.text.as_bytes(), word.as_bytes());
    if repeatable && !["advisory", "dblink", "NOWAIT"].into_iter().any(says) {
        replay.repeatable = true
    } else {
        replay.forbid()
    }
}

/// After a lock conflict, waits for the key and queues the messages again, if the write is to be retried.
pub async fn queue_replay(conn: &mut Connection, txn: &mut Transaction) -> Result<bool, End> {
    let seen = conn.replay.seen.take().filter(|_| conn.replay.repeatable);
    let Some((seen, (locks, begun))) = seen.zip(txn.binding.retry.due(conn.lock_wait())) else {
        return Ok(false);
    };
    txn.reservations.release();
    conn.pipeline.unsynced = false;
    conn.replay.again = Box::pin(await_keys(conn, txn, locks, begun)).await?;
    if conn.replay.again {
        conn.replay.queued = seen.into();
    }
    Ok(conn.replay.again)
}
