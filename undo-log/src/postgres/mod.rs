//! PostgreSQL: reading its text, its tables and rows in the server's binary form, and the statements that put them back.
//!
//! The capture differs from MySQL's. Every write is given a RETURNING clause that tells which table it meant and each
//! row in binary form; what a row was before the local transaction is read from outside, where the server still shows
//! it. So our reading of a statement finds one place in the text, and the server itself confirms the rest.

pub mod analyze;
mod binary;
mod bodies;
mod control;
mod disguises;
mod folds;
mod form;
mod functions;
mod index_values;
mod lexer;
mod locking;
mod prepare;
pub mod search;
mod split;
mod table;
#[cfg(test)]
mod tests;
mod wide;

pub use analyze::{Class, Counted, Verb, Write, classify, classify_either_way};
pub use binary::{record, record_values};
pub use bodies::locks_beside_write;
pub use disguises::{Disguises, Hidden, Object, Role};
pub use folds::{Folds, IndexNames};
pub use form::Form;
pub use index_values::{IndexValues, KeyParts, index_value, is_index_value};
pub use lexer::{tokens, word_bytes};
pub use locking::Locking;
pub use prepare::{prepared_names, prepares_read};
pub use split::split;
pub(crate) use table::target;
pub use table::{FOLD, Field, Layout, before_images, equals, hold_rows, quote};
pub use wide::Wide;
