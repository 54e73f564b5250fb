//! Wire protocol codecs. They have no I/O and no clock, and know nothing of transactions.

#[cfg(test)]
mod fuzz;
pub mod mysql;
pub mod postgres;
pub mod text;
