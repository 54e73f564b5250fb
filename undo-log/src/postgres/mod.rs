//! PostgreSQL: reading its text, its tables and rows in the server's binary form, and the statements that put them back.
//!
//! The capture differs from MySQL's. Every write is given a RETURNING clause that tells which table it meant and each
//! row in binary form; what a row was before the local transaction is read from outside, where the server still shows
//! it. So our reading of a statement finds one place in the text, and the server itself confirms the rest.

pub mod analyze;
mod binary;
mod bodies;
mod comparison;
mod control;
mod folds;
mod functions;
mod index_values;
mod layout;
mod lexer;
mod locking;
mod multibyte;
mod prepare;
pub(crate) mod reverse;
pub mod search;
mod side_effects;
mod split;
#[cfg(test)]
mod tests;

pub use analyze::{Class, Counted, Verb, Write, classify, classify_either_way};
pub use binary::{record, record_values};
pub use bodies::locks_beside_write;
pub use comparison::Form;
pub use folds::{Folds, IndexNames};
pub use index_values::{IndexValues, KeyParts, index_value, is_index_value};
pub(crate) use layout::target;
pub use layout::{FOLD, Field, Layout, before_images, equals, hold_rows, quote};
pub use lexer::{tokens, word_bytes};
pub use locking::Locking;
pub use multibyte::Wide;
pub use prepare::{prepared_names, prepares_read};
pub use side_effects::{Disguises, Hidden, Object, Role};
pub use split::split;
