//! What an application sees of Atone, on MySQL 9 and on MariaDB, through the proxy and the coordinator as processes.
//!
//! One binary, so that all of it shares one set of servers; each test has its own schema in them. Nothing may run there
//! that waits for all locks of a database, or puts a fence around it: that belongs to `side_ways.rs` or `fences.rs`. The battery
//! outside global transactions has a second set for that reason.

mod atomic;
mod battery;
mod battery_binary;
mod battery_guard;
mod battery_inside;
mod battery_refused;
mod battery_text;
mod battery_transactions;
mod case;
mod conflict;
mod deadlock;
mod dirty;
mod finished;
mod given_keys;
mod hot_row;
mod inserted_keys;
mod isolation;
mod keys;
mod local;
mod local_corners;
mod local_sessions;
mod local_tables;
mod local_writes;
mod locking_joins;
mod locking_reads;
mod operator;
mod ordinary;
mod payload;
mod prepared;
mod prepared_local_writes;
mod presumed;
mod raw_bytes;
mod references;
mod refused;
mod resolved;
mod round_trips;
mod savepoints;
mod secrecy;
mod session;
mod skip_locked;
mod slips;
mod statements;
mod tls;
mod transparent;
mod types;
mod unusual_writes;
mod upserts;
