//! Keeps statements from seeing or taking rows whose global transaction is undecided.
//!
//! `read_committed`, `checked_read` and `write_sources` check what a statement reads, and `claim` what it takes from a queue.
//! `side_effects` finds the statements that write or lock without saying so, and `unenlisted` those that need no check at all.
//!
//! The other modules are these:
//!
//! * `read_scope` and `tables_read` find the rows that a statement reads, before it runs and afterwards.
//! * `rows_read` waits until the writers of those rows are decided.
//! * `before_images` answers a read from before images, and `views` expands its views for that.
//! * `stale_saves` refuses a later write that may be computed from such a before image, if the change has committed since.
//! * `guards` makes two locks last until the decision, as they would in one database. FOR UPDATE waits for the undecided rows
//!   that reference its row, and an advisory lock waits for the undecided transactions that have held it.
//! * `own_writes` keeps a global transaction from missing the writes of its own prepared XA branches.

mod before_images;
mod checked_read;
mod claim;
mod guards;
pub(crate) mod own_writes;
mod read_committed;
mod read_scope;
mod rows_read;
mod side_effects;
mod stale_saves;
mod tables_read;
mod unenlisted;
mod views;
mod write_sources;

pub(crate) use checked_read::CheckedRead;
pub(crate) use claim::{Claim, claimed_tables};
pub(crate) use guards::{advisory_locks, await_advisory_locks, await_children, checks_guards};
pub(crate) use read_committed::Reads;
pub(crate) use read_scope::may_read_tables;
pub(crate) use side_effects::{
    confirm_side_effects, may_have_side_effects, resolve_bound_side_effects, resolve_query_side_effects,
};
pub(crate) use stale_saves::refuse_stale_save;
pub(crate) use unenlisted::{Passage, pass_unenlisted, passage_of};
pub(crate) use write_sources::{Sources, await_sources};
