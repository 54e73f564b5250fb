//! [`ReadLog`]: the speculative reads of one session, and the dependencies of its open local transaction.

use super::{
    examine::writers_met,
    reader::{Coverage, Read, ReadStatement, Reader, Snapshot, Unexamined},
    saves::RecentReads,
};
use crate::isolation::{
    lock_check::{CheckError, LockCheck},
    undecided::UndecidedRows,
};
use atone_protocol::{
    Xid,
    client::{DatabaseView, ReadEnd},
    dependencies::{COMMIT_WAIT, Dependencies, Dependency, NextStep},
    view::{Database, Moment},
};
use atone_proxy_base::tasks;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// A transaction with this many unexamined reads has them examined before its next statement.
const MAX_UNEXAMINED: usize = 1_000;

/// The speculative reads of one session. `S` is the protocol's form of a statement with its values.
pub struct ReadLog<S> {
    /// The untagged reads of the open local transaction that have not been examined.
    unexamined: Vec<Arc<Read<S>>>,
    /// The reads of global transactions that the coordinator has not heard of.
    unreported: Vec<Arc<Read<S>>>,
    /// The writers that the open local transaction depends on, and that had not committed at the last look.
    dependencies: Vec<Pending>,
    /// The writers that the coordinator knows as dependencies of the last global transaction.
    reported: Option<(Xid, BTreeSet<Option<Xid>>)>,
    recent: RecentReads<S>,
    snapshot: Option<OpenSnapshot>,
    /// Counts the snapshots.
    snapshots: u64,
}

/// The snapshot of the open local transaction.
struct OpenSnapshot {
    since: Moment,
    first_read_end: Option<ReadEnd>,
}

/// A dependency of the open local transaction.
struct Pending {
    writer: Option<Xid>,
    statement: String,
    /// A moment at which the writer had not been undone.
    since: Moment,
}

/// A read that is about to run. Pass it to [`ReadLog::read_ended`].
#[derive(Clone, Copy)]
pub struct StartedRead {
    xid: Option<Xid>,
    since: Moment,
    /// The number and the start of its transaction's snapshot, if it may use that.
    snapshot: Option<(u64, Moment)>,
    coverage: Coverage,
}

/// Why a local transaction must be rolled back.
pub enum Failure {
    /// The transaction has read a change that was rolled back.
    Undone(Dependency),
    /// There is no leader, or the client has gone.
    Unchecked(CheckError),
}

/// When the dependencies are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CommitCheck {
    /// Before a write, only a rollback matters.
    Early,
    /// At the local commit, the transaction also waits for the undecided writers. A global one leaves that to the coordinator.
    Final,
}

impl<S> Default for ReadLog<S> {
    fn default() -> Self {
        Self {
            unexamined: Vec::new(),
            unreported: Vec::new(),
            dependencies: Vec::new(),
            reported: None,
            recent: RecentReads::default(),
            snapshot: None,
            snapshots: 0,
        }
    }
}

/// Following the session's statements. None of this waits.
impl<S: ReadStatement> ReadLog<S> {
    /// Whether a commit must call [`Self::examine`] and [`Self::check`].
    pub fn concerns_commit(&self) -> bool {
        !self.unexamined.is_empty() || !self.unreported.is_empty() || !self.dependencies.is_empty()
    }

    /// Whether a write must call those, and [`Self::note_save`].
    pub fn concerns_write(&self) -> bool {
        self.concerns_commit() || !self.recent.is_empty()
    }

    /// Whether [`Self::report`] must be called before the client gets the end of its reply.
    pub fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Whether [`Self::examine`] should be called before the next statement.
    pub fn is_full(&self) -> bool {
        self.unexamined.len() >= MAX_UNEXAMINED
    }

    /// A moment before the snapshot of the local transaction, if it may have one.
    pub fn snapshot_start(&self) -> Option<Moment> {
        self.snapshot.as_ref().map(|snapshot| snapshot.since)
    }

    pub fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// The next statement may take the snapshot of the local transaction. None has been taken before.
    pub fn snapshot_begins(&mut self, view: &DatabaseView) {
        self.snapshots += 1;
        self.snapshot = Some(OpenSnapshot { since: view.now(), first_read_end: None });
    }

    /// An error may have ended the transaction unnoticed, so a later read may take a new snapshot.
    pub fn snapshot_may_have_ended(&mut self) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.first_read_end = None;
        }
    }

    /// The local transaction has committed or rolled back.
    pub fn transaction_ended(&mut self) {
        self.unexamined.clear();
        self.dependencies.clear();
        self.snapshot = None;
    }

    /// A read is about to run, for the global transaction `xid` if any. `uses_snapshot`: it may use that of its transaction.
    pub fn read_begins(
        &self,
        view: &DatabaseView,
        xid: Option<Xid>,
        coverage: Coverage,
        uses_snapshot: bool,
    ) -> StartedRead {
        let snapshot =
            self.snapshot.as_ref().filter(|_| uses_snapshot).map(|snapshot| (self.snapshots, snapshot.since));
        StartedRead { xid, since: view.now(), snapshot, coverage }
    }

    /// The server has answered a read. `names` gives its tables, and `keep` a copy of it. Both are called only if necessary.
    pub fn read_ended<'n>(
        &mut self,
        view: &DatabaseView,
        started: StartedRead,
        is_autocommit: bool,
        names: impl Fn() -> &'n [String],
        keep: impl FnOnce() -> Option<S>,
    ) {
        let StartedRead { xid, since, snapshot, coverage } = started;
        let earliest = snapshot.map_or(since, |(_, since)| since);
        let after = view.after_read(|view| view.may_have_shown(earliest, xid, &names));

        // The first read bounds the snapshot of all later ones. In a pipeline, a later transaction may have begun by now.
        let mut first_read_end = &after.end;
        if let Some(open) =
            self.snapshot.as_mut().filter(|_| snapshot.is_some_and(|(number, _)| number == self.snapshots))
        {
            first_read_end = open.first_read_end.get_or_insert_with(|| after.end.clone());
        }

        // A read that has seen only committed rows is still kept if it replaces the values of an earlier one.
        let may_replace = !self.recent.is_empty() && self.recent.has_table(names());
        if !after.may_be_speculative && !may_replace {
            return;
        }
        let snapshot = snapshot.map(|(_, since)| Snapshot { since, first_read_end: first_read_end.clone() });
        let Some(statement) = keep().filter(|statement| !statement.table_names().is_empty()) else { return };
        let read =
            Arc::new(Read { statement, xid, since, end: after.end, snapshot, coverage, is_autocommit });
        if may_replace || is_autocommit {
            self.recent.add(read.clone());
        }
        if after.may_be_speculative && xid.is_some() {
            self.unreported.push(read);
        } else if after.may_be_speculative && !is_autocommit {
            self.unexamined.push(read);
        }
    }

    /// A guarded statement goes on without the decisions of these writers, or with a snapshot from before their undo.
    pub fn depend_on(&mut self, writers: impl IntoIterator<Item = Xid>, statement: &str, since: Moment) {
        for writer in writers {
            self.add(Some(writer), || statement.to_owned(), since);
        }
    }

    fn add(&mut self, writer: Option<Xid>, statement: impl FnOnce() -> String, since: Moment) {
        if self.dependencies.iter().all(|known| known.writer != writer) {
            self.dependencies.push(Pending { writer, statement: statement(), since });
        }
    }
}

/// Finding and checking dependencies.
impl<S: ReadStatement> ReadLog<S> {
    /// Turns the reads of the open local transaction into dependencies. After an error the remaining reads stay in the log.
    pub async fn examine<R: Reader<Statement = S>>(
        &mut self,
        undecided: &UndecidedRows,
        reader: &mut R,
    ) -> Result<(), Unexamined<R::Stop>> {
        self.unexamined.append(&mut self.unreported);
        while let Some(read) = self.unexamined.last().cloned() {
            let since = read.snapshot.as_ref().map_or(read.since, |snapshot| snapshot.since);
            for writer in writers_met(undecided, reader, &read).await? {
                self.add(writer, || read.statement.shown(), since);
            }
            self.unexamined.pop();
        }
        Ok(())
    }

    /// Whether an UPDATE of these tables may save what one of the session's autocommit reads has returned.
    pub fn may_be_saved(&mut self, names: &[String]) -> bool {
        self.recent.has_table(names)
    }

    /// Adds the dependencies of such an UPDATE, which is about to run in the global transaction `xid` if any.
    pub async fn note_save<R: Reader<Statement = S>>(
        &mut self,
        undecided: &UndecidedRows,
        reader: &mut R,
        update: &S,
        xid: Option<Xid>,
    ) -> Result<(), R::Stop> {
        for saved in self.recent.saved_by(undecided, reader, update, xid).await? {
            self.add(Some(saved.writer), || saved.read.statement.shown(), saved.read.since);
        }
        Ok(())
    }

    /// Examines the reads of global transactions, and tells the coordinator of their dependencies. A read never fails for that. If
    /// there is no leader, it counts as having seen an undone row, and the coordinator is told when it is back.
    pub async fn report<R: Reader<Statement = S>>(
        &mut self,
        undecided: &UndecidedRows,
        reader: &mut R,
    ) -> Result<(), R::Stop> {
        let mut stopped = None;
        for read in std::mem::take(&mut self.unreported) {
            let Some(xid) = read.xid else { continue };
            let mut writers = BTreeSet::from([None]);
            if stopped.is_none() {
                match writers_met(undecided, reader, &read).await {
                    Ok(found) => writers = found,
                    Err(Unexamined::NoLeader(_)) => {}
                    Err(Unexamined::Stop(stop)) => stopped = Some(stop),
                }
            }
            let reads = self.not_yet_reported(
                undecided,
                xid,
                writers.into_iter().map(|writer| (writer, read.statement.shown())),
            );
            if !reads.reads.is_empty() && undecided.coordinator().depend(reads.clone()).await.is_err() {
                let coordinator = undecided.coordinator().clone();
                tasks::spawn(
                    "report dependencies",
                    async move { coordinator.depend_eventually(reads).await },
                );
            }
        }
        stopped.map_or(Ok(()), Err)
    }

    /// The report of these writers, each with the read that has met it. It leaves out those that the session has reported before.
    fn not_yet_reported(
        &mut self,
        undecided: &UndecidedRows,
        xid: Xid,
        writers: impl Iterator<Item = (Option<Xid>, String)>,
    ) -> Dependencies {
        self.reported.take_if(|(last, _)| *last != xid);
        let (_, reported) = self.reported.get_or_insert_with(|| (xid, BTreeSet::new()));
        let new = writers.filter(|(writer, _)| reported.insert(*writer));
        let resource = undecided.resource();
        Dependencies {
            xid,
            reads: new
                .map(|(writer, statement)| Dependency { writer, resource: resource.to_owned(), statement })
                .collect(),
        }
    }

    /// Checks the dependencies of the open local transaction, after [`Self::examine`]. After an error it must be rolled back.
    pub async fn check(&mut self, locks: &mut LockCheck<'_>, when: CommitCheck) -> Result<(), Failure> {
        // Forget the writers that the view shows as committed.
        let view = locks.undecided.view();
        self.dependencies.retain(|pending| {
            let Some(writer) = pending.writer else { return true };
            let has_committed =
                |view: &Database| !view.may_roll_back(writer) && view.has_all_undos_after(pending.since);
            Some(writer) != locks.xid && view.peek(has_committed) != Some(true)
        });
        if let Some(unknown) = self.dependencies.iter().find(|pending| pending.writer.is_none()) {
            return Err(Failure::Undone(unknown.dependency(locks.undecided)));
        }

        // Only the leader knows for certain. A local commit waits for all decisions. Otherwise it is asked only about rollbacks.
        let waits = when == CommitCheck::Final && locks.xid.is_none();
        let is_asked = |writer: &Xid| waits || view.peek(|view| view.is_rolled_back(*writer)) == Some(true);
        let writers =
            Vec::from_iter(self.dependencies.iter().filter_map(|pending| pending.writer).filter(is_asked));
        if !writers.is_empty() {
            let wait = if waits { COMMIT_WAIT } else { Duration::ZERO };
            let decisions = locks
                .await_decisions(writers.clone(), NextStep::Commit, wait)
                .await
                .map_err(Failure::Unchecked)?;
            let has_rolled_back =
                |writer: Xid| decisions.undone.contains(&writer) || decisions.rolling_back.contains(&writer);
            if let Some(failed) =
                self.dependencies.iter().find(|pending| pending.writer.is_some_and(has_rolled_back))
            {
                let failure = Failure::Undone(failed.dependency(locks.undecided));
                writers
                    .into_iter()
                    .filter(|writer| has_rolled_back(*writer))
                    .for_each(|writer| self.recent.failed_by(writer));
                if !decisions.rolling_back.is_empty() {
                    // The client's next attempt should find the rows restored. If this wait fails, that attempt may fail too.
                    let _ = locks
                        .await_decisions(decisions.rolling_back, NextStep::ReadWithRowLocks, COMMIT_WAIT)
                        .await;
                }
                // The dependency stays, because the client may go on after ROLLBACK TO.
                return Err(failure);
            }
            self.dependencies
                .retain(|pending| pending.writer.is_none_or(|writer| !writers.contains(&writer)));
        }

        // The coordinator refuses the branch, or the global commit, if one of the others rolls back.
        if let Some(xid) = locks.xid.filter(|_| when == CommitCheck::Final && !self.dependencies.is_empty()) {
            let reads = self.dependencies.iter().map(|pending| pending.dependency(locks.undecided)).collect();
            locks
                .coordinator
                .depend(Dependencies { xid, reads })
                .await
                .map_err(|error| Failure::Unchecked(error.into()))?;
            self.dependencies.clear();
        }
        Ok(())
    }
}

impl Pending {
    fn dependency(&self, undecided: &UndecidedRows) -> Dependency {
        Dependency {
            writer: self.writer,
            resource: undecided.resource().to_owned(),
            statement: self.statement.clone(),
        }
    }
}
