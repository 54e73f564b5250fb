//! Atone's database proxy.
//!
//! Modules are listed from the top layer down. Each imports only from those below it; see `docs/architecture.md`.
//!
//! | Module | Job |
//! |---|---|
//! | `app` | Start, reload, listeners, health, doctor, embedded coordinator |
//! | `mysql`, `postgres` | Client sessions of one protocol |
//! | `gateway` | The HTTP gateway that begins and decides transactions |
//! | `txn` | Binding, control operations, write set, phase one, client errors |
//! | `resource` | One database as sessions see it |
//! | `isolation` | Lock check, fences, hot-row queue, deadlock monitor |
//! | `outbox` | Delivery of the messages in an outbox |
//! | `phase_two` | Undo, clean-up and inspection of branches |
//! | `backend` | The service account: catalog, undo table, primary |
//! | `activity`, `write_counts` | What each session is doing, and which writes have an xid, for operators |
//! | `plan_cache` | The plans of the statements that applications repeat |
//! | `net`, `wire` | Sockets and protocol codecs |

// The compiler follows a session's nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod activity;
mod app;
mod backend;
mod boxed;
mod config;
mod gateway;
mod ids;
mod isolation;
mod metrics;
mod mysql;
mod net;
mod outbox;
mod phase_two;
mod plan_cache;
mod postgres;
mod resource;
mod tasks;
mod txn;
mod wire;
mod write_counts;

pub use app::{
    check::print_sql as print_trigger_sql, check::run as check_tables, doctor::run as doctor,
    init::run as init, recovery::run as recover, run,
};
pub use config::{Config, Flags};
