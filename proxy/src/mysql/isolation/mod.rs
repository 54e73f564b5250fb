//! Isolation on MySQL and MariaDB: local writes, locking reads and `read_committed`.

pub mod local_writes;
pub mod locked_rows;
pub mod locking_reads;
pub mod read_committed;
pub mod read_kind;
pub mod row_locks;
pub mod skip_locked;
