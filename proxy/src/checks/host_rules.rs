//! Checks that a listener for other hosts can tell which of them to admit.
//!
//! The server sees only the proxy's address, so the proxy applies `pg_hba.conf` to each client. If the service account cannot read
//! that file, the proxy refuses every other host that the configuration does not name. Such a listener would serve nobody.

use atone_proxy_config::{Account, Database, Dialect};
use atone_proxy_database::Postgres;

/// The ways to admit clients on other hosts while `pg_hba.conf` is unreadable.
const REMEDY: &str = "Set allow_from to the applications' networks, such as [\"10.0.0.0/8\"], or GRANT EXECUTE ON \
    FUNCTION pg_hba_file_rules() to the service account";

/// Whether the database's listener accepts connections from other hosts, and neither `allow_from` nor `treat_as_local` names any.
/// A section that a pattern for database names has produced (`matched_database`) has no listener of its own.
pub(crate) fn depends_on_host_rules(config: &Database) -> bool {
    let access = config.access();
    config.matched_database.is_none()
        && !config.listen.ip().to_canonical().is_loopback()
        && access.allow_from.is_none()
        && access.treat_as_local.is_empty()
}

/// The error for a listener that [depends on](depends_on_host_rules) rules that cannot be read.
pub(crate) fn unreadable(config: &Database) -> String {
    format!(
        "database '{}': listen = \"{}\" is reachable from other hosts, but the service account cannot read pg_hba.conf, so \
         the proxy cannot tell which of them the server admits. {REMEDY}",
        config.name, config.listen
    )
}

/// Fails if the listener would refuse every client on another host.
pub(crate) async fn check(config: &Database, account: &Account) -> Result<(), String> {
    if account.dialect != Dialect::Postgres || !depends_on_host_rules(config) {
        return Ok(());
    }
    match Postgres::all_hba(&config.name, account).await {
        // The server answers, but the service account may not read its rules.
        Some(Ok(None)) => Err(unreadable(config)),
        // A server that does not answer is reported when it is opened. Each login is checked in any case.
        Some(Ok(Some(_)) | Err(_)) | None => Ok(()),
    }
}
