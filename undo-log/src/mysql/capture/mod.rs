//! Image queries and lock keys.
//!
//! Images are read over the text protocol, through expressions that turn each stored value into exact bytes,
//! independent of the session's time zone, character set and float format (see [`crate::table::ColumnKind`]).
//!
//! The binary protocol would need a prepare, and converts TIMESTAMP to the session's time zone, which is ambiguous for
//! an hour a year.

mod column;
mod constant;
mod derived;
mod expected;
mod fragments;
mod joined;
mod json;
mod key;
mod key_change;
mod locking_read;
mod matching_images;
pub mod probe;
pub mod proof;
mod proposed;
mod query;
mod restricted;
pub mod touched;
pub mod trigger_check;
mod whole_row;

pub use constant::image_of_constant;
pub use expected::{ExpectedRows, GivenRow, images_of_query, matching_rows};
pub use fragments::{Fragments, Literal, numbered_markers};
pub use joined::{identifying, join_on_rows, keys_of_join};
pub use json::restorable;
pub(crate) use key::push_part;
pub use key::{
    KeyValue, key_literal, key_of_numbers, key_without_weights, naming_literal, referenced_by_numbers,
};
pub use key_change::{Computed, KeyChange, NewPart};
pub use locking_read::{LockingRead, added_columns, widths_of_keys};
pub use matching_images::{
    MatchingImages, ValueClass, calls, conditions, conditions_of, routine, searches_and_calls,
};
pub use proposed::ProposedKeys;
pub(crate) use query::where_key;
pub use query::{
    ALL_ROWS, computed, decode, generated_keys, hold_rows, image_of_inserts, image_of_rows, image_of_several,
    image_of_write, image_without_lock, inserts_at_once, is_named_by, keys_of, lock_matching,
    on_captured_rows,
};
pub use restricted::{RestrictedQuery, reads_local_time};
pub(crate) use whole_row::is_row;
pub use whole_row::{Scope, rows_condition};
