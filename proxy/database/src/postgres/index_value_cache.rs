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
pub(super) struct IndexValueCache(Arc<Cache<u32, Arc<TableCache>>>);

impl Default for IndexValueCache {
    fn default() -> Self {
        Self(Arc::new(Cache::new(TABLES)))
    }
}

struct TableCache {
    /// The expressions for which the results were computed.
    asked: IndexValues,
    /// For each set of inputs, the results of all expressions as one binary record.
    answers: Cache<Inputs, Vec<u8>>,
}

impl IndexValueCache {
    /// Sets the table's expressions, and clears its results if they have changed.
    pub(crate) fn start(&self, oid: u32, asked: &IndexValues) {
        if self.0.get(&oid).is_none_or(|known| known.asked != *asked) {
            self.0.insert(oid, Arc::new(TableCache { asked: asked.clone(), answers: Cache::new(CAPACITY) }));
        }
    }

    pub(crate) fn get(&self, oid: u32, inputs: &Inputs) -> Option<Vec<u8>> {
        self.0.get(&oid)?.answers.get(inputs)
    }

    /// Stores a result, unless its inputs are too long, or the table's expressions are no longer `asked`.
    pub(crate) fn remember(&self, oid: u32, asked: &IndexValues, inputs: Inputs, answer: &[u8]) {
        let length: usize = inputs.iter().map(|(_, value)| value.as_ref().map_or(0, Vec::len)).sum();
        if let Some(table) = self.0.get(&oid).filter(|table| table.asked == *asked && length <= LONGEST) {
            table.answers.insert(inputs, answer.to_vec());
        }
    }
}
