//! What an application sees through the proxy on MySQL and MariaDB.
//!
//! The tests share one fixture, and each has its own schema in it. A test that waits for all global locks of a database,
//! or fences a whole database, would block the others: it belongs in `all_databases`, where tests lease their servers.

mod access;
mod assigned_keys;
mod atomic;
mod blocked_rollbacks;
mod capture_edge_cases;
mod case;
mod common_statements;
mod compression;
mod conflict;
mod deadlock;
mod differential;
mod differential_binary;
mod differential_global;
mod differential_local_writes;
mod differential_refused;
mod differential_text;
mod differential_transactions;
mod dirty_writes;
mod finished_xids;
mod foreign_keys;
mod hot_row;
mod inserted_keys;
mod isolation;
mod keys;
mod local_ddl;
mod local_edge_cases;
mod local_sessions;
mod local_transactions;
mod local_writes;
mod locking_joins;
mod locking_reads;
mod operator;
mod payload;
mod prepared;
mod prepared_local_writes;
mod raw_bytes;
mod refused;
mod round_trips;
mod savepoints;
mod session;
mod settings_cache;
mod skip_locked;
mod statements;
mod tls;
mod transparent;
mod types;
mod undo_table_access;
mod unusual_writes;
mod upserts;
