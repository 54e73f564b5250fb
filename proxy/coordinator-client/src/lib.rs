//! The proxy's side of the coordinator.
//!
//! | Module | Job |
//! |---|---|
//! | [`client`] | The connection: requests, branch reports and phase-two tasks |
//! | [`view`] | The proxy's copy of its databases' global locks |

pub mod client;
pub mod view;

pub use client::{CallError, Client, ClientOptions, DeadlockRequests, Tasks};
