//! Keeps DDL, and statements that commit by themselves, from destroying what an undo needs.
//!
//! Ordinary local writes are checked at their commit. That comes too late for a procedure that commits, and DDL would block the very
//! undo that it waits for. These wait before they run, and a *fence* then keeps global transactions off their tables.

mod fences;
mod queue;
mod turns;
mod waiting;

pub(crate) use fences::Fences;
pub(crate) use waiting::await_ddl;
