//! Isolation on PostgreSQL: local writes, DDL, locking reads and `read_committed`.

pub mod claim;
pub mod ddl;
pub mod fenced;
pub mod local_writes;
pub mod locking_reads;
pub mod name_cache;
pub mod read_committed;
mod read_kind;
pub mod side_effects;
pub mod skip_locked;
pub mod tables_read;
pub mod targets;
pub mod unenlisted;
pub mod write_sources;
