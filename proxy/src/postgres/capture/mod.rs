//! Row capture on PostgreSQL.
//!
//! An extended RETURNING clause gives the after images. The service account reads the before images at COMMIT, since it still sees
//! the old row versions. The server's row counters prove that no change was missed.

mod behind_ddl;
mod cascades;
pub mod columns;
pub mod commit;
pub mod counter_update;
pub mod counters;
pub mod counting;
mod images;
mod key_changes;
pub mod planning;
pub mod portals;
mod restorable;
pub mod results;
mod rows;
pub mod search;
pub mod uncounted;
pub mod write;
pub mod write_set;
pub mod xa;
