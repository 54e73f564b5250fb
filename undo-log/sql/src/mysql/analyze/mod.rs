//! Analyses MySQL statements: from SQL to a [`Class`], which is the statement's kind, and for a write to a [`Write`].
//!
//! Each analysis of a query or write works on the statement's [outline](crate::outline), which is its parsed structure. Functions
//! that take the statement's text, such as `analyze_write`, build that outline first. As a guard against a misread statement, the
//! basic forms of a write are parsed a second time by the independent parser `sqlparser`, which must find the same names
//! (`cross_check`). No SQL is generated from a syntax tree: conditions and values are passed on as the original bytes.

mod classify;
mod commits;
mod computed;
mod control;
mod cross_check;
mod ddl;
mod forbidden;
mod functions;
mod join;
mod locking;
mod names;
mod objects;
mod pinned;
mod routines;
mod rows;
mod selection;
mod shared_locks;
mod skeleton;
mod sole_target;
mod stability;
mod stored_code;
mod syntax;
pub mod trigger;
mod upsert;
mod write;

pub use classify::{Class, Completion, classify, split};
pub use commits::may_commit;
pub use computed::{Evaluation, assigns_itself, check_insert_key, check_update_key, evaluation};
pub use control::control_with_values;
pub use ddl::{Taken, loaded_table, taken, widens_column, write_locked};
pub use functions::{Names, names_in, variables_in};
pub use join::{Join, Source};
pub use locking::{
    KnownFunctions, Locked, Locking, Locks, Nested, locks, locks_with, nested_locks, with_inner_clause,
};
pub use names::TableName;
pub use objects::{objects_in, objects_of, without_column_lists};
pub use pinned::pinned;
pub use routines::RoutineEffects;
pub use rows::{Row, Rows, Value, ValueKind};
pub use selection::{Selection, tables_read};
pub use sole_target::{sole_target, sole_target_of};
pub use stored_code::{CodeEffects, body_of_definition};
pub use syntax::may_be_syntax_error;
pub use upsert::assigned_on_conflict;
pub use write::{Conflict, Verb, Write, analyze_write};
