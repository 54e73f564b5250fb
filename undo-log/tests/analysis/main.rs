//! The analysis of SQL, through the public interface.

mod conditions;
mod describe;
#[path = "../fuzz/mod.rs"]
mod fuzz;
mod golden;
mod outline;

use ::atone_undo_log;
