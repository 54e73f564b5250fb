//! Reservations: a statement waits at the coordinator for its keys before it takes a row lock.
//!
//! A statement that waited for a global lock while it held the row lock would block the holder's undo, which needs that row.
//! So it first queues for the keys that it expects to lock. That is only a prediction: the check at its commit still decides.

mod keep;
mod keys;
mod routines;
mod rows;
mod wait;

pub(crate) use keep::{keep_written, release_if_ended};
pub(crate) use keys::Expected;
pub(crate) use routines::reserve_for_routines;
pub(crate) use rows::{Reserved, reserve_expected, reserve_write};
pub(crate) use wait::{WaitError, await_ddl, await_keys, fail_wait, may_reserve, timeouts};
