//! Read-only checks of a database that is not served yet, for `atone-proxy --check`.

use super::{BackendError, MySql, Postgres};
use crate::{
    config::{Account, Dialect},
    tasks,
};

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
    /// The finding for a required check.
    pub(super) fn of(name: &str, checked: Result<(), BackendError>, fine: &str) -> Self {
        match checked {
            Ok(()) => Self::Pass(format!("database '{name}': {fine}")),
            Err(error) => Self::Fail(error.to_string()),
        }
    }

    /// The finding for a recommended setting.
    pub(super) fn unless(name: &str, good: bool, fine: &str, note: &str) -> Self {
        let about = |text: &str| format!("database '{name}': {text}");
        if good { Self::Pass(about(fine)) } else { Self::Note(about(note)) }
    }

    /// At start-up, logs what `doctor` would point out.
    pub(super) fn log(self, name: &str) {
        match self {
            Self::Pass(_) => {}
            Self::Note(text) | Self::Fail(text) => tracing::warn!(resource = name, "{text}"),
        }
    }
}

/// Runs the startup checks on a database.
pub async fn examine(name: &str, account: &Account) -> Vec<Finding> {
    let for_reads = || vec![Finding::of(name, Ok(()), "it can be served for reads")];
    let examining = async {
        match account.dialect {
            Dialect::MySql if account.read_only => {
                MySql::open(name, account).await?.close().await;
                Ok(for_reads())
            }
            Dialect::Postgres if account.read_only => {
                Postgres::open(name, account).await?.close().await;
                Ok(for_reads())
            }
            Dialect::MySql => MySql::examine(name, account).await,
            Dialect::Postgres => Postgres::examine(name, account).await,
        }
    };
    let examined = tasks::contain("database checks", Box::pin(examining)).await;
    let examined = examined.unwrap_or_else(|| Err(BackendError::panicked(name)));
    examined.unwrap_or_else(|error| vec![Finding::Fail(error.to_string())])
}
