//! What a statement will write, worked out from its text and the catalog before it runs.
//!
//! For an INSERT, UPDATE or DELETE, [`plan_write`] chooses how its rows are found, or says why they cannot be. For any other
//! statement, [`reach_of`] gives the tables that it may touch through views, routines and triggers. Planning takes no row lock.

pub mod auto_increment;
mod counter_update;
mod given;
mod keys;
mod method;
mod planner;
mod reach;
mod reads;
mod row_effect;
pub mod service_reads;
mod sql_prepare;
mod write;

pub use auto_increment::Key;
pub use counter_update::is_counter_update;
pub use given::{GivenValues, Values};
pub use method::{Method, Plan, Planned, Target};
pub use planner::{NoPlan, Planner, no_plan_error};
pub use reach::{SideEffect, calls_writers, reach_by, reach_of, reach_unless, side_effect};
pub use reads::Prediction;
pub use row_effect::RowEffect;
pub use service_reads::ImageReads;
pub use sql_prepare::{
    executed_in, executed_text, invalidate_prepared, named_by, note_prepared, stays_within,
};
pub use write::{MAX_LOCAL_KEYS, plan_write};
