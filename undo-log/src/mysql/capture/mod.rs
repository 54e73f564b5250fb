//! How rows are read so that nothing of them is lost, and what their lock keys are.
//!
//! An image is read in the text protocol through expressions that turn every stored value into exact bytes,
//! whatever the session's time zone, character set or float format (see [`ColumnKind`]).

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
    keys_of, look_at_rows, on_captured_rows,
};
