//! Isolation between transactions, for both dialects: the global lock check, fences, reservations and the deadlock monitor.

pub mod cancels;
pub mod cascades;
pub mod closure;
pub mod ddl_queue;
pub mod deadlock;
pub mod duplicates;
pub mod enlistment;
pub(crate) mod examine;
pub mod fence;
pub mod hidden_rows;
pub mod interrupt;
pub mod key_set;
pub mod lock_check;
pub mod lock_wait;
pub mod locks;
pub mod matching;
pub mod missed_rows;
mod record_cache;
pub mod repeats;
pub mod reservations;
pub mod returned;
pub mod row_wait;
pub mod skip_locked;
pub mod table_uses;
pub mod undecided;
pub mod writer_wait;

/// The largest result that is buffered until its check.
pub const BUFFER_LIMIT: usize = 64 << 20;
