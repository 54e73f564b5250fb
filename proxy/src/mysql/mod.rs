//! Client sessions in the MySQL protocol, for MySQL and MariaDB.
//!
//! [`session`] takes each statement through the stages, which borrow its [`Connection`] and the state that they need.
//! Outside a global transaction, commands and replies are relayed as bytes, and writes are checked for global locks ([`isolation`]).
//! In one ([`global`]), every statement is a read, is protected ([`capture`]) or is refused.

mod access;
mod auth;
mod autocommit;
mod capture;
mod connection;
mod control;
mod control_result;
mod diagnostics;
mod error;
mod frontend;
mod global;
mod handshake;
mod interrupt;
mod isolation;
mod isolation_level;
mod multi_statement;
mod opened_tables;
mod prepared;
mod relay;
mod reserve;
mod reset;
mod result_set;
mod rows_read;
mod server;
mod server_errors;
mod service_reads;
mod session;
mod session_settings;
mod settings;
mod settings_cache;
mod sql_prepare;
mod state;
mod statement;
mod tags;
mod tracking;
mod transaction_start;
mod unavailable;
mod write;
mod xa;

use connection::{Command, Connection, End, Next, STATEMENT_LIMIT};
use diagnostics::Diagnostics;
pub use frontend::Frontend;
use server::{QueryResult, ServerConnection, TextRow};
use settings::Settings;
use statement::Statement;
pub use unavailable::refuse;
