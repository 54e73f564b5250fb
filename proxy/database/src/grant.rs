//! A right that the service account lacks.
//!
//! Each dialect has one list of the rights that it needs. The proxy checks that list at its start, and `atone init` and `atone
//! doctor` use it too.

use crate::{BackendError, Finding};
use std::fmt;

/// The GRANT statement for a missing right. An optional right gets a separate statement, because the administrator of a hosted
/// server may be unable to grant it.
pub struct Grant {
    statement: String,
    /// What an optional right is for. `None`: the proxy does not start without it.
    purpose: Option<&'static str>,
}

impl Grant {
    pub(crate) fn required(statement: String) -> Self {
        Self { statement, purpose: None }
    }

    pub(crate) fn optional(statement: String, purpose: &'static str) -> Self {
        Self { statement, purpose: Some(purpose) }
    }

    /// Fails if one of the `missing` rights is required. `name` is the database's name in the configuration.
    pub(crate) fn require(name: &str, missing: &[Self]) -> Result<(), BackendError> {
        let required =
            Vec::from_iter(missing.iter().filter(|grant| grant.purpose.is_none()).map(Self::to_string));
        if required.is_empty() {
            return Ok(());
        }
        let what = format!(
            "the service account lacks rights that it needs to capture and undo every write. Ask a DBA to run: {}",
            required.join(" ")
        );
        Err(BackendError::misconfigured(name, what))
    }

    /// The note of `doctor` on an optional right.
    pub(crate) fn note(&self, name: &str) -> Option<Finding> {
        Some(Finding::Note(format!(
            "database '{name}': the service account lacks the right {}: {}",
            self.purpose?, self.statement
        )))
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{};", self.statement)?;
        self.purpose.map_or(Ok(()), |purpose| write!(f, "  -- optional: {purpose}"))
    }
}
