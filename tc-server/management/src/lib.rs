//! What operators manage the coordinator with, shared with its command line. None of it runs for each transaction.
//!
//! | Module | Job |
//! |---|---|
//! | [`api`] | The request and response types of the HTTP API |
//! | [`security`], [`tokens`] | TLS and access settings, and the operators' tokens |
//! | [`audit`] | The audit log |
//! | [`config`] | The configuration file |

#![allow(missing_docs, reason = "only the coordinator's own crates use its items")]

pub mod api;
pub mod audit;
pub mod config;
pub mod security;
pub mod tokens;
