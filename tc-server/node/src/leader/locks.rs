//! Who waits for which global lock, and which waits form a cycle.
//!
//! The locks themselves are replicated state. The queues are not: a waiter asks the next leader again. These types do no I/O. They
//! see the locks through [`wait::LockTable`], and wake a waiter through its [`wait::Wakeup`].

pub(super) mod checks;
pub(super) mod database_deadlock;
pub(super) mod deadlock;
pub(super) mod reservations;
pub(super) mod wait;
pub(super) mod waiters;
pub(super) mod yielding;
