//! One node of the coordinator cluster: everything above the Raft log that runs for each transaction.
//!
//! | Module | Job |
//! |---|---|
//! | [`network`] | The gRPC server and its threads |
//! | [`service`], [`seata`] | The requests of proxies and other nodes; those of Seata's clients |
//! | [`cluster`] | Runs this node, and creates a leader whenever it is elected |
//! | [`leader`] | The leader's memory: the lock queue, deadlock detection and phase-two scheduling |
//! | [`listener`], [`drain`] | Sockets, and the tasks that a shutdown waits for |

#![allow(missing_docs, reason = "only the coordinator's own crates use its items")]

pub mod cluster;
pub mod drain;
pub mod leader;
pub mod listener;
pub mod network;
pub mod seata;
pub mod service;
