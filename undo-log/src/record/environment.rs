//! The environment of a branch: what its undo needs to evaluate the tables' own expressions as the writes did.
//!
//! For example, a generated column such as `DATE(paid)` of a TIMESTAMP depends on the session's time zone. The undo runs in
//! another session, so it must take over that setting to get the same results.

use std::collections::BTreeMap;

/// It is stored with the undo record, and is empty for a branch whose tables have no expression that depends on the session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Environment {
    /// The session settings of the undo, by the server's names for them. An example is `time_zone`.
    pub settings: BTreeMap<String, String>,
    /// MySQL: what those expressions gave for the old rows. The key is a digest of a row's inputs, and the value a digest of its results.
    pub computed: BTreeMap<u64, u64>,
}

impl Environment {
    /// Whether the undo needs nothing of the writer's session.
    pub fn is_empty(&self) -> bool {
        self.settings.is_empty() && self.computed.is_empty()
    }
}
