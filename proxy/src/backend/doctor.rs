//! What a look at a database that is not served yet has found, for `atone-proxy --check`. Nothing is created or changed by it.

use super::{BackendError, MySql, Postgres};
use crate::config::{Account, Dialect};

/// One line of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// As it must be.
    Fine(String),
    /// It works, and somebody should know.
    Note(String),
    /// It does not work before this is mended.
    Mend(String),
}

impl Found {
    /// What a check has said of this database.
    pub(super) fn of(name: &str, checked: Result<(), BackendError>, fine: &str) -> Self {
        match checked {
            Ok(()) => Self::Fine(format!("database '{name}': {fine}")),
            Err(error) => Self::Mend(error.to_string()),
        }
    }

    /// A setting that should be so.
    pub(super) fn unless(name: &str, good: bool, fine: &str, note: &str) -> Self {
        let about = |text: &str| format!("database '{name}': {text}");
        if good { Self::Fine(about(fine)) } else { Self::Note(about(note)) }
    }
}

/// Looks at a database by the checks that it has to pass at the start.
pub async fn examine(name: &str, account: &Account) -> Vec<Found> {
    let examined = match account.dialect {
        Dialect::MySql => MySql::examine(name, account).await,
        Dialect::Postgres => Postgres::examine(name, account).await,
    };
    examined.unwrap_or_else(|error| vec![Found::Mend(error.to_string())])
}
