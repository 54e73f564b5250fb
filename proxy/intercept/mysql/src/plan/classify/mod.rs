//! What kind of statement a text is. These functions are pure, and a plan calls each of them at most once.

mod control;
mod facts;
mod kind;
mod parts;
mod prepare;
mod read_kind;
mod role;
mod unsplit;
mod words;

pub(crate) use control::Mentions;
pub(crate) use facts::Facts;
pub(crate) use kind::{Commits, Kind, Savepoint};
pub(crate) use parts::{Parts, parts};
pub(crate) use prepare::{executes, prepares, prepares_nothing};
pub(crate) use read_kind::{ReadKind, reads_nothing};
pub(crate) use role::{Role, role_of};
pub(crate) use unsplit::{needs_no_split, only_reads};
pub(crate) use words::{
    Inspection, Words, computes, defines_routine, ends_plainly, has_more_statements, has_skip_locked,
    surely_free,
};
