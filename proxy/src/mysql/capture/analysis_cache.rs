//! Statements analysed before, by text and by how text is read.

use atone_undo_log::{
    Unsupported,
    mysql::{analyze::Write, sql::SqlMode},
};
use bytes::Bytes;
use quick_cache::sync::Cache;
use std::sync::Arc;

/// Statements remembered; when there are more, all are forgotten and the busy ones are soon back.
const CAPACITY: usize = 10_000;
/// A longer text is analysed each time.
const MAX_LENGTH: usize = 16 << 10;

type Analysis = Result<Arc<Write>, Unsupported>;

/// The cache.
pub struct AnalysisCache(Cache<(Bytes, SqlMode), Analysis>);

impl Default for AnalysisCache {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

impl AnalysisCache {
    /// The analysis of a text, made by `analyze` if it is new.
    pub fn get(&self, text: &Bytes, mode: SqlMode, analyze: impl FnOnce() -> Analysis) -> Analysis {
        if text.len() > MAX_LENGTH {
            return analyze();
        }
        if let Some(known) = self.0.get(&(text.clone(), mode)) {
            return known;
        }
        let analysis = analyze();

        // A slice would keep a whole read buffer alive.
        self.0.insert((Bytes::copy_from_slice(text), mode), analysis.clone());
        analysis
    }
}
