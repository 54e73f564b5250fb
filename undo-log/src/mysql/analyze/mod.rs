//! Statement analysis: from SQL to a [`Class`], and for a write to a [`Write`].
//!
//! Two parsers must agree on every name before a write is protected: a walk over the tokens, which also finds
//! the byte ranges to splice, and sqlparser. Nothing is re-rendered. Conditions and values are passed on as
//! the original bytes.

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
mod outline;
mod pinned;
mod rows;
mod sole_target;
mod stability;
mod syntax;
mod upsert;
mod write;

pub use classify::{Class, Completion, classify, split};
pub use commits::may_commit;
pub use computed::{assigns_itself, check_insert_key, check_update_key, keeps_collation};

pub use ddl::{Taken, taken};
pub use functions::{Names, names_in};
pub use locking::{Locked, Locking, Locks, locks};
pub use names::TableName;
pub use rows::{Row, Rows, Value, ValueKind};
pub use sole_target::sole_target;
pub use syntax::may_be_syntax_error;
pub use upsert::{Upsert, upsert};
pub use write::{Verb, Write, analyze_write};
