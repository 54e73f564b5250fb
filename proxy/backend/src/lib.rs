//! All that the proxy does on the service account's connections.
//!
//! | Module | Job |
//! |---|---|
//! | [`outbox`] | Delivery of the messages in an outbox |
//! | [`phase_two`] | Undo, clean-up and inspection of branches |
//! | `backend`, whose items are at this crate's root | The connections, the catalog, the undo table and the primary |

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod backend;
pub mod outbox;
pub mod phase_two;

pub use backend::*;
