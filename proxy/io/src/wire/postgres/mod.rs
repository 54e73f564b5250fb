//! PostgreSQL's wire protocol, version 3: message codecs and tracking of pending replies. No I/O.
//!
//! Source: PostgreSQL's documentation, chapter "Frontend/Backend Protocol".

pub mod build;
pub mod message;
pub mod pending;
pub mod records;
pub mod result_rows;
pub mod startup;
#[cfg(test)]
mod tests;

pub use message::*;
pub use pending::Pending;
