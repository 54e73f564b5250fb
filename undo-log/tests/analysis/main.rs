//! The analysis of SQL, through the public interface.

mod conditions;
mod describe;
#[path = "../fuzz/mod.rs"]
mod fuzz;
mod golden;
mod outline;
mod stored_code;
