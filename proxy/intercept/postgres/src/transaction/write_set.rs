//! What the open local transaction has written, as far as the proxy knows.
//!
//! The proxy *queues* a client's statements, and sends them to the server together, as a pipeline. An `Execution` is
//! one statement with its parameters. When the replies arrive, `results` takes the `Running` writes from here and
//! moves their rows into the `Branch`, and runs each `PendingCheck`. Changes that no statement returns, such as those
//! of a trigger, show only in the *row counters*, the server's counts of changed rows for each table. The commit must
//! then *search* those tables for the changed rows.
//!
//! The proxy may *predict* a statement's table from the session's last use of its name. A *stamp* in the statement's rows, or a
//! small *probe* query, then confirms that (`results::prediction`).
//!
//! The word *mark* has two meanings here. The field `mark` is a `Moment`, a point in the order in which this proxy has learned
//! of registrations and undos. `Marks` are the advisory locks by which a prepared XA branch shows which tables it has written.

use super::{
    branch::{Branch, may_need_search},
    counted_writes::LargeObjectWrites,
    counters::Counters,
    marks::Marks,
    named_rows::{NamedRows, NamedWrites},
};
use crate::statement::Execution;
use atone_protocol::BranchId;
use atone_proxy_branch::locks_since;
use atone_proxy_branch::{ClientError, resource::Resource};
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_database::Entry;
use atone_proxy_io::ids;
use atone_proxy_isolation::{locks::Locks, missed_rows::MissCheck};
use atone_sql::postgres::{Class, Verb};
use atone_undo_log::images::postgres::{ProposedRows, likely_rows::MentionedValues};
use std::sync::Arc;

/// A queued write or locking read whose rows have not been captured yet.
pub(crate) struct Running {
    pub execution: Execution,
    /// For a local statement, one element for each of its tables, in the order of `Statement::tables`. `Some` has the catalog
    /// entry of a table for which only keys are returned. `None` means that the table's whole rows are returned. In a global
    /// transaction the list is empty, since all rows are returned whole.
    pub entries: Vec<Option<Arc<Entry>>>,
    /// Set if its table was predicted.
    pub confirmation: Option<Confirmation>,
    /// The server runs a statement that was prepared for an earlier one with the same text.
    pub is_reused: bool,
    /// Whether this locking read will run again if it meets a global lock, or why it cannot.
    pub rerun: Result<(), &'static str>,
}

/// How the predicted table of a write or locking read is confirmed.
#[derive(Clone, Copy)]
pub(crate) struct Confirmation {
    /// The OID of the predicted table.
    pub table: u32,
    pub by: ConfirmedBy,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfirmedBy {
    /// An earlier statement of the branch has shown that the name means this table.
    EarlierStatement,
    /// The stamp in the statement's own rows.
    Stamp {
        /// The statement's position among the client's in the pipeline.
        position: usize,
    },
    /// A query that follows the statement in the pipeline.
    Probe,
}

/// A queued statement that is checked for missed rows once it has run.
pub(crate) struct PendingCheck {
    pub execution: Execution,
    /// The statement's position among the client's statements in the pipeline.
    pub position: usize,
    pub rows: MissedRows,
}

/// The rows that a statement may have *missed*: it has skipped or not seen them because of an undecided change.
/// `results::missed_rows` has the checks.
///
/// `Named` and `Unconfirmed` are not about missed rows. They are here because they too are handled after the statement has run
/// and before the client gets its result.
pub(crate) enum MissedRows {
    /// Rows that an INSERT has skipped as duplicates, as with `ON CONFLICT DO NOTHING`, although the other row may be undecided.
    SkippedInserts {
        /// The moment before the INSERT ran. It shows whether a branch has been undone since.
        mark: Moment,
        /// The statement's rows, if a query computes them and that query has just run without an error.
        selected: Option<Arc<ProposedRows>>,
    },
    /// Rows of its own table that a prepared XA branch of the same global transaction has written.
    Prepared,
    /// Rows that such an XA branch has written in the tables that the statement's joins, subqueries or triggers read.
    IndirectReads,
    /// Rows that met its condition until an undecided change.
    Hidden(Box<MissCheck>),
    /// The statement is a local write that names its rows by key, but cannot return them. Once its row count is known, its keys
    /// are added to `WriteSet::named`.
    Named(Box<NamedRows>, Verb),
    /// The write has returned no row, and therefore no stamp. A probe must still confirm the predicted table with this OID.
    Unconfirmed(u32),
}

/// The writes of one local transaction.
///
/// `running`, `to_check` and `before_queue` describe the queue, and `results` empties them after each round trip. The other
/// fields collect what the transaction has done so far.
#[derive(Default)]
pub(crate) struct WriteSet {
    /// The queued statements that will return rows, in order.
    pub running: Vec<Running>,
    /// The queued statements that are checked once they have run.
    pub to_check: Vec<PendingCheck>,
    /// The moment before the first queued statement that may store rows, if there is one. If a statement fails with a duplicate
    /// key, this shows whether a branch has been undone meanwhile.
    pub before_queue: Option<Moment>,
    /// What the branch needs to take its advisory locks if it is prepared for XA. Those show later statements of the same
    /// global transaction which tables the branch has written.
    pub marks: Marks,
    /// The captured rows. Outside a global transaction only their keys are kept.
    pub branch: Option<Branch>,
    /// The server's row counters, which reveal uncaptured changes.
    pub counters: Counters,
    /// The values in the statements that have run with those counters. They may be keys, so they help the commit to
    /// find the changed rows.
    mentioned: MentionedValues,
    /// The local writes that name their rows by key, but cannot return them.
    pub named: NamedWrites,
    /// What the transaction has done to PostgreSQL's large objects, whose changes no statement returns as rows.
    pub large_objects: LargeObjectWrites,
    /// The COMMIT that is about to run has AND CHAIN.
    pub commit_chains: bool,
    /// The branch whose keys are reserved in the queues for their global locks, and the number of its changes that
    /// those keys cover.
    reserved: Option<(BranchId, usize)>,
}

/// The result of [`WriteSet::newly_locked`].
pub(crate) enum KeysToReserve {
    /// The keys that the branch has gained since the last call. Its earlier keys are still reserved.
    Added(Locks),
    /// All keys of the branch. They replace any that are reserved.
    All(Locks),
}

impl WriteSet {
    /// The branch, created on first use.
    pub(crate) fn open_branch(&mut self) -> &mut Branch {
        self.branch.get_or_insert_with(|| Branch::new(ids::branch()))
    }

    /// Remembers the values of a statement that may change rows without returning them, as hints for the search (`mentioned`).
    pub(crate) fn note_values(&mut self, execution: &Execution) {
        // A *marker* is a `$n` in the statement's template, for a literal or a parameter. Without a template, only the parameters
        // have one.
        for marker in 0..execution.statement.values().lexed.values.len().max(execution.bind.values.len()) {
            if let Some(argument) = execution.argument(marker) {
                self.mentioned.add_argument(&argument);
            }
        }
        // The text also has the values that are no markers, such as those in the body of a DO. These are only hints, so they
        // may be left out, as they are for a plain write and for a text that is not ASCII.
        if !matches!(execution.statement.class(), Class::Write(_)) && execution.statement.text.is_ascii() {
            self.mentioned.add_text(&execution.statement.text);
        }
    }

    /// Gives a branch that is about to commit what a search of its tables needs. The mentioned values show where to look first.
    /// The numbers of row versions show when all changes have been found.
    pub(crate) fn add_evidence_to(&mut self, branch: &mut Branch) {
        if may_need_search(branch) {
            branch.specific.mentioned = std::mem::take(&mut self.mentioned);
            branch.specific.row_versions = self.counters.take_versions();
        }
    }

    /// Whether changes have been captured.
    pub(crate) fn has_changes(&self) -> bool {
        self.branch.as_ref().is_some_and(|branch| !branch.is_empty())
    }

    /// Whether any statement so far may have changed a row or a large object. Unlike in [`Self::may_have_written`], locking
    /// reads do not count.
    pub(crate) fn may_have_changed_rows(&self) -> bool {
        // `relied_on`: a statement has run whose writes only the row counters can reveal, such as a `CALL`.
        self.counters.relied_on()
            || self.large_objects.any()
            || self
                .running
                .iter()
                .any(|running| matches!(running.execution.statement.class(), Class::Write(_)))
            || self.branch.as_ref().is_some_and(Branch::has_writes)
    }

    /// Whether any statement so far may have written or locked rows: its rows were captured, only the row counters can reveal
    /// them, or it is still queued.
    pub(crate) fn may_have_written(&self) -> bool {
        self.branch.is_some() || self.counters.relied_on() || !self.running.is_empty()
    }

    /// Fails if `more` rows would exceed `max_rows`.
    pub(crate) fn check_row_limit(&self, resource: &Resource, more: usize) -> Result<(), ClientError> {
        // `rows` are the captured rows. `specific.counted` adds those that the row counters have counted in tables with
        // uncaptured changes.
        let rows = self.branch.as_ref().map_or(0, |b| b.rows().saturating_add(b.specific.counted));
        let limit = resource.max_rows;
        if rows.saturating_add(more) <= limit {
            return Ok(());
        }
        Err(ClientError::too_large(&format!(
            "the local transaction would change over {limit} rows (max_rows)"
        )))
    }

    /// The lock keys that the caller must reserve for the branch. `None` if there is no branch.
    pub(crate) fn newly_locked(&mut self) -> Option<KeysToReserve> {
        let reserved = self.reserved.take();
        let branch = self.branch.as_ref()?;
        self.reserved = Some((branch.id, branch.changes.len()));
        Some(match reserved {
            Some((id, reserved_changes)) if id == branch.id => {
                KeysToReserve::Added(locks_since(branch, reserved_changes))
            }
            Some(_) | None => KeysToReserve::All(locks_since(branch, 0)),
        })
    }

    /// An error or a partial rollback has freed row locks, so the reserved keys are no longer those of the branch.
    ///
    /// The keys in `named` are dropped too. That is safe, because their tables then stay uncaptured, and the commit checks them
    /// as a whole.
    pub(crate) fn row_locks_freed(&mut self) {
        self.reserved = None;
        self.named = NamedWrites::default();
    }

    /// Forgets the writes of a transaction that has ended. Five fields need no reset here:
    ///
    /// * `to_check` and `before_queue` belong to the queue. The next round trip or the client's Sync clears them.
    /// * `marks` is taken by the commit of a branch, or else is reset by the first Sync that leaves no block open.
    /// * `reserved` has the id of the old branch, so `newly_locked` ignores it for the next one.
    /// * `commit_chains` is set anew by each COMMIT that has writes. A stale true only costs the next XA branch one query.
    pub(crate) fn discard(&mut self) {
        self.branch = None;
        self.running.clear();
        self.named = NamedWrites::default();
        self.counters.forget();
        self.mentioned = MentionedValues::default();
        self.large_objects = LargeObjectWrites::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counted_statement_may_have_written_without_captured_changes() {
        let mut writes = WriteSet::default();
        assert!(!writes.may_have_written());
        writes.counters.rely();
        assert!(writes.may_have_written() && !writes.has_changes());
        writes.open_branch().specific.uncaptured.insert("s.t".into());
        assert!(writes.has_changes());
    }
}
