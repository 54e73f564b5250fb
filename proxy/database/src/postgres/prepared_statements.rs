//! The statements that stay prepared on one connection.

use quick_cache::sync::Cache;
use tokio_postgres::Statement;

const CAPACITY: usize = 256;

/// A connection's statements, by text and parameter types.
pub(super) struct PreparedStatements(pub Cache<(String, Vec<u32>), Statement>);

impl Default for PreparedStatements {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}
