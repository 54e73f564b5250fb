//! A checker for isolation anomalies in transaction histories. It is pure and knows no server.
//!
//! `model` defines a history and `text` its text form. `order` infers each key's version order, `graph` builds the
//! dependency graph, `cycles` finds cycles in it, and `anomaly` reports the findings. `bank` checks that money is
//! conserved. Each value is appended to a list only once, so the list itself shows the version order.
//!
//! Anomaly names and definitions: A. Adya, *Weak Consistency: A Generalized Theory and Optimistic Implementations for
//! Distributed Transactions*, MIT 1999 (G0, G1a, G1b, G1c, G-single, G2). Inference from lists: K. Kingsbury and P.
//! Alvaro, *Elle: Inferring Isolation Anomalies from Experimental Observations*, VLDB 2020 (dirty update, lost update,
//! incompatible order, internal).
//!
//! The checked guarantee: writes and locking reads are serializable with each other, inside and outside global
//! transactions. A plain read sees no aborted or intermediate value. At `read_uncommitted` it is
//! reported only if it returns something impossible.

mod anomaly;
pub mod bank;
mod cycles;
mod graph;
mod model;
mod order;
#[cfg(test)]
mod tests;
mod text;

pub use anomaly::{Anomaly, Kind, check};
pub use model::{History, Key, Op, Outcome, Reading, Transaction, Value};
