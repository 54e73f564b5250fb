//! Reads the [conditions](crate::condition) of a statement by PostgreSQL's rules.

use super::lexer::outline;
use crate::condition::Conditions;
use std::sync::Arc;

/// The conditions of a text.
pub fn conditions(sql: &str, standard: bool) -> Option<Conditions> {
    Conditions::new(Arc::new(outline(sql.to_owned(), standard).ok()?))
}
