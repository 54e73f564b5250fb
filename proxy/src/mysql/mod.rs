//! Client sessions in the MySQL protocol, for MySQL and MariaDB.
//!
//! Outside a global transaction, commands and replies are relayed as bytes, and writes are checked for global locks ([`isolation`]).
//! In one ([`global`]), every statement is a read, is protected ([`capture`]) or is refused.

mod access;
mod auth;
mod capture;
mod control;
mod control_result;
mod diagnostics;
mod error;
mod forward;
mod frontend;
mod global;
mod handshake;
mod interrupt;
mod isolation;
mod isolation_level;
mod joining;
mod multi_statement;
mod opened_tables;
mod prepared;
mod relay;
mod reset;
mod result_set;
mod server;
mod session;
mod session_settings;
mod settings;
mod settings_cache;
mod state;
mod tags;
mod tracking;
mod unavailable;
mod xa;

pub use frontend::Frontend;
pub use unavailable::refuse;

use diagnostics::Diagnostics;
use server::{QueryResult, ServerConnection, TextRow};
use session::{Command, End, STATEMENT_LIMIT, Session};
use settings::Settings;
