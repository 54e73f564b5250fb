//! Cache of write analyses, keyed by SQL text and lexer mode.

use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{Write, analyze_write},
        sql::SqlMode,
    },
};
use bytes::Bytes;
use quick_cache::sync::Cache;
use std::sync::Arc;

const CAPACITY: usize = 4_096;
/// Longer statements are not cached.
const MAX_LENGTH: usize = 16 << 10;

type Analysis = Result<Arc<Write>, Unsupported>;

pub struct AnalysisCache(Cache<(Bytes, SqlMode), Analysis>);

impl Default for AnalysisCache {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

impl AnalysisCache {
    /// The analysis of a write, from the cache if it is there.
    pub fn get(&self, text: &Bytes, mode: SqlMode) -> Analysis {
        let analyze = || analyze_write(text, mode).map(Arc::new);
        if text.len() > MAX_LENGTH {
            return analyze();
        }
        if let Some(known) = self.0.get(&(text.clone(), mode)) {
            return known;
        }
        let analysis = analyze();
        // Copy the text: a slice would keep the whole read buffer alive.
        self.0.insert((Bytes::copy_from_slice(text), mode), analysis.clone());
        analysis
    }
}
