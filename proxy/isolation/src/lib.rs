//! Isolation between transactions, for both dialects: the global lock check, fences, reservations and the deadlock monitor.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

pub mod before_images;
pub mod cancels;
pub mod cascades;
pub mod closure;
pub mod ddl_queue;
pub mod deadlock;
pub mod duplicates;
pub mod enlistment;
pub mod examine;
pub mod fence;
pub mod hidden_rows;
pub mod interrupt;
pub mod kept_snapshot;
pub mod key_set;
pub mod lock_check;
pub mod lock_wait;
pub mod locks;

pub mod missed_rows;
pub mod missing_parents;
mod outage;
pub mod proof;
pub mod read_errors;
mod record_cache;
pub mod repeats;
pub mod reservations;
pub mod restricted;
pub mod row_wait;
pub mod server_wait;
pub mod skip_locked;
pub mod stale_rows;
pub mod starvation;
pub mod table_uses;
pub mod undecided;
pub mod writer_wait;

/// A checked read's rows are sent on in parts of this size.
pub const STREAMED_PART: usize = 32 << 10;

/// The largest result that is buffered until its check.
pub const BUFFER_LIMIT: usize = 64 << 20;
