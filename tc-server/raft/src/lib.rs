//! The coordinator's replicated state, and the Raft log behind it.
//!
//! * [`state`] has the transactions, branches and global locks, as a pure function of the log.
//! * [`raft`] orders the log and makes it durable on all nodes.

pub mod clock;
pub mod metrics;
pub mod raft;
pub mod state;
