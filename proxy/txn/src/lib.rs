//! The rules of transactions that the sessions of both dialects share.
//!
//! | Module | Job |
//! |---|---|
//! | `txn`, whose items are at this crate's root | Binding, control operations, write set, phase one, client errors |
//! | [`resource`] | One database as sessions see it |
//! | [`isolation`] | Lock checks, fences, reservations, undecided rows, the deadlock monitor |

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

pub mod isolation;
pub mod read_dependencies;
pub mod resource;
mod txn;

pub use txn::*;
