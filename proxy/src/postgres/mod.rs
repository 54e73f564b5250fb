//! Client sessions in the PostgreSQL protocol.
//!
//! Messages are relayed as bytes in both directions ([`relay`]) until one needs the proxy: a control statement, a write, or anything
//! in a global transaction. Those are handled one by one ([`session`]). In a global transaction every statement is a read, as the
//! server's row counters prove, is protected ([`capture`]) or is refused.
//!
//! The stages borrow the session's [`Connection`] and [`Transaction`], or the parts of them that they need.

mod access;
mod block_start;
mod cancel;
mod capture;
mod connection;
mod connector;
mod control;
mod copy;
mod error;
mod execute;
mod frontend;
mod handshake;
mod initial_settings;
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
mod reserve;
mod route;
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
mod syntax;
mod trailing_tag;
mod transaction;
mod unavailable;

use connection::{Connection, End, invalid};
pub use frontend::Frontend;
pub use startup::Request;
use state::{FAILED, IDLE, OPEN};
use transaction::Transaction;
pub use unavailable::refuse;
