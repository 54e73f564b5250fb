//! Row capture on MySQL and MariaDB.
//!
//! A write to one table whose rows are known in advance is captured [`direct`]ly: a locking read takes the before
//! images, and the after images are read once, at COMMIT. For any other write, the rows that it may change are put
//! under [`watch`], and are compared before and after it. A local write needs only its keys, which a [`batch`] reads.

pub mod altered;
pub mod analysis_cache;
pub mod auto_increment;
pub mod batch;
mod by_key;
mod cascades;
mod compare;
pub mod computed_keys;
pub mod counter_update;
mod direct;
mod given;
pub mod images;
mod inserted;
mod keys;
mod matching;
mod pipelined;
pub mod plan;
mod probes;
mod reads;
pub mod returning;
mod tally;
pub mod trailing;
mod watch;
pub mod write;
pub mod write_error;
