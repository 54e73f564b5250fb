//! What the proxy knows of a database's tables, and the caches that keep it, for both dialects.

pub mod column_limits;
pub mod counters;
pub mod entry;
pub mod expressions;
pub mod load_turns;
mod properties;
pub mod schema_version;
pub mod table_cache;
pub mod triggers;
pub mod ttl_cache;
