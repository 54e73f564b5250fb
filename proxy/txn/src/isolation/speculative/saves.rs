//! A session's recent autocommit reads, and the UPDATEs that may save what they have returned.
//!
//! Django and Rails load a row in autocommit, and save it in a later transaction. That transaction has read nothing itself. So an
//! UPDATE also depends on another transaction if all of this holds for one row:
//!
//! * The other transaction has changed a column that the UPDATE sets to a literal or parameter.
//! * The session's latest read of that row was in autocommit, within the last minute, and has met that change.
//!
//! A read or an UPDATE whose condition the proxy cannot read counts as meeting every row of its tables.

use super::{
    examine::{ChangedRow, are_met, changed_rows, with_records, writers_met},
    reader::{Read, ReadStatement, Reader, SnapshotRule, StatementEvaluator, Unexamined},
    table_uses::TableUses,
};
use crate::isolation::undecided::UndecidedRows;
use atone_protocol::{
    Xid,
    view::{SeenBranch, Window},
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

/// How long an autocommit read is remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// The most reads that are remembered. Only those of tables with undecided rows count, and the later reads of those tables.
const MAX_READS: usize = 256;

/// The reads that a later UPDATE may depend on, and the later ones that may have replaced their values.
pub(super) struct RecentReads<S> {
    oldest_first: VecDeque<(Instant, Arc<Read<S>>)>,
    /// The writers whose rollback has failed one of the session's statements, and when. Each fails it only once.
    have_failed: BTreeMap<Xid, Instant>,
}

/// A writer that an UPDATE depends on, and the read by which it does.
pub(super) struct SavedRead<S> {
    pub writer: Xid,
    pub read: Arc<Read<S>>,
}

impl<S> Default for RecentReads<S> {
    fn default() -> Self {
        Self { oldest_first: VecDeque::new(), have_failed: BTreeMap::new() }
    }
}

fn share_a_table(one: &impl ReadStatement, other: &impl ReadStatement) -> bool {
    one.table_names().iter().any(|name| other.table_names().contains(name))
}

/// Whether this is an autocommit read that can have seen this branch of another transaction.
fn may_have_loaded<S>(read: &Read<S>, seen: &SeenBranch) -> bool {
    read.is_autocommit
        && read.xid != Some(seen.branch.xid)
        && seen.is_visible_in(read.window(SnapshotRule::PerStatement))
}

impl<S: ReadStatement> RecentReads<S> {
    pub fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    /// Whether a read of one of these tables is remembered.
    pub fn has_table(&mut self, names: &[String]) -> bool {
        while self.oldest_first.front().is_some_and(|(at, _)| at.elapsed() > MEMORY) {
            self.oldest_first.pop_front();
        }
        let is_source = |read: &Read<S>| {
            read.is_autocommit && read.statement.table_names().iter().any(|name| names.contains(name))
        };
        self.oldest_first.iter().any(|(_, read)| is_source(read))
    }

    pub fn add(&mut self, read: Arc<Read<S>>) {
        if self.oldest_first.len() >= MAX_READS {
            self.oldest_first.pop_front();
        }
        self.oldest_first.push_back((Instant::now(), read));
    }

    /// This writer's rollback has failed one of the session's statements.
    pub fn failed_by(&mut self, writer: Xid) {
        // The reads that can have seen an older writer's change are forgotten by now.
        self.have_failed.retain(|_, at| at.elapsed() <= MEMORY);
        self.have_failed.insert(writer, Instant::now());
    }

    /// The writers other than `xid` that this statement depends on, if it is an UPDATE.
    pub async fn saved_by<R: Reader<Statement = S>>(
        &self,
        undecided: &UndecidedRows,
        reader: &mut R,
        update: &S,
        xid: Option<Xid>,
    ) -> Result<Vec<SavedRead<S>>, R::Stop> {
        // Find the time in which the session has read the table, and the branches that were undecided then.
        let reads = Vec::from_iter(
            self.oldest_first
                .iter()
                .map(|(_, read)| read)
                .filter(|read| share_a_table(&read.statement, update)),
        );
        let windows = reads.iter().map(|read| read.window(SnapshotRule::PerStatement));
        let span = windows
            .reduce(|all, one| Window { since: all.since.min(one.since), until: all.until.max(one.until) });
        let Some(span) = span else { return Ok(Vec::new()) };
        if undecided.view().peek(|view| view.may_have_shown(span.since, xid, || update.table_names()))
            != Some(true)
        {
            return Ok(Vec::new());
        }
        let uses = reader.uses(update).await?;
        let TableUses::Known(uses) = &*uses else {
            return Box::pin(self.saved_by_opaque(undecided, reader, &reads, update, xid)).await;
        };
        let Some(saved) = &uses.saved else { return Ok(Vec::new()) };
        let row = saved.rows.only_row(&StatementEvaluator { reader, statement: update });
        let seen =
            undecided.view().peek(|view| view.seen_in(span, xid, &saved.rows.entry.name, row.as_ref()));
        let mut branches = seen.unwrap_or_default().branches;
        branches.retain(|seen| {
            let was_loaded = |read: &&Arc<Read<S>>| {
                read.is_autocommit && seen.is_visible_in(read.window(SnapshotRule::PerStatement))
            };
            !self.have_failed.contains_key(&seen.branch.xid) && reads.iter().any(was_loaded)
        });
        if branches.is_empty() {
            return Ok(Vec::new());
        }

        // Keep their rows that the UPDATE writes. Of a branch without images, only a row that is named by its key is known.
        let suspects = with_records(undecided, branches).await;
        let changed = changed_rows(&suspects, saved);
        let is_written =
            are_met(&mut StatementEvaluator { reader, statement: update }, saved, &changed).await?;
        let mut rows: Vec<ChangedRow<'_>> = changed
            .into_iter()
            .zip(is_written)
            .filter_map(|(row, is_written)| is_written.then_some(row))
            .collect();
        let mut without_images =
            Vec::from_iter(suspects.iter().filter(|suspect| suspect.record.is_none() && row.is_some()));

        // For each of those rows, the latest read that has met it decides.
        let mut found = Vec::new();
        for read in reads.into_iter().rev() {
            if rows.is_empty() && without_images.is_empty() {
                break;
            }
            let uses = reader.uses(&read.statement).await?;
            let TableUses::Known(uses) = &*uses else {
                // This read may have loaded any of the rows, but is not known to have replaced an earlier read.
                let suspects = rows.iter().map(|row| row.suspect).chain(without_images.iter().copied());
                let loaded = suspects.filter(|suspect| may_have_loaded(read, &suspect.seen));
                found.extend(
                    loaded.map(|suspect| SavedRead { writer: suspect.seen.branch.xid, read: read.clone() }),
                );
                continue;
            };
            for part in uses.read.iter().filter(|part| part.rows.entry.name == saved.rows.entry.name) {
                let mut evaluator = StatementEvaluator { reader: &mut *reader, statement: &read.statement };
                let mut decided = Vec::new();
                if part.rows.only_row(&evaluator).is_none_or(|key| Some(key) == row) {
                    decided.append(&mut without_images);
                }
                let mut is_met = are_met(&mut evaluator, part, &rows).await?.into_iter();
                rows.retain(|row| {
                    let is_decided = is_met.next() == Some(true) && row.concerns(part);
                    if is_decided {
                        decided.push(row.suspect);
                    }
                    !is_decided
                });
                let loaded = decided
                    .into_iter()
                    .filter(|suspect| part.is_restricted() && may_have_loaded(read, &suspect.seen));
                found.extend(
                    loaded.map(|suspect| SavedRead { writer: suspect.seen.branch.xid, read: read.clone() }),
                );
            }
        }
        Ok(found)
    }

    /// Like [`Self::saved_by`], for an UPDATE that may write any row. It depends on each writer whose row one of `reads` has met.
    async fn saved_by_opaque<R: Reader<Statement = S>>(
        &self,
        undecided: &UndecidedRows,
        reader: &mut R,
        reads: &[&Arc<Read<S>>],
        update: &S,
        xid: Option<Xid>,
    ) -> Result<Vec<SavedRead<S>>, R::Stop> {
        let mut found = Vec::new();
        for read in reads {
            let mut seen = self.all_seen_by(undecided, read, update, xid);
            if seen.is_empty() {
                continue;
            }
            match writers_met(undecided, reader, read).await {
                Ok(met) => seen.retain(|saved| met.contains(&Some(saved.writer))),
                // The rows cannot be compared, so all the writers count.
                Err(Unexamined::NoLeader(_)) => {}
                Err(Unexamined::Stop(stop)) => return Err(stop),
            }
            found.append(&mut seen);
        }
        Ok(found)
    }

    /// The writers other than `xid` that an autocommit read can have seen in the tables of an UPDATE, whatever their rows.
    fn all_seen_by(
        &self,
        undecided: &UndecidedRows,
        read: &Arc<Read<S>>,
        update: &S,
        xid: Option<Xid>,
    ) -> Vec<SavedRead<S>> {
        if !read.is_autocommit {
            return Vec::new();
        }
        let mut names = read.statement.table_names().to_vec();
        names.retain(|name| update.table_names().contains(name));
        let window = read.window(SnapshotRule::PerStatement);
        let seen = undecided.view().peek(|view| view.writers_seen_by_name(window, read.xid, &names));
        let writers = seen.unwrap_or_default().into_iter().flatten();
        writers
            .filter(|writer| Some(*writer) != xid && !self.have_failed.contains_key(writer))
            .map(|writer| SavedRead { writer, read: read.clone() })
            .collect()
    }
}
