//! Lets a long result of a checked read reach the client before its end.
//!
//! A *checked read* has its reply buffered until it is known that no undecided change concerns it (`isolation::checked_read`).
//!
//! When the buffer has grown large, the session checks the read early. If the check passes, the client gets the rows so far.

use crate::statement::Execution;
use atone_protocol::Xid;
use atone_proxy_branch::resource::Resource;
use atone_proxy_coordinator_client::view::{Moment, Window};
use atone_proxy_isolation::{
    table_uses::TableUses,
    writer_wait::{Finding, RowLocks},
};
use std::sync::Arc;

/// What the rows of a running read are checked against.
pub(crate) struct StreamCheck {
    pub resource: Arc<Resource>,
    pub execution: Execution,
    pub xid: Option<Xid>,
    /// A moment before its snapshot, on the clock of the proxy's copy of the global locks.
    pub since: Moment,
    /// A moment after its snapshot, if later reads of the transaction may have that too.
    pub kept_until: Option<Moment>,
    /// The names of its tables, in lower case and without their schemas.
    pub names: Vec<String>,
    /// The rows that it reads, if they have been looked up.
    pub uses: Option<Arc<TableUses>>,
    /// The server has confirmed what its names mean.
    pub are_names_confirmed: bool,
    /// No routine reads rows for it, so its first row shows that it has taken its only snapshot. One passed check then lets all further
    /// rows pass too. Otherwise each further part needs its own check.
    pub has_one_snapshot: bool,
}

impl StreamCheck {
    /// Whether no undecided change concerns the read so far.
    pub(super) async fn lets_rows_pass(&self) -> bool {
        let undecided = &self.resource.undecided;

        // The quick check: no table with one of its names has had an undecided change since its start.
        if undecided.was_quiet(self.since, self.xid, &self.names).await {
            return true;
        }

        // Otherwise check the rows that it reads. `restricted` has each table of the read, with the read's conditions on it. The
        // `Finding` has the undecided branches that may have affected those rows.
        let Some(uses) = &self.uses else { return false };
        let is_known = |table: &str| uses.restricted().any(|rows| rows.entry.name == table);
        let finding = Finding::of_read(
            undecided,
            uses,
            &self.execution,
            self.xid,
            Window { kept_until: self.kept_until, ..Window::since(self.since) },
            RowLocks::None,
        )
        .await;

        if !finding.lets_rows_pass(undecided, self.xid) {
            return false;
        }
        if self.are_names_confirmed {
            return true;
        }

        // `stock` may mean a *namesake* in another schema, and not the table that was checked. So no namesake may have changed
        // either. `is_known` names the checked tables, which are no namesakes. `peek` uses the latest lock view, even if that is
        // not current. It gives `None` only if the proxy has never had one, and the finding then decides alone.
        let has_changed_namesake =
            undecided.view().peek(|view| view.has_changed_namesake(self.since, &self.names, is_known));
        has_changed_namesake != Some(true)
    }
}
