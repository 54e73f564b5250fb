//! A deliberate bug, which the history checker must find: the lock check runs before the write has locked its rows.
//!
//! It can be active only in a build with the feature `planted-bugs`.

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
        tokio::time::sleep(WINDOW).await;
    }
    Ok(true)
}

/// Whether the proper check is left out.
pub(crate) fn skips_check() -> bool {
    planted(Bug::CheckBeforeRowLock)
}
