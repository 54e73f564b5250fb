//! Makes a SKIP LOCKED inside a write or routine skip the undecided rows, which the database does not see as locked.
//!
//! For example, a worker's UPDATE picks a job with SKIP LOCKED. Another worker's undecided branch has taken job 7 and committed
//! locally, so job 7 has a global lock but no row lock.
//!
//! The service account takes a *hold* on such rows: it locks them on its own connection while the statement runs. So the
//! statement skips them, and leaves no lock on them. A write may also scan its table before it runs its subquery, and would wait
//! for that hold. So its text excludes the rows by key as well.
//!
//! The service account releases the rows when any session waits for them.
//!
//! A `Lookup` has the keys of the undecided rows of one table (`super::lookups`). `Rerun` says whether the statement's next run
//! skips rows, and `Skips` whether it takes exclusive or shared locks.

use super::{
    lookups::{Lookup, Lookups},
    rerun::{Rerun, Skips},
};
use crate::{
    link::{Command, Link},
    statement::{Statement, WriteInput},
};
use atone_protocol::{Xid, undecided::MAX_LISTED_KEYS};
use atone_proxy_database::{Hold, Reach};
use atone_proxy_isolation::lock_check::LockRequest;
use atone_undo_log::images::mysql::touched::excluding;

/// The most keys that are written into a statement.
const MAX_EXCLUDED: usize = 5_000;

/// The undecided rows that one run must skip. The list may be incomplete, because the run is checked for global locks afterwards.
#[derive(Default)]
pub(crate) struct Skipped {
    tables: Vec<Lookup>,
    /// The statement takes shared locks. A shared lock of the hold would not make it skip a row, so the hold must take stronger
    /// locks.
    shares: bool,
}

impl Skipped {
    /// The undecided rows in the tables that the statement may write, which are its `reach`. Empty unless the next run skips
    /// rows.
    pub(crate) async fn of(link: &mut Link, xid: Option<Xid>, reach: &Reach, rerun: &Rerun) -> Self {
        let Some(skips) = rerun.skips() else { return Self::default() };
        Self::in_tables(link, xid, reach, skips).await
    }

    /// The undecided rows in the tables of `reach`, apart from those of the session's own global transaction `xid`.
    pub(super) async fn in_tables(link: &mut Link, xid: Option<Xid>, reach: &Reach, skips: Skips) -> Self {
        let resource = link.resource.clone();
        let mut scope = LockRequest::default();
        scope.reach(reach);
        // List the undecided branches of those tables, and find their rows' keys. A failure is ignored, because the check after
        // the run finds the undecided rows too.
        let branches = resource
            .undecided
            .list_to_skip(xid, scope.scope(), MAX_LISTED_KEYS as u32)
            .await
            .unwrap_or_default();
        let lookups =
            Lookups::of(&link.mysql, &resource.undecided, &branches, &|table| reach.writes(table)).await;
        let tables = lookups.tables.into_values().filter(|lookup| !lookup.rows.is_empty()).collect();
        Self { tables, shares: skips == Skips::Sharing }
    }

    /// Begins a hold on the rows. `None` if there are none, or if the service account cannot lock them.
    pub(crate) async fn hold(&self, link: &Link) -> Option<Hold> {
        if self.tables.is_empty() {
            return None;
        }
        // Without a hold the statement skips nothing, and its lock check finds the undecided rows.
        let mut hold = Hold::begin(&link.resource.backend).await.ok()?;
        self.add_to(&mut hold).await.then_some(hold)
    }

    /// Has the service account lock the rows. Returns false after an error, which releases them all.
    pub(super) async fn add_to(&self, hold: &mut Hold) -> bool {
        for Lookup { entry, rows, .. } in &self.tables {
            let Ok(table) = &entry.table else { continue };
            let keys = Vec::from_iter(rows.iter().cloned());
            if hold.take((entry, table), &keys, self.shares).await.is_err() {
                return false;
            }
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Rewrites the write so that its condition leaves out the undecided rows of one table. The result is sent as a text query.
    /// `None` if there are none, or it must stay as it is.
    pub(crate) fn exclude(&self, link: &Link, command: &Command, write: &WriteInput) -> Option<Statement> {
        let WriteInput { sql, settings, values } = write;

        // The write stays as it is if the client tracks the transaction's state (`session_track_transaction_info`), or has sent a
        // parameter as long data. The hold and the lock check after the run do not depend on the rewrite.
        if self.tables.is_empty() || link.state.is_tracked() || link.has_long_data(command) {
            return None;
        }

        // The new text is UTF-8. So the session must use that character set, and the server must not convert its strings to
        // another.
        if settings.unreadable.is_some() || !settings.is_utf8() || settings.converts() {
            return None;
        }
        let analysis = sql.plan.write().ok()?;
        // The rewritten write is sent as text, and a prepared RETURNING must give binary rows.
        if !command.is_query() && analysis.returning {
            return None;
        }
        let text = sql.plan.sql().ok()?;
        let literals = values.as_ref().ok()?.literals();

        // Rewrite the text for the first table whose rows can be excluded. `with_options` gives it the timeout and row limit of
        // the client's statement. The result must fit into one packet, with a margin of 1024 bytes.
        let exclude_from = |lookup: &Lookup| {
            let keys = Vec::from_iter(lookup.rows.iter().cloned());
            let table = lookup.entry.table.as_ref().ok()?;
            excluding(text, settings.mode, analysis, literals, settings.schema.as_deref(), table, &keys)
        };
        let rewritten =
            self.tables.iter().filter(|lookup| lookup.rows.len() <= MAX_EXCLUDED).find_map(exclude_from)?;
        let rewritten = sql.with_options(rewritten);
        if rewritten.len() + 1024 > settings.max_allowed_packet {
            return None;
        }
        let query = Command::new(link.server.query_payload(&rewritten));
        Some(Statement::derived(query, link.frontend.plans.read(rewritten.into(), Some(settings))))
    }
}
