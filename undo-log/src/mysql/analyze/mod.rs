//! What does a statement do? From text to [`Class`], and for a write to [`Write`].
//!
//! Two readers must agree on every name before a write is protected: our own walk over the tokens, which also
//! finds the byte positions from which text is later spliced, and sqlparser. Meaning is never taken from either
//! reader's rendering: conditions and values travel as the original bytes.

mod classify;
mod commits;
mod computed;
mod control;
mod cross_check;
mod ddl;
mod forbidden;
mod functions;
mod locking;
mod names;
mod pinned;
mod syntax;
mod upsert;
mod write;

pub use classify::{Class, Completion, classify, split};
pub use commits::may_commit;
pub use computed::{assigns_itself, keeps_collation, refuse_unaskable, refuse_uncomputable};

pub use ddl::{Taken, taken};
pub use functions::{Names, names_in};
pub use locking::{Locked, Locking, Locks, locks};
pub use names::TableName;
pub use syntax::may_be_wrong;
pub use upsert::{Upsert, upsert};
pub use write::{Row, Rows, Value, ValueKind, Verb, Write, analyze_write};
