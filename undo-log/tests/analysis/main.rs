//! The analysis of SQL, through the public interface.

mod conditions;
#[path = "../fuzz/mod.rs"]
mod fuzz;
mod golden;
