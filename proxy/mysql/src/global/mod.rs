//! Statements in a global transaction.
//!
//! Each write adds its row images to the branch of the open local transaction. When that commits, phase one registers the
//! branch, which takes its global locks, and stores the undo record in the same transaction. What cannot be captured runs in an
//! XA branch if the database's mode allows that, and is refused otherwise.

mod bulk;
mod call;
mod claim;
mod commit;
mod failure;
pub mod own_writes;
mod phase_one;
mod prepared_rows;
mod read;
mod restorable;
mod triggers;
mod uncaptured;
mod write;
mod xa;

pub use bulk::run_bulk;
pub use call::run_call;
pub use commit::run_commit;
pub use failure::refuse_unknown;
pub use read::read_in_global;
pub use uncaptured::run_in_xa;
pub use write::write_in_global;
pub use xa::{own_results, start_xa};
