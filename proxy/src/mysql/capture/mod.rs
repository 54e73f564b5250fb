//! Row capture on MySQL and MariaDB.
//!
//! A locking read takes the before images ahead of each write. The after images are read once, at COMMIT.

pub mod analysis_cache;
pub mod auto_increment;
pub mod commit;
pub mod computed_keys;
pub mod hot_rows;
pub mod images;
pub mod keys;
pub mod plan;
pub mod returning;
pub mod upsert;
pub mod write;
pub mod write_error;
