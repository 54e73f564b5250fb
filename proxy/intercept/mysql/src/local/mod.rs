//! Statements outside any global transaction.
//!
//! Before a local transaction commits, the coordinator is asked whether one of its rows has a global lock. The session holds
//! the row locks during the check, so no global transaction can lock the rows afterwards.
//!
//! Nothing is registered, and no write is refused. The proxy finds the rows of a write in one of two ways:
//!
//! * A plain write to one table has their keys in its text, or queries beside it read them (`write`).
//! * Any other write is relayed (`unparsed`), and the undecided rows of the tables that it may reach are inspected
//!   afterwards (`touched`).
//!
//! A statement that commits by itself cannot be checked afterwards. It runs behind a *fence*, which keeps global transactions out
//! of its tables meanwhile (`fenced`, `ddl`).

mod check;
mod commit;
mod ddl;
mod entries;
mod fenced;
mod large;
mod locking_read;
mod observe;
mod opaque_read;
mod planted;
mod skipped_duplicates;
mod touched;
mod unenlisted;
mod unparsed;
mod write;

pub(crate) use check::{check_so_far, run_xa_end};
pub(crate) use commit::{finish_relayed, run_committing};
pub(crate) use ddl::run_ddl;
pub(crate) use fenced::run_fenced;
pub(crate) use large::{Large, classify_large, fence_large, relay_large};
pub(crate) use locking_read::{lock_in_local, read_in_local};
pub(crate) use observe::observe_local;
pub(crate) use opaque_read::{checked_autocommit_read, run_unanalysed, stop_checked};
pub(crate) use unenlisted::admit_unchecked;
pub(crate) use unparsed::{Treat, run_oversized, run_unparsed};
pub(crate) use write::write_in_local;
