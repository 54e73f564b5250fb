//! PostgreSQL: the binary row format, image queries and lock keys.
//!
//! Capture differs from MySQL's. Each write gets a RETURNING clause that reports its target table and each row in binary format.
//! Before images are read on another connection, which still sees the old rows. So the proxy need not work out from a write's
//! text which rows it changes. It only has to find the place for RETURNING, and the server then reports the table and the rows.

mod arrays;
mod binary;
mod by_key;
mod committed;
mod comparison;

mod expected;
mod extra_columns;
mod folds;
mod index_values;
mod layout;
pub mod likely_rows;
mod matching;

mod on_conflict;
mod operands;
mod proposed;
pub mod search;

pub(crate) use arrays::rows_of_arrays;
pub use arrays::{array_types, key_array_types};
pub use binary::{Nesting, record, record_values};
pub use by_key::{before_images, hold_rows, images_after};
pub use committed::{AddedParameters, committed_rows};
pub use comparison::Form;
pub use expected::{Argument, ExpectedRows, KeySources};
pub use extra_columns::{Columns, STAMP, rewrite_locking_read, rewrite_write};
pub use folds::{Folds, IndexNames};
pub use index_values::{IndexValues, KeyParts, index_value, is_index_value};
pub use layout::{FOLD, Field, Layout, equals};
pub(crate) use layout::{integer, target};
pub use matching::Matching;
pub use operands::{array_values, list_items, operand_value};

pub use on_conflict::{SkippingInsert, skipping_inserts_of};
pub use proposed::{KeyQuery, ProposedRows, TableKeys, column_default};
