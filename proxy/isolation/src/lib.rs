//! Isolation between transactions, for both dialects. It keeps a statement from overwriting or reading a change that may still be
//! undone.
//!
//! | subject | modules |
//! |---|---|
//! | The undecided rows, and those that a statement has met | `undecided`, `outage`, `record_cache`, `table_uses`, `examine` |
//! | The wait for rows before a statement | `row_wait`, `reservations`, `cascades`, `lock_wait`, `server_wait` |
//! | The check for global locks | `lock_check`, `locks`, `key_set`, `enlistment` |
//! | Whether an undecided change affects a result | `proof`, `restricted`, `hidden_rows`, `missed_rows`, `writer_wait` |
//! | Reads that return the state before such a change | `before_images`, `stale_rows`, `kept_snapshot` |
//! | Errors that such a change may have caused | `duplicates`, `missing_parents`, `read_errors` |
//! | Running a statement again | `repeats`, `skip_locked`, `starvation` |
//! | Keeping global transactions out of whole tables | `fence`, `closure`, `ddl_queue` |
//! | Deadlocks, and ending a wait | `deadlock`, `interrupt`, `cancels` |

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

/// A checked read's rows are sent on in parts of this many bytes.
pub const STREAMED_PART: usize = 32 << 10;

/// The largest result that is buffered until its check, in bytes.
pub const BUFFER_LIMIT: usize = 64 << 20;
