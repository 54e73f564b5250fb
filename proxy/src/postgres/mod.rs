//! Client sessions in the PostgreSQL protocol.
//!
//! Messages are relayed as bytes in both directions ([`relay`]) until one needs the proxy: a control statement, a write, or anything
//! in a global transaction. Those are handled one by one ([`intercept`]). In a global transaction every statement is a read, as the
//! server's row counters prove, is protected ([`capture`]) or is refused.

mod access;
mod cancel;
mod capture;
mod connector;
mod control;
mod copy;
mod error;
mod execute;
mod frontend;
mod handshake;
mod held_reply;
mod initial_settings;
mod intercept;
mod interrupt;
mod isolation;
mod joining;
mod missed_rows;
mod multi_statement;
mod pending_names;
mod pipeline;
mod prepared;
mod query;
mod relay;
mod replay;
mod reply;
mod reply_action;
mod rules;
mod run_result;
mod scan;
mod scram;
mod server;
mod session;
mod settings;
mod startup;
mod state;
mod statements;
mod sync;
mod syntax;
mod unavailable;

pub use frontend::Frontend;
pub use startup::Request;
pub use unavailable::refuse;

use session::{End, Session, invalid};
use state::{FAILED, IDLE, OPEN};
