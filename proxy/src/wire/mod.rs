//! Wire protocol codecs. They have no I/O and no clock, and know nothing of transactions.

pub mod mysql;
pub mod postgres;
pub mod text;
