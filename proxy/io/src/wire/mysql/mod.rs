//! The MySQL wire protocol: packets, replies and parameters. No I/O, clock or transaction logic.
//!
//! Only what the proxy needs is decoded. Everything else is counted and relayed.

pub mod added_columns;
pub mod attributes;
pub mod auth;
pub mod capability;
pub mod changes;
pub mod command;
pub mod compression;
pub mod greeting;
pub mod packet;
pub mod params;

pub mod reply;
pub mod result_rows;
pub mod retyped;
pub mod scan;

#[cfg(test)]
mod tests;
