//! What the proxy knows of a database's tables, and the caches that keep it, for both dialects.

pub(crate) mod column_limits;
pub(crate) mod counters;
pub(crate) mod entry;
pub(crate) mod expressions;
pub(crate) mod id_tables;
pub(crate) mod load_turns;
mod properties;
pub(crate) mod schema_version;
pub(crate) mod table_cache;
pub(crate) mod trigger_definition;
pub(crate) mod triggers;
pub(crate) mod ttl_cache;
pub(crate) mod undo_entries;
