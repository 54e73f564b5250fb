//! MySQL and MariaDB: image queries and lock keys.
//!
//! Images are read over the text protocol, through expressions that turn each stored value into exact bytes,
//! independent of the session's time zone, character set and float format (see [`atone_sql::table::ColumnKind`]).
//!
//! The binary protocol would need a prepare, and converts TIMESTAMP to the session's time zone, which is ambiguous for
//! an hour a year.
//!
//! An *image query* reads rows in that form, together with the values from which their lock keys are made. The modules are these:
//!
//! * Values: `column` reads and writes one column, and `json` and `json_proof` handle JSON. `constant`, `conversions` and `proof`
//!   tell what a column stores for a client's value.
//! * Lock keys: `key`, `key_parts` and `derived`. `key_change` handles an UPDATE of the key, and `whole_row` a table without one.
//! * Image queries: `query` and `query_parts`, with `joined` for a write to several tables and `locking_read` for FOR UPDATE.
//! * Predictions, which find a statement's rows before it runs: `expected`, `proposed` and `probe`.
//! * Copies of the client's SQL: `fragments`, `conditions` and `restricted`.
//! * Checks: `touched` asks whether a local transaction has touched undecided rows, and `trigger_check` whether a trigger would
//!   change a restored row.
//! * `committed` gives a table's rows with before images in place of the undecided ones.

mod column;
pub mod committed;
mod conditions;
mod constant;
pub mod conversions;
mod derived;
mod expected;
mod fragments;
mod joined;
mod json;
mod json_proof;
mod key;
mod key_change;
mod key_parts;
mod locking_read;

pub mod probe;
pub mod proof;
mod proposed;
mod query;
mod query_parts;
mod restricted;
pub mod touched;
pub mod trigger_check;
mod whole_row;

pub use column::MySqlColumn;
pub use conditions::{conditions, conditions_of, list_items, operand_values, with_numbered_markers};
pub use expected::{ExpectedRows, GivenRow, images_of_query, matching_rows};
pub use fragments::{Fragments, Literal, numbered_markers};
pub use joined::{identifying, join_on_rows, keys_of_join};
pub use json_proof::restorable;
pub use key::{
    KeyValue, key_literal, key_of_numbers, key_without_weights, naming_literal, referenced_by_numbers,
};
pub use key_change::{Computed, KeyChange, NewPart};
pub(crate) use key_parts::push_part;
pub use locking_read::{LockingRead, added_columns, widths_of_keys};

pub use proposed::ProposedKeys;
pub(crate) use query::where_key;
pub use query::{
    computed, decode, generated_keys, hold_rows, image_of_inserts, image_of_rows, image_of_several,
    image_of_write, image_without_lock, inserts_at_once, is_named_by, keys_of, lock_matching,
    on_captured_rows,
};
pub use query_parts::ALL_ROWS;
pub use restricted::{RestrictedQuery, reads_local_time};
pub(crate) use whole_row::is_row;

pub use whole_row::{Scope, rows_condition};
