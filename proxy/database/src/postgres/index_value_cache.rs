//! Cache of the values of expression and partial unique indexes, shared by the connection pools of one server.
//!
//! The lock key of such an index needs the results of its expressions, such as `lower(email)`, which only the server can compute
//! (`super::index_values`). This cache maps the column values that the expressions read to those results.

use atone_undo_log::images::postgres::IndexValues;
use quick_cache::sync::Cache;
use std::sync::Arc;

/// The most cached results of one table.
const CAPACITY: usize = 1000;
/// The most bytes that the inputs of a cached result may have.
const LONGEST: usize = 256;
/// Maximum number of cached tables.
const TABLES: usize = 1000;

/// The column values that the expressions use, each with the OID of its type. `None` is NULL.
pub(super) type Inputs = Vec<(u32, Option<Vec<u8>>)>;

/// Cached results, by table OID.
#[derive(Clone)]
pub(super) struct IndexValueCache(Arc<Cache<u32, Arc<TableResults>>>);

impl Default for IndexValueCache {
    fn default() -> Self {
        Self(Arc::new(Cache::new(TABLES)))
    }
}

/// The cached results of one table's expressions.
pub(super) struct TableResults {
    /// The expressions for which the results were computed.
    expressions: IndexValues,
    /// For each set of inputs, the results of all expressions as one binary record.
    results: Cache<Inputs, Vec<u8>>,
}

impl IndexValueCache {
    /// The results of these expressions of a table. They replace the cached results of other expressions. Around a change of an
    /// index, two sessions may use different expressions, and each must keep to the results that it has got here.
    pub(super) fn of_table(&self, oid: u32, expressions: &IndexValues) -> Arc<TableResults> {
        if let Some(known) = self.0.get(&oid).filter(|known| known.expressions == *expressions) {
            return known;
        }
        let new = Arc::new(TableResults { expressions: expressions.clone(), results: Cache::new(CAPACITY) });
        self.0.insert(oid, new.clone());
        new
    }
}

impl TableResults {
    pub(super) fn get(&self, inputs: &Inputs) -> Option<Vec<u8>> {
        self.results.get(inputs)
    }

    /// Stores a result, unless its inputs are too long.
    pub(super) fn remember(&self, inputs: Inputs, result: &[u8]) {
        let length: usize = inputs.iter().map(|(_, value)| value.as_ref().map_or(0, Vec::len)).sum();
        if length <= LONGEST {
            self.results.insert(inputs, result.to_vec());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_gets_no_result_of_other_expressions() {
        let expressions =
            |sql: &str| IndexValues::new("public", &[("email".into(), None)], [("key".into(), sql.into())]);
        let inputs = || vec![(25, Some(b"Ab".to_vec()))];
        let cache = IndexValueCache::default();
        let lower = cache.of_table(1, &expressions("lower(email)"));
        cache.of_table(1, &expressions("upper(email)")).remember(inputs(), b"AB");
        assert_eq!(lower.get(&inputs()), None);

        lower.remember(inputs(), b"ab");
        assert_eq!(cache.of_table(1, &expressions("upper(email)")).get(&inputs()).unwrap(), b"AB");
    }
}
