//! What operators ask the leader: waits, hot rows, sessions, outboxes and the rows of a branch. No decision depends on it.

pub(super) mod activity;
pub(super) mod counts;
pub(super) mod databases;
pub(super) mod delivery_problems;
pub(super) mod inspect;
pub(super) mod outboxes;
pub(super) mod problems;
pub(super) mod sessions;
pub(super) mod two_writers;
