//! The link between a client and the server: both sockets, and the state of the MySQL protocol on them.
//!
//! The client must not notice the proxy, although the proxy runs its own queries on the client's connection. Those overwrite
//! warnings, FOUND_ROWS() and status flags. A statement that the proxy refuses has failed for the client, but has never reached
//! the server. The link keeps track of all that. It knows nothing of branches or write sets.
//!
//! Each part of the state is a type with private fields. The code that runs a statement reports what has happened, and the type
//! updates itself.
//!
//! | Part | Follows |
//! |---|---|
//! | `ProtocolState` | Status flags, table locks, and errors that have or may have ended the transaction |
//! | `SessionSettings` | Whether `sql_mode`, character sets and the like may have changed |
//! | `Statements`, `Handles` | Prepared statements, and the ids of those that share one |
//! | `DiagnosticsArea`, `FoundRows`, `StateTracker` | What the client must see of its own last statement |
//! | `TransactionStart` | How the open transaction began |
//! | `MultiOption`, `Interrupts` | The multi-statement option; KILL QUERY for a deadlock victim |
pub(crate) use isolation_level::NamedLevel;

mod added_columns;
mod autocommit;
mod command;
mod connection;
mod control_result;
mod deferred_begin;
mod diagnostics;
mod diagnostics_reply;
mod found_rows;
mod handles;
mod interrupt;
mod isolation_level;
mod multi_option;
mod opened_tables;
mod parameter_types;
mod prepared;
mod relay;
mod result_set;
mod row_counts;
mod server;
mod server_errors;
mod server_wait;
mod session_settings;
mod settings_query;
mod state;
mod substitute;
mod tracking;
mod transaction_start;
mod xa;

pub(crate) use added_columns::{ExtendedRead, HeldReply, read_with_added_columns};
pub(crate) use autocommit::{
    BEGIN, COMMIT, RunInTransaction, combined, ended_outside, log_unchecked_commit, run_in_transaction,
};
pub(crate) use command::{Check, Command, End, STATEMENT_LIMIT, Stop};
pub(crate) use connection::Link;
pub(crate) use control_result::{ControlResults, send_control_result};
pub(crate) use diagnostics::{Diagnostics, DiagnosticsReplies, NO_ROWS, PendingDiagnostics};
pub(crate) use diagnostics_reply::reply_from_diagnostics;
pub(crate) use found_rows::FOUND_ROWS_QUERY;
pub(crate) use handles::ColumnSource;
pub(crate) use prepared::NamedStatement;
pub(crate) use relay::{Relayed, await_whole, reply_but_end};
pub(crate) use result_set::{
    QueryResult, TextRow, edit_statuses, edit_statuses_of, end_packet, last_payload,
};
pub(crate) use row_counts::{pin_row_counts, with_pinned_counts};
pub(crate) use server::{ROLLBACK, ServerConnection, show_create};
pub(crate) use server_errors::{raise_again, report_failure};
pub(crate) use settings_query::{send_between, settings_query, store_settings};
pub(crate) use substitute::{code_of, prepare_in_place, prepare_once, query_with_parameters, syntax_error};
pub(crate) use xa::OpenXa;
