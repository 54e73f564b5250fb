//! The undo log: how the rows that a statement changes are read, recorded and restored.
//!
//! | Module | Job |
//! |---|---|
//! | [`images`] | The queries that read before and after images, and the rows' lock keys |
//! | [`record`] | The undo record and its stored format |
//! | [`reverse`] | The dirty-write check, and the reverse statements in order |
//!
//! The crate has no I/O, clock, randomness or async code. It knows rows, but no transactions. `atone-sql` analyses the statements.

pub mod images;
pub mod record;
pub mod reverse;
