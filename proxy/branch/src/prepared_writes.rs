//! Finds what the prepared XA branches of a session's own global transaction have written.
//!
//! A prepared branch is invisible until the decision, even to later local transactions of the same global transaction. A
//! statement that may read its rows must therefore fail. The descriptions of those rows (`crate::WrittenRows`) come from the
//! *lock view*, the proxy's copy of the global locks. While the proxy holds a *lease* on that view, the view is known to be
//! current. Otherwise the coordinator must first confirm that.

use crate::resource::Resource;
use crate::{ClientError, WrittenRows};
use atone_protocol::Xid;
use atone_proxy_coordinator_client::view::Database;

/// Whether a statement of this transaction must be compared with its prepared writes, as far as is known without a request.
pub(crate) fn may_exist(resource: &Resource, xid: Xid) -> bool {
    // `read_leased` gives `None` without a lease. Only a leased view that shows no XA branch rules them out.
    resource.checks_own_writes()
        && resource.undecided.view().read_leased(|view| view.xa_writes(xid).next().is_none()) != Some(true)
}

/// What the prepared branches of `xid` have written in this database. `None` if that is nothing, or if the check is turned off.
pub(crate) async fn of(resource: &Resource, xid: Xid) -> Result<Option<WrittenRows>, ClientError> {
    if !resource.checks_own_writes() {
        return Ok(None);
    }
    let view = resource.undecided.view();
    let look = |view: &Database| Vec::from_iter(view.xa_writes(xid).cloned());
    let descriptions = match view.read_leased(look) {
        Some(descriptions) => descriptions,
        None => Box::pin(view.read_confirmed(look))
            .await
            .map_err(|error| ClientError::before_statement(Some(xid), &error))?,
    };
    let written = WrittenRows::decode(&descriptions);
    Ok((!written.is_empty()).then_some(written))
}

impl ClientError {
    /// The error for a read that may concern prepared rows of its own transaction, in this table if that is known.
    pub fn missed_own_write(table: Option<&str>) -> Self {
        let rows = table.map_or("rows".to_owned(), |table| format!("rows of {table}"));
        let message = format!(
            "the statement may read {rows} that an earlier local transaction of this global transaction has written. That XA branch is \
             prepared, so its changes are invisible until the decision. Make the request one local transaction, for example with \
             @Transactional or ATOMIC_REQUESTS. check_own_writes = false turns this check off"
        );
        Self::misuse(message)
    }
}
