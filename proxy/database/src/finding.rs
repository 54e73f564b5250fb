//! The result of one check of a database. In the functions below, `name` is the database's name.

use crate::BackendError;

/// One line in the report of `atone doctor`.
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

    /// The finding for a required check. `fine` is the text if it has passed.
    pub fn of(name: &str, checked: Result<(), BackendError>, fine: &str) -> Self {
        match checked {
            Ok(()) => Self::Pass(format!("database '{name}': {fine}")),
            Err(error) => Self::Fail(error.to_string()),
        }
    }

    /// The finding for a recommended setting. It passes with the text `fine` if `good` holds, and is otherwise the `note`.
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

/// Splits a refusal that gives its way out in a second sentence, or in parentheses at the end. `None` if it gives none.
pub fn reason_and_fix(refusal: &str) -> Option<(&str, &str)> {
    refusal.split_once(". ").or_else(|| refusal.strip_suffix(')')?.rsplit_once(" ("))
}

#[cfg(test)]
mod tests {
    use super::reason_and_fix;

    #[test]
    fn a_refusal_is_split_into_reason_and_fix() {
        assert_eq!(reason_and_fix("it has f(). Drop it (twice)"), Some(("it has f()", "Drop it (twice)")));
        assert_eq!(reason_and_fix("it is odd (drop it)"), Some(("it is odd", "drop it")));
        assert_eq!(reason_and_fix("it is odd"), None);
    }
}
