//! Statements that meet rows which a global transaction holds. They may run in another global transaction, or outside any.
//!
//! The database knows nothing of global locks: it hands such a row to a locking read, and SKIP LOCKED does not skip it. These
//! modules find the rows, wait for them or skip them, and run a statement again that has taken its row locks too early.

mod behavior;
mod guards;
mod locked_rows;
mod locking_reads;
mod lookups;
mod missed_rows;
mod rerun;
mod row_locks;
mod skip_locked;
mod skipping;
mod stale_saves;

pub(crate) use behavior::{Behavior, trace_of_update};
pub(crate) use locked_rows::{
    Locked, OtherRows, SentRows, found_others, lock_and_wait, reserve_read, send_locked_rows,
};
pub(crate) use locking_reads::{LockedRows, NoRead, Read, analyze_read, only_locks};
pub(crate) use lookups::{Lookup, Lookups, RowKey};
pub(crate) use missed_rows::{
    AfterRun, check_key_error, check_key_error_within, check_missed_rows, check_skipped_duplicates,
};
pub(crate) use rerun::{Rerun, Restart};
pub(crate) use row_locks::LockFailure;
pub(crate) use skipping::Skipped;
pub(crate) use stale_saves::refuse_stale_save;
