//! The connection that loads and saves objects beside the writer's change.

use super::recording::Step;
use atone_tests::Result;

/// How a step has ended.
pub(crate) enum Reply {
    /// The step has passed. After a load, the text contains the notes that it has got.
    Passed(String),
    /// The step has failed, and the reader has rolled its transaction back.
    Failed(SqlError),
}

#[derive(Debug)]
pub(crate) struct SqlError {
    /// MySQL's error number, or PostgreSQL's SQLSTATE.
    pub code: String,
    pub message: String,
}

impl SqlError {
    pub(crate) fn is_retryable(&self) -> bool {
        self.code == "1213" || self.code == "40001"
    }
}

pub(crate) trait Reader {
    /// Runs one step. An `Err` means that the reader itself is broken.
    async fn run(&mut self, step: &Step) -> Result<Reply>;
}
