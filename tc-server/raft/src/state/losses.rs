//! Databases that go back in time, by an asynchronous failover or a restore. This module finds out what they have lost.
//!
//! Before a proxy deletes undo records, it writes the cluster's time into `atone.progress`. A server keeps a prefix of its
//! commits, so it has every branch whose transaction had committed by the time that it finds there. Each later branch still has
//! its undo record, or it is lost. A server's *contents* are that time and the branches that still have an undo record there.
//!
//! For example, a new primary shows the time 100. Transaction A has committed at 90, so the server has it. B and C have committed
//! at 110. The server has B's undo record, so it has B's changes. It has no record of C, so C's branch is lost.
//!
//! That comparison is made for each new primary. A restore from a dump needs no restart, so the state also has the newest time
//! that each database is known to hold. A proxy that finds an older one there asks for the comparison.
//!
//! A *loss* records what such a database lacks: the branches of committed transactions that are gone, and the rolled-back
//! transactions whose changes have *returned* because their undo was lost. Those are undone again, which is a *repair*.
//!
//! A server's identity starts with its *machine*, the part that a restart does not change. A database is named by its resource
//! name and its *lineage*, a random id that its replicas share.
//!
//! The state *retains* a finished transaction's branches only for a limited time, mostly in an encoded *archive* (`retention`). A
//! loss can name only the transactions that are still retained. The *rows* of a transaction are the first lock keys of its
//! branches, which tell an operator what to look at.

use super::archive::CommittedRows;
use super::{BranchStatus, Decision, Effects, EventKind, Key, Kind, Millis, Reply, State, Transaction};
use atone_protocol::primaries::Contents;
use atone_protocol::{BranchId, Lineage, TxStatus, Xid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most former primaries of a database, and the most acknowledged losses, that are kept.
const MAX_KEPT: usize = 16;
/// The most transactions of one loss whose rows are kept with it.
const MAX_WITH_ROWS: usize = 10_000;

/// What is needed to notice a restore, and to name the rows that a loss concerns.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Restores {
    /// The newest time that each database is known to have in `atone.progress`.
    progress: BTreeMap<(String, Option<Lineage>), Millis>,
    /// The rows of the lost transactions, by the number of their loss.
    rows: BTreeMap<u64, Arc<BTreeMap<Xid, CommittedRows>>>,
}

/// All that concerns lost commits.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Losses {
    /// By their number, from 1.
    pub all: BTreeMap<u64, Arc<Loss>>,
    /// By resource name.
    databases: BTreeMap<String, History>,
    /// The rolled-back transactions that are being undone again.
    repairs: BTreeSet<Xid>,
}

/// The past of one database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct History {
    /// The identities of former primaries, each with the time at which another machine replaced it. Oldest first.
    former: Vec<(String, Millis)>,
    /// The time of the last commit that had a branch here and is no longer retained.
    forgotten: Millis,
}

/// What a new primary lacked.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Loss {
    /// The database.
    pub resource: String,
    /// The new primary.
    pub server: String,
    /// The time in its `atone.progress`. It has all that had committed by then.
    pub since: Millis,
    /// When it became the primary.
    pub noticed_at: Millis,
    /// Some commits after `since` were no longer retained, so `transactions` may lack lost ones.
    pub is_incomplete: bool,
    /// The committed transactions that have lost a branch.
    pub transactions: Vec<LostTransaction>,
    /// The rolled-back transactions whose changes came back, each with whether it could be undone again.
    pub returned: BTreeMap<Xid, bool>,
    /// The operator who has acknowledged it.
    pub acknowledged_by: Option<String>,
}

/// A committed transaction that is half-done. It is a copy, because a loss outlasts the retention.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LostTransaction {
    /// Its id.
    pub xid: Xid,
    /// Its name.
    pub name: String,
    /// The time of its decision.
    pub committed_at: Millis,
    /// All its branches.
    pub branches: Vec<BranchCopy>,
}

/// A branch of a [`LostTransaction`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BranchCopy {
    /// Its id.
    pub id: BranchId,
    /// Its database or target.
    pub resource: String,
    /// Its kind, as operators see it.
    pub kind: String,
    /// The number of its locks.
    pub keys: u64,
    /// Whether the new primary lacks it.
    pub is_lost: bool,
}

impl State {
    /// The newest time that a database is known to have in `atone.progress`, or 0.
    pub fn progress(&self, database: &(String, Option<Lineage>)) -> Millis {
        self.restores.progress.get(database).copied().unwrap_or_default()
    }

    /// Notes that a proxy has written this time into a database's `atone.progress`.
    pub(super) fn advance_progress(
        &mut self,
        resource: String,
        lineage: Option<Lineage>,
        time: Millis,
    ) -> Reply {
        let known = self.restores.progress.entry((resource, lineage)).or_default();
        *known = time.max(*known);
        Reply::Done
    }

    /// The first lock keys of a branch of a transaction in the loss with this number.
    pub fn lost_rows(&self, number: u64, xid: Xid, branch: BranchId) -> impl Iterator<Item = &Key> {
        let branches = self.restores.rows.get(&number).and_then(|rows| rows.get(&xid)).into_iter().flatten();
        branches.filter(move |(id, _)| *id == branch).flat_map(|(_, keys)| keys.iter())
    }

    /// The losses.
    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    /// The losses that no operator has acknowledged, with their numbers.
    pub fn open_losses(&self) -> impl Iterator<Item = (u64, &Loss)> {
        let all = self.losses.all.iter().map(|(number, loss)| (*number, loss.as_ref()));
        all.filter(|(_, loss)| loss.acknowledged_by.is_none())
    }

    /// Whether changes that came back are being undone in this database. Their keys are not known, so all writers must wait. A
    /// repair whose undo is blocked, as by a dirty write, does not count.
    pub fn is_repairing(&self, resource: &str) -> bool {
        let repairs = self.losses.repairs.iter().filter_map(|xid| self.transaction(*xid));
        repairs
            .filter(|tx| !tx.is_blocked())
            .flat_map(Transaction::registered)
            .any(|(_, one)| one.resource == resource)
    }

    /// Whether the server with these contents is a former primary that has come back without catching up with its successor. That
    /// is so if its time in `atone.progress` is from before it was replaced, and it lacks commits or may lack some. A later time
    /// shows that it has replicated its successor, so its return is an ordinary failover.
    pub fn is_stale_primary(&self, lineage: Option<Lineage>, contents: &Contents) -> bool {
        let former = self.losses.databases.get(&contents.resource).into_iter().flat_map(|one| &one.former);

        let Some((_, replaced_at)) = former.rev().find(|(server, _)| server.starts_with(&contents.machine))
        else {
            return false;
        };
        if contents.progress.is_none_or(|progress| progress >= *replaced_at) {
            return false;
        }
        let loss = self.compare(lineage, contents);
        loss.is_incomplete || !loss.transactions.is_empty()
    }

    /// Compares a server's contents with the retained transactions. The result lists the committed ones that the server lacks,
    /// and that no earlier loss names. It may be empty, and is not recorded yet.
    fn compare(&self, lineage: Option<Lineage>, contents: &Contents) -> Loss {
        let resource = contents.resource.clone();
        let server = contents.server.clone();
        let mut loss = Loss { resource, server, noticed_at: self.clock, ..Loss::default() };

        // Without a time in `atone.progress`, nothing can be proved.
        let Some(since) = contents.progress else { return loss };
        let earlier = || self.losses.all.values().filter(|one| one.resource == contents.resource);

        // Only commits after `covered` are examined. The server has those up to `since`. An earlier loss that reaches back as far
        // has already named those up to the time at which it was noticed.
        let covered =
            earlier().filter(|one| one.since <= since).map(|one| one.noticed_at).fold(since, Millis::max);

        // Examine each transaction that has committed since. `kept` has the branches of which the server has a trace. `is_proven`
        // is set once an undo record or a prepared branch is missing.
        let kept = BTreeSet::from_iter(&contents.branches);
        let mut is_proven = false;
        let archived =
            self.retention.archive.iter().filter(|(_, record)| record.header().committed_at > Some(covered));
        for xid in archived.map(|(xid, _)| xid).chain(self.transactions.keys().copied()) {
            let Some(tx) = self.retained(xid) else { continue };
            let Some(committed_at) = tx.committed_at().filter(|at| *at > covered) else { continue };
            let mut branches = Vec::new();
            for (id, branch) in tx.branches.iter().filter(|(_, one)| one.status != BranchStatus::Failed) {
                let is_here = branch.resource == contents.resource
                    && branch.lineage.is_none_or(|own| Some(own) == lineage);

                // An AT branch, the ordinary kind, leaves an undo record in its database, and an XA branch is listed while it is
                // prepared.
                let has_record = matches!(branch.kind, Kind::At | Kind::Xa);

                // Such a branch is lost if the server's contents lack it. A branch of `Messages` stands for rows in the outbox
                // table. It leaves no such trace, so it counts as lost if anything else is.
                let lacks_record = has_record && !kept.contains(&(xid, *id));
                let is_lost = is_here && (lacks_record || branch.kind == Kind::Messages);
                is_proven |= is_here && lacks_record;
                let resource = branch.resource.clone();
                let kind = branch.kind.as_str().to_owned();
                branches.push(BranchCopy { id: *id, resource, kind, keys: branch.registered_keys, is_lost });
            }
            if branches.iter().any(|branch| branch.is_lost) {
                loss.transactions.push(LostTransaction {
                    xid,
                    name: tx.name.clone(),
                    committed_at,
                    branches,
                });
            }
        }

        // The list may lack transactions if a commit after `covered` is no longer retained, and so could not be examined.
        loss.is_incomplete =
            self.losses.databases.get(&loss.resource).is_some_and(|one| one.forgotten > covered);

        // Nothing shows a loss, so the list has only branches of messages, and those are presumed to be there.
        if !is_proven && !loss.is_incomplete {
            loss.transactions.clear();
        }
        Loss { since, ..loss }
    }

    /// Notes that another server replaces a database's primary, and records what it lacks.
    pub(super) fn succeed(
        &mut self,
        lineage: Option<Lineage>,
        contents: &Contents,
        effects: &mut Effects,
    ) -> Reply {
        let primary = self.topology.primaries.get(&(contents.resource.clone(), lineage));
        let Some(old) = primary.map(|one| one.server.clone()).filter(|old| *old != contents.server) else {
            return Reply::Done;
        };

        // The new primary's machine is no former one any more. The old primary becomes one, unless this is only its restart.
        let former = &mut self.losses.databases.entry(contents.resource.clone()).or_default().former;
        former.retain(|(server, _)| !server.starts_with(&contents.machine));
        if !old.starts_with(&contents.machine) {
            former.push((old, self.clock));
        }
        former.drain(..former.len().saturating_sub(MAX_KEPT));
        self.record_loss(lineage, contents, effects)
    }

    /// Records what a database lacks, and repeats the phase two that it has lost.
    pub(super) fn record_loss(
        &mut self,
        lineage: Option<Lineage>,
        contents: &Contents,
        effects: &mut Effects,
    ) -> Reply {
        let mut loss = self.compare(lineage, contents);

        // The server may have the undo record of a branch whose phase two is already done. It has then lost that phase two, which
        // must run again.
        for (xid, branch) in &contents.branches {
            // An archived transaction is encoded, and must be decoded before it can change.
            self.unarchive(*xid);

            // A branch that is not done yet gets its phase two anyway. After a commit, only the record must be deleted again.
            // After a rollback (`was_undone`), the changes have returned. If only the transaction's outcome is retained, `reopen`
            // fails, and the loss reports that they could not be undone again.
            let was_undone = match self.transaction(*xid) {
                Some(tx) if tx.branch(*branch).is_none_or(|one| one.status != BranchStatus::Done) => continue,
                Some(tx) => tx.decision != Some(Decision::Commit),
                None => self.status(*xid).is_some_and(|(status, _)| status == TxStatus::RolledBack),
            };
            let is_reopened = self.reopen(*xid, *branch, effects);
            if was_undone {
                // The transaction counts as repairable only if all its returned branches are.
                *loss.returned.entry(*xid).or_insert(true) &= is_reopened;
                if is_reopened {
                    self.losses.repairs.insert(*xid);
                }
            }
        }

        // Later reports are compared with this server's time, even if that is older than the one that was known.
        self.restores
            .progress
            .insert((contents.resource.clone(), lineage), contents.progress.unwrap_or_default());

        // Keep the loss only if it has something to report.
        if loss.is_incomplete || !loss.transactions.is_empty() || !loss.returned.is_empty() {
            let number = self.losses.all.keys().next_back().map_or(1, |last| last + 1);
            self.keep_lost_rows(number, &loss);
            self.losses.all.insert(number, Arc::new(loss));
        }
        Reply::Done
    }

    /// Copies the rows of a loss's transactions, because a loss outlasts the retention.
    fn keep_lost_rows(&mut self, number: u64, loss: &Loss) {
        let rows_of = |xid| match self.retention.archive.get(xid) {
            Some(record) => Some(record.decode().rows),
            None => self.retention.rows.get(&xid).cloned(),
        };
        let lost = loss.transactions.iter().take(MAX_WITH_ROWS);
        let rows = BTreeMap::from_iter(lost.filter_map(|tx| Some((tx.xid, rows_of(tx.xid)?))));
        if !rows.is_empty() {
            self.restores.rows.insert(number, Arc::new(rows));
        }
    }

    /// Makes a finished branch wait for its phase two again. False if that is not possible.
    fn reopen(&mut self, xid: Xid, id: BranchId, effects: &mut Effects) -> bool {
        let Some(tx) = self.transactions.get_mut(&xid).map(Arc::make_mut) else { return false };
        let is_committed = tx.decision == Some(Decision::Commit);
        let Some(branch) = tx.branches.get_mut(&id) else { return false };

        // An undo needs the key with which the undo record is signed.
        if !is_committed && branch.kind == Kind::At && branch.undo_key.is_none() {
            return false;
        }
        branch.status = BranchStatus::Registered;
        tx.record_event(self.clock, EventKind::Retry, Some(id), "its database has gone back in time");

        // The transaction is unfinished again, so its retention must not end.
        if tx.finished_at.take().is_some() {
            self.expiries.retain(|(_, other)| *other != xid);
        }
        self.unfinished.insert(xid);

        // This tells the leader to assign the transaction's tasks anew.
        effects.moved.push(xid);
        true
    }

    /// Records who has acknowledged a loss, and drops the oldest acknowledged one beyond the limit.
    pub(super) fn acknowledge_loss(&mut self, number: u64, by: String) -> Reply {
        let Some(loss) = self.losses.all.get_mut(&number) else {
            return super::apply::invalid("no such loss");
        };
        Arc::make_mut(loss).acknowledged_by.get_or_insert(by);
        let acknowledged = self.losses.all.iter().rev().filter(|(_, loss)| loss.acknowledged_by.is_some());
        if let Some(oldest) = acknowledged.map(|(number, _)| *number).nth(MAX_KEPT) {
            self.losses.all.remove(&oldest);
            self.restores.rows.remove(&oldest);
        }
        Reply::Done
    }

    /// Notes the commit time of a transaction whose retention ends, so that a later loss knows whether its list is incomplete.
    pub(super) fn forget_commit(&mut self, xid: Xid, tx: &Transaction) {
        self.losses.repairs.remove(&xid);
        let Some(at) = tx.committed_at() else { return };
        let has_record = |branch: &&super::Branch| {
            matches!(branch.kind, Kind::At | Kind::Xa) && branch.status == BranchStatus::Done
        };
        for branch in tx.branches.values().map(AsRef::as_ref).filter(has_record) {
            let history = self.losses.databases.entry(branch.resource.clone()).or_default();
            history.forgotten = history.forgotten.max(at);
        }
    }
}
