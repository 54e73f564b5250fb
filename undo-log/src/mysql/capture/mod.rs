//! Image queries and lock keys.
//!
//! Images are read over the text protocol, through expressions that turn each stored value into exact bytes,
//! independent of the session's time zone, character set and float format (see [`crate::table::ColumnKind`]).

mod column;
mod derived;
mod key;
mod key_change;
mod predicted;
mod query;
pub(crate) use query::where_key;
mod locking_read;

pub use key::{KeyValue, key_literal, key_of_numbers, naming_literal, referenced_by_numbers};
pub use key_change::{Computed, KeyChange, NewPart};
pub use locking_read::{LockingRead, widths_of_keys};
pub use predicted::{foreseen, proof};
pub use query::{
    computed, decode, generated_keys, hold_rows, image_by, image_of_inserts, image_of_rows, image_of_write,
    image_without_lock, keys_of, on_captured_rows,
};
