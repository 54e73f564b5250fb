//! Statements that meet rows which a global transaction holds, in either scope.
//!
//! The database knows nothing of global locks: it hands such a row to a locking read, and SKIP LOCKED does not skip it. These
//! modules find the rows, wait for them or skip them, and run a statement again that has taken its row locks too early.

mod behavior;
mod locked_rows;
mod locking_reads;
mod lookups;
mod missed_rows;
mod rerun;
mod row_locks;
mod skip_locked;
mod skipping;

pub use behavior::{Behavior, trace_of_update};
pub use locked_rows::{
    Locked, OtherRows, SentRows, found_others, lock_and_wait, reserve_read, send_locked_rows,
};
pub use locking_reads::{LockedRows, NoRead, Read, analyze_read, only_locks};
pub use lookups::{Lookup, Lookups, RowKey};
pub use missed_rows::{AfterRun, check_duplicate, check_missed_rows, check_skipped_duplicates};
pub use rerun::{Rerun, Restart};
pub use row_locks::LockFailure;
pub use skipping::Skipped;
