//! Whether a write takes counter locks.

use crate::backend::{Backend, Entry};
use atone_undo_log::{
    counter::{assignments, sign_of},
    mysql::{
        analyze::{Verb, Write},
        sql::{SqlMode, tokens},
    },
};

/// `literals` are its parameters.
pub fn is_counter_update(
    backend: &Backend,
    entry: &Entry,
    write: &Write,
    (sql, mode): (&[u8], SqlMode),
    literals: &[String],
) -> bool {
    let sign = |at: usize| sign_of(literals.get(at)?.as_bytes());
    write.verb == Verb::Update
        && write.join.is_none()
        && backend.counters().is_counter_update(entry, || assignments(sql, &tokens(sql, mode).ok()?, &sign))
}
