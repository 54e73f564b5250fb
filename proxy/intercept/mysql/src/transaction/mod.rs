//! What a session's open local transaction has written, read and reserved.
//!
//! In a global transaction the writes are row images in a branch. Outside one they are keys in a write set. The stages add to
//! this record, and the commit checks it.

mod beginning;
mod branch;
mod locked_images;
mod own_rows;
mod rows_read;
mod sources;
mod state;
mod used_tables;
mod write_set;

pub(crate) use beginning::Beginning;
pub(crate) use branch::{Branch, MySqlBranch};
pub(crate) use locked_images::{keep_image, take_image};
pub(crate) use own_rows::OwnRows;
pub(crate) use rows_read::{ReadVerdict, Reading, RowsRead, Sources, check_read, is_being_undone};
pub(crate) use sources::{check_sources, renew_sources};
pub(crate) use state::Transaction;
pub(crate) use write_set::{Trace, WriteEntry, described};
