//! A local transaction as a branch: its binding to an xid, its write set, and phase one. The sessions of both dialects share this.
//!
//! | Modules | Job |
//! |---|---|
//! | [`guards`], [`stale_saves`] | The waits and checks that keep a write from resting on a change that it has not seen |
//! | [`control`], [`tag`], [`lost_tags`], `messaging`, `binding` | Control operations, and a session's part in a global transaction |
//! | `phase_one`, [`xa`], `undo_record`, `locks` | The local commit of a branch |
//! | `branch` | The write set of a local transaction |
//! | `error` | The errors that clients see |
//! | [`resource`] | One database as sessions see it |

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod announced_owners;
mod binding;
mod branch;
mod changed_rows;
mod commit_error;
pub mod control;
pub mod control_session;
mod counter_updates;
mod error;
mod failed_reads;
pub mod guards;
mod locks;
mod logged_writes;
pub mod lost_tags;
mod messaging;
mod open_branch;
mod outcome;
mod phase_one;
mod prepared_writes;
pub mod resource;
mod retry;
mod reusable_timer;
pub mod stale_saves;
pub mod tag;
mod tag_history;
mod undo_record;
mod untagged;
mod write_log;
mod written_rows;
pub mod xa;

pub use binding::{Binding, Scope, Tag};
pub use branch::{AfterImages, BRANCH_BYTES, Before, Branch, Change, DialectBranch};
pub use commit_error::{CommitError, ServerError};
pub use error::{ClientError, ErrorKind};
pub use failed_reads::FailedReads;
pub use locks::{locks_of, locks_since};
pub use phase_one::{CommitAttempt, CommitOutcome, Local, PhaseOne, UndoRows};
pub use retry::Retry;
pub use write_log::{HasShape, WriteLog};
pub use written_rows::{Constant, WrittenRows};
