//! A deliberate bug: the lock check of a local write runs before the write has locked its rows, and not after it. A global
//! transaction can then change a row in between, and the write overwrites that undecided change.
//!
//! The bug is a test of the history checker, which must find such an anomaly. It can be active only in a build with the feature
//! `planted-bugs`.

use crate::{
    link::{End, Link},
    transaction::Transaction,
};
use atone_protocol::planted::{Bug, WINDOW, planted};
use atone_proxy_database::Tables;
use atone_proxy_isolation::lock_check::LockRequest;

/// Runs the early check if the bug is active. Returns false if the client has its error.
pub(crate) async fn passes_early_check(
    link: &mut Link,
    tx: &mut Transaction,
    table: &str,
) -> Result<bool, End> {
    if skips_check() {
        let wanted = LockRequest::tables(Tables::only([table.to_owned()].into()));
        if let Err(failure) = link.await_free(None, wanted).await {
            return tx.fail_local(link, &failure).await.map(|()| false);
        }

        // Give a global transaction time to slip in.
        tokio::time::sleep(WINDOW).await;
    }
    Ok(true)
}

/// Whether the proper check is left out.
pub(crate) fn skips_check() -> bool {
    planted(Bug::CheckBeforeRowLock)
}
