//! [`ReadLog`]: the speculative reads of one session, and the dependencies of its open local transaction.

use super::{
    dependencies::DependencySet,
    long_replies::LongReplies,
    read::{Coverage, KeptReply, Read, Snapshot},
    reader::{ReadSession, ReadStatement, SnapshotRule},
    saves::RecentReads,
    writers::{Unexamined, Writer, writers_met},
};
use atone_protocol::{
    CallError, Xid,
    client::{DatabaseView, ReadEnd},
    dependencies::Strength,
    view::{Database, Moment},
};
use atone_proxy_io::{
    config::Isolation,
    net::{Recorded, Recording},
    tasks,
};
use std::{collections::BTreeSet, sync::Arc};

/// A transaction with this many unexamined reads has them examined before its next statement.
const MAX_UNEXAMINED: usize = 1_000;

/// The speculative reads of one session. `S` is the protocol's form of a statement with its values.
pub struct ReadLog<S> {
    /// The untagged reads of the open local transaction that have not been examined.
    unexamined: Vec<Arc<Read<S>>>,
    /// The reads of global transactions that the coordinator has not heard of.
    unreported: Vec<Arc<Read<S>>>,
    /// How many of the first of those belong to local transactions that have ended.
    unreported_of_ended: usize,
    pub(super) dependencies: DependencySet,
    /// The dependencies that the open local transaction has reported for the xid of its tag. They stay its own until a global
    /// transaction takes its writes. None does if the tag is the trace of a request that has committed.
    tagged: DependencySet,
    /// The writers that the coordinator knows as dependencies of the last global transaction.
    reported: Option<(Xid, BTreeSet<(Writer, Strength)>)>,
    recent: RecentReads<S>,
    snapshot: Option<OpenSnapshot>,
    /// Counts the snapshots.
    snapshots: u64,
    /// The least coverage of the open transaction's reads.
    coverage: Coverage,
    long_replies: LongReplies,
}

/// The snapshot of the open local transaction.
struct OpenSnapshot {
    since: Moment,
    first_read_end: Option<ReadEnd>,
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

impl StartedRead {
    /// Whether the read may have seen an undecided change in the tables with these names.
    pub fn may_have_shown<'n>(&self, view: &Database, names: impl FnOnce() -> &'n [String]) -> bool {
        view.may_have_shown(self.snapshot.map_or(self.since, |(_, since)| since), self.xid, names)
    }
}

/// Where the rows of a read have gone.
#[derive(Clone, Copy)]
pub enum ReadOutput<'a> {
    /// To the client, in this reply.
    Reply(Recorded<'a>),
    /// Into the rows that the same statement writes.
    Write,
}

impl<S> Default for ReadLog<S> {
    fn default() -> Self {
        Self {
            unexamined: Vec::new(),
            unreported: Vec::new(),
            unreported_of_ended: 0,
            dependencies: DependencySet::default(),
            tagged: DependencySet::default(),
            coverage: Coverage::Loads,
            long_replies: LongReplies::default(),
            reported: None,
            recent: RecentReads::default(),
            snapshot: None,
            snapshots: 0,
        }
    }
}

/// Following the session's statements. None of this waits.
impl<S: ReadStatement> ReadLog<S> {
    /// Whether a write or commit must call [`super::steps::check`]. `xid` is the global transaction that takes its writes.
    pub fn concerns_commit(&self, xid: Option<Xid>) -> bool {
        !self.unexamined.is_empty()
            || !self.unreported.is_empty()
            || !self.dependencies.is_empty()
            || xid.is_none() && !self.tagged.is_empty()
    }

    /// If this is false, so is [`Self::may_be_saved`] for all tables.
    pub fn has_recent_reads(&self) -> bool {
        !self.recent.is_empty()
    }

    /// Whether [`super::steps::report`] must be called before the client gets the end of its reply.
    pub fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Whether [`super::steps::make_room`] should be called before the next statement.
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
        self.dependencies = DependencySet::default();
        self.tagged = DependencySet::default();
        self.unreported_of_ended = self.unreported.len();
        self.recent.transaction_ended();
        self.snapshot = None;
        self.coverage = Coverage::Loads;
    }

    /// The transaction takes a lock by which applications guard a check, so its later searches count too.
    pub fn guard_taken(&mut self) {
        self.coverage = Coverage::RestrictedTables;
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
        StartedRead { xid, since: view.now(), snapshot, coverage: coverage.max(self.coverage) }
    }

    /// The server has answered a read. `names` gives its tables, and `keep` a copy of it. Both are called only if necessary.
    pub fn read_ended<'n>(
        &mut self,
        view: &DatabaseView,
        started: StartedRead,
        isolation: Isolation,
        output: ReadOutput<'_>,
        names: impl Fn() -> &'n [String],
        keep: impl FnOnce() -> Option<S>,
    ) {
        let StartedRead { xid, since, snapshot, coverage } = started;

        let after = view.after_read(|view| started.may_have_shown(view, &names));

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
        let reply = match output {
            ReadOutput::Reply(reply) => Some(KeptReply::of(reply, Recording::LONG)),
            ReadOutput::Write => None,
        };
        let mut read = Read::new(statement, xid, since, after.end, reply);
        read.snapshot = snapshot;
        if isolation == Isolation::ReadChecked {
            read.coverage = coverage;
            read.loads = Strength::Firm;
        } else {
            read.coverage = coverage.max(Coverage::RestrictedTables);
        }

        let read = Arc::new(read);
        if let ReadOutput::Reply(_) = output {
            self.recent.add(read.clone());
            self.long_replies.add(&read);
        }
        if !after.may_be_speculative {
            read.settle();
        } else if xid.is_some() {
            self.unreported.push(read);
        } else {
            self.unexamined.push(read);
        }
    }

    /// Whether an UPDATE of these tables may save what one of the session's reads has returned.
    pub fn may_be_saved(&mut self, names: &[String]) -> bool {
        self.recent.has_table(names)
    }

    /// A guarded statement goes on without the decisions of these writers, or with a snapshot from before their undo.
    pub fn depend_on(&mut self, writers: impl IntoIterator<Item = Xid>, statement: &str, since: Moment) {
        for writer in writers {
            self.dependencies.add(Writer::Known(writer), Strength::Yielding, since, || statement.to_owned());
        }
    }

    /// The transaction's writes are local ones, so it must wait for the dependencies of its tagged reads itself.
    pub(super) fn keep_tagged_dependencies(&mut self) {
        self.dependencies.append(std::mem::take(&mut self.tagged));
    }

    /// This writer's rollback has failed one of the session's statements.
    pub(super) fn failed_by(&mut self, writer: Xid) {
        self.recent.failed_by(writer);
    }
}

/// Adds the dependency of a read on a writer.
fn add<S: ReadStatement>(set: &mut DependencySet, read: &Read<S>, writer: Writer, strength: Strength) {
    set.add(writer, strength, read.window(SnapshotRule::Unknown).since, || read.statement.shown());
}

/// Finding dependencies. The log is taken out of its session meanwhile.
impl<S: ReadStatement> ReadLog<S> {
    /// Turns the reads of the open local transaction into dependencies. After an error the remaining reads stay in the log.
    pub(super) async fn make_dependencies<R: ReadSession<Statement = S>>(
        &mut self,
        reader: &mut R,
    ) -> Result<(), Unexamined<R::Stop>> {
        self.unexamined.append(&mut self.unreported);
        self.unreported_of_ended = 0;
        while let Some(read) = self.unexamined.last().cloned() {
            let writers = writers_met(reader, &read).await?;
            // An unknown writer fails this transaction, and no later one.
            if writers.keys().all(|writer| *writer == Writer::Unknown) {
                read.settle();
            }
            for (writer, strength) in writers {
                add(&mut self.dependencies, &read, writer, strength);
            }
            self.unexamined.pop();
        }
        Ok(())
    }

    /// Adds the dependencies of an UPDATE that may save what an earlier transaction has read.
    pub(super) async fn note_save<R: ReadSession<Statement = S>>(
        &mut self,
        reader: &mut R,
        update: &S,
    ) -> Result<(), Unexamined<R::Stop>> {
        for saved in self.recent.saved_by(reader, update).await? {
            add(&mut self.dependencies, &saved.read, saved.writer, saved.read.loads);
            if saved.writer == Writer::Unknown {
                saved.read.settle();
            }
        }
        Ok(())
    }

    /// Examines the reads of global transactions, and tells the coordinator of their dependencies. A read that cannot be examined
    /// counts as having seen an undone row. `NoLeader`: the coordinator has not heard of a firm dependency.
    pub(super) async fn report<R: ReadSession<Statement = S>>(
        &mut self,
        reader: &mut R,
    ) -> Result<(), Unexamined<R::Stop>> {
        let mut outcome = Ok(());
        let ended = std::mem::take(&mut self.unreported_of_ended);
        for (index, read) in std::mem::take(&mut self.unreported).into_iter().enumerate() {
            let Some(xid) = read.xid else { continue };
            let mut writers = None;
            if outcome.is_ok() {
                match writers_met(reader, &read).await {
                    Ok(found) => writers = Some(found),
                    Err(Unexamined::NoLeader(_)) => {}
                    Err(stop @ Unexamined::Stop(_)) => outcome = Err(stop),
                }
            }
            let writers = writers.unwrap_or_else(|| [(Writer::Unknown, read.loads)].into());
            if writers.is_empty() {
                read.settle();
                continue;
            }

            self.reported.take_if(|(last, _)| *last != xid);
            let (_, reported) = self.reported.get_or_insert_with(|| (xid, BTreeSet::new()));
            let mut new = DependencySet::default();
            for (writer, strength) in writers {
                if index >= ended {
                    add(&mut self.tagged, &read, writer, strength);
                }
                if reported.insert((writer, strength)) {
                    add(&mut new, &read, writer, strength);
                }
            }
            if let Err(error) = Box::pin(send(reader, xid, &new)).await {
                outcome = Err(Unexamined::NoLeader(error));
            }
        }
        outcome
    }
}

/// Reports dependencies. Without a leader, the yielding ones are sent when it is back, and the firm ones are an error.
async fn send<R: ReadSession>(
    reader: &mut R,
    xid: Xid,
    dependencies: &DependencySet,
) -> Result<(), CallError> {
    let resource = reader.resource();
    // After a refusal, the transaction is over or belongs to another tenant, so this session can add no write to it.
    let Err(error @ CallError::Unavailable(_)) =
        dependencies.send(xid, &resource.undecided, reader.lock_wait()).await
    else {
        return Ok(());
    };
    if let Some(reads) = dependencies.report(xid, Strength::Yielding, &resource.undecided) {
        let coordinator = resource.coordinator.clone();
        tasks::spawn("report dependencies", async move { coordinator.depend_eventually(reads).await });
    }
    dependencies.report(xid, Strength::Firm, &resource.undecided).map_or(Ok(()), |_| Err(error))
}
