//! Row capture on MySQL and MariaDB.
//!
//! A write to one table whose rows are known in advance is captured [`direct`]ly: a locking read takes the before
//! images, and the after images are read once, at COMMIT. For any other write, the rows that it may change are put
//! under [`watch`], and are compared before and after it.

pub mod analysis_cache;
pub mod auto_increment;
pub mod bulk;
mod by_key;
pub mod cascades;
pub mod commit;
pub mod compare;
pub mod computed_keys;
pub mod direct;
pub mod given;
pub mod hot_rows;
pub mod images;
pub mod inserted;
pub mod keys;
pub mod matching;
pub mod plan;
mod prepared_rows;
pub mod probes;
mod reads;
pub mod returning;
mod tally;
mod uncaptured;
pub mod upsert;
pub mod watch;
pub mod write;
pub mod write_error;
