//! A bug that the history tests plant, to prove that their checker finds it. Without the build feature this does nothing.

use super::{link::Link, transaction::Transaction};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_proxy_branch::ClientError;
use atone_proxy_database::{Entry, Tables};
use atone_proxy_isolation::lock_check::LockRequest;
use std::sync::Arc;

/// Checks a local write for global locks before it has locked its rows, if the bug is planted. That is too early: a global
/// transaction can change a row between this check and the write, which then overwrites that undecided change. The pause of
/// `WINDOW` makes this race likely.
pub(crate) async fn check_early(
    link: &mut Link,
    txn: &Transaction,
    entries: &[Option<Arc<Entry>>],
) -> Result<(), ClientError> {
    if skips_commit_check() && txn.checks_local_writes(link) {
        let tables = Tables::only(entries.iter().flatten().map(|entry| entry.name.clone()).collect());
        let wait = link.lock_wait();
        let checked = txn.lock_check(link).await_free(LockRequest::tables(tables), wait).await;
        checked.map_err(|error| txn.lock_error(&error))?;
        tokio::time::sleep(WINDOW).await;
    }
    Ok(())
}

/// Whether that early check replaces the one at commit.
pub(crate) fn skips_commit_check() -> bool {
    planted(Bug::CheckBeforeRowLock)
}
