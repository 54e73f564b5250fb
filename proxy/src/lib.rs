//! Atone's database proxy.
//!
//! This crate is the process: start, reload, listeners, health, `doctor` and the embedded coordinator. The sessions and all that they
//! need are in the crates below it; see `docs/contributing/architecture.md`.

// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod app;
mod checks;
mod program;

pub use app::{
    check::run as check_tables, doctor::run as doctor, init::run as init, recovery::run as recover, run,
};
pub use atone_proxy_config::{Config, Flags};
pub use program::main;
