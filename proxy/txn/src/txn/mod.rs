//! A session's part in a global transaction, for both dialects: the binding, control operations, the write set of a branch,
//! phase one, and the errors that clients see.

mod announced_owners;
mod binding;
mod branch;
pub mod control;
mod counted_writes;
mod counter_updates;
mod error;
mod failed_reads;
mod locked_images;
mod locks;
pub(crate) mod messaging;
mod open_branch;
mod outcome;
mod phase_one;
mod prepared_writes;
mod retry;
mod reusable_timer;
pub mod tag;
mod undo_record;
mod untagged;
mod write_log;
mod written_rows;
pub mod xa;

pub use binding::{Binding, Scope};
pub use branch::{AfterImages, BRANCH_BYTES, Branch, Change, PostgresBranch, size};
pub use counted_writes::{LargeObjectWrites, RowVersions};
pub use error::{ClientError, ErrorKind};
pub use failed_reads::FailedReads;
pub use phase_one::{CommitAttempt, CommitError, CommitOutcome, Local, PhaseOne, ServerError, UndoRows};
pub use retry::Retry;
pub use write_log::{HasShape, WriteLog};
pub use written_rows::{Constant, WrittenRows};
