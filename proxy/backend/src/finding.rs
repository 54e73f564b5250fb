//! The result of one check of a database.

use crate::BackendError;

/// One line of the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    Pass(String),
    /// It works, but the operator should know.
    Note(String),
    /// It must be fixed before the proxy can start.
    Fail(String),
}

impl Finding {
    /// How a database replicates, if it does.
    pub(crate) fn of_standbys(name: &str, standbys: u64, is_synchronous: bool) -> Option<Self> {
        let risk = "its standbys are asynchronous: a failover can leave committed transactions half-done; atone lost lists them";
        (standbys > 0)
            .then(|| Self::unless(name, is_synchronous, "commits wait for a synchronous standby", risk))
    }

    /// The finding for a required check.
    pub(crate) fn of(name: &str, checked: Result<(), BackendError>, fine: &str) -> Self {
        match checked {
            Ok(()) => Self::Pass(format!("database '{name}': {fine}")),
            Err(error) => Self::Fail(error.to_string()),
        }
    }

    /// The finding for a recommended setting.
    pub(crate) fn unless(name: &str, good: bool, fine: &str, note: &str) -> Self {
        let about = |text: &str| format!("database '{name}': {text}");
        if good { Self::Pass(about(fine)) } else { Self::Note(about(note)) }
    }

    /// At start-up, logs what `doctor` would point out.
    pub(crate) fn log(self, name: &str) {
        match self {
            Self::Pass(_) => {}
            Self::Note(text) | Self::Fail(text) => tracing::warn!(resource = name, "{text}"),
        }
    }
}
