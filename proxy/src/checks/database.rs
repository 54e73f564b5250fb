//! Read-only checks of a database that is not served yet, for `atone doctor` and `atone init`.
//!
//! `name` is the database's name in the configuration, and `account` has the address and the login of its service account.

use atone_proxy_config::{Account, Dialect};
use atone_proxy_database::{BackendError, Finding, Grant, MySql, Postgres};
use atone_proxy_io::tasks;

/// The statements that give the service account the privileges that it lacks.
pub(crate) async fn missing_grants(name: &str, account: &Account) -> Result<Vec<Grant>, BackendError> {
    match account.dialect {
        Dialect::MySql => Box::pin(MySql::missing_grants(name, account)).await,
        Dialect::Postgres => Box::pin(Postgres::missing_grants(name, account)).await,
    }
}

/// What must change in the database's backups before the proxy's first start, if anything. This concerns only PostgreSQL, where
/// the `pg_dump` of an owner who may not read the new schema `atone` would fail.
pub(crate) async fn backup_note(name: &str, account: &Account) -> Result<Option<String>, BackendError> {
    if account.dialect == Dialect::MySql {
        return Ok(None);
    }
    Ok(match Box::pin(Postgres::diagnose_backups(name, account)).await? {
        Finding::Note(text) | Finding::Fail(text) => Some(text),
        Finding::Pass(_) => None,
    })
}

/// PostgreSQL: the names of the server's databases.
pub(crate) async fn databases_of_server(name: &str, account: &Account) -> Result<Vec<String>, BackendError> {
    Box::pin(Postgres::all_databases(name, account)).await
}

/// Runs the startup checks on a database.
pub(crate) async fn diagnose_database(name: &str, account: &Account) -> Vec<Finding> {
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
            Dialect::MySql => MySql::diagnose_server(name, account).await,
            Dialect::Postgres => Postgres::diagnose_server(name, account).await,
        }
    };

    // `contain` gives `None` if the checks panic, which becomes a failed finding too.
    let examined = tasks::contain("database checks", Box::pin(examining)).await;
    let examined = examined.unwrap_or_else(|| Err(BackendError::panicked(name)));
    examined.unwrap_or_else(|error| vec![Finding::Fail(error.to_string())])
}
