//! The rules of transactions that the sessions of both dialects share.
//!
//! | Modules | Job |
//! |---|---|
//! | [`read_dependencies`] | The dependencies of plain reads on undecided rows |
//! | [`control`], [`tag`], `messaging`, `binding` | Control operations, and a session's part in a global transaction |
//! | `phase_one`, [`xa`], `undo_record`, `locks` | The local commit of a branch |
//! | `branch` | The write set of a local transaction |
//! | `error` | The errors that clients see |
//! | [`resource`] | One database as sessions see it |
//! | [`isolation`] | Lock checks, fences, reservations, undecided rows, the deadlock monitor |
//! | [`server_wait`] | How a session waits, so that the server's cancellation and timeouts reach it |

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod announced_owners;
mod binding;
mod branch;
pub mod control;
mod counter_updates;
mod error;
mod failed_reads;
pub mod isolation;
mod locks;
mod messaging;
mod open_branch;
mod outcome;
mod phase_one;
mod prepared_writes;
pub mod read_dependencies;
pub mod resource;
mod retry;
mod reusable_timer;
pub mod server_wait;
pub mod tag;
mod undo_record;
mod untagged;
mod write_log;
mod written_rows;
pub mod xa;

pub use binding::{Binding, Scope};
pub use branch::{AfterImages, BRANCH_BYTES, Branch, Change, DialectBranch};
pub use error::{ClientError, ErrorKind};
pub use failed_reads::FailedReads;
pub use phase_one::{CommitAttempt, CommitError, CommitOutcome, Local, PhaseOne, ServerError, UndoRows};
pub use retry::Retry;
pub use write_log::{HasShape, WriteLog};
pub use written_rows::{Constant, WrittenRows};
