//! Keeps statements from seeing or taking rows whose global transaction is undecided.
//!
//! `read_committed`, `checked_read` and `write_sources` check what a statement reads, and `claim` what it takes from a queue.
//! `side_effects` finds the statements that write or lock without saying so, and `unenlisted` those that need no check at all.

mod checked_read;
mod claim;
pub(crate) mod own_writes;
mod read_committed;
mod rows_read;
mod side_effects;
mod tables_read;
mod unenlisted;
mod write_sources;

pub(crate) use checked_read::CheckedRead;
pub(crate) use claim::{Claim, claimed_tables};
pub(crate) use read_committed::Reads;
pub(crate) use side_effects::{
    may_have_side_effects, resolve_bound_side_effects, resolve_query_side_effects,
};
pub(crate) use unenlisted::{Passage, pass_unenlisted, passage_of};
pub(crate) use write_sources::{Sources, await_sources};
