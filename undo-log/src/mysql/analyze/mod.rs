//! Statement analysis: from SQL to a [`Class`], and for a write to a [`Write`].
//!
//! A walk over the tokens finds the names and the byte ranges to splice. For the basic forms, sqlparser must agree on
//! every name. Nothing is re-rendered. Conditions and values are passed on as
//! the original bytes.

mod blocks;
mod classify;
mod commits;
mod computed;
mod control;
mod cross_check;
mod ddl;
mod forbidden;
mod functions;
mod insert;
mod join;
mod locking;
mod names;
mod objects;
mod outline;
mod pinned;
mod reader;
mod routines;
mod rows;
mod selection;
mod sole_target;
mod stability;
mod stored_code;
mod syntax;
pub mod trigger;
mod upsert;
mod write;

pub use classify::{Class, Completion, classify, classify_tokens, split};
pub use commits::may_commit;
pub use computed::{Evaluation, assigns_itself, check_insert_key, check_update_key, evaluation};

pub use control::control_with_values;
pub use ddl::{Taken, taken, widens_column, write_locked};
pub use functions::{Names, names_in, variables_in};
pub use join::{Join, Source};
pub use locking::{Locked, Locking, Locks, Nested, locks, locks_with, nested_locks, with_inner_clause};
pub use names::TableName;
pub use objects::objects_in;
pub use routines::RoutineEffects;
pub use rows::{Row, Rows, Value, ValueKind};
pub use selection::Selection;
pub use sole_target::sole_target;
pub use stored_code::CodeEffects;
pub use syntax::may_be_syntax_error;
pub use upsert::assigned_on_conflict;
pub use write::{Conflict, Verb, Write, analyze_write};
pub(crate) use {names::name, pinned::pinned};
