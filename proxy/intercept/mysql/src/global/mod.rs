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
mod finished_write;
pub(crate) mod own_writes;
mod phase_one;
mod prepared_rows;
mod read;
mod restorable;
mod triggers;
mod uncaptured;
mod write;
mod xa;

pub(crate) use bulk::run_bulk;
pub(crate) use call::run_call;
pub(crate) use commit::run_commit;
pub(crate) use failure::{is_temporary, refuse_unknown};
pub(crate) use read::read_in_global;
pub(crate) use uncaptured::run_in_xa;
pub(crate) use write::write_in_global;
pub(crate) use xa::{own_results, start_xa};
