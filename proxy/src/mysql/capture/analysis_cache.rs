//! Cache of write analyses, keyed by SQL text and lexer mode.

use atone_undo_log::{
    Unsupported,
    mysql::{analyze::Write, sql::SqlMode},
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
    /// Returns the cached analysis, or calls `analyze`.
    pub fn get(&self, text: &Bytes, mode: SqlMode, analyze: impl FnOnce() -> Analysis) -> Analysis {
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
