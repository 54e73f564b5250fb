//! The global locks of one database, indexed so that a question costs only as much as the branches that concern it.
//!
//! This is one part of the lock view (`crate::view`), which follows the events that the leader sends on a stream. Besides the
//! undecided branches, it remembers those that have ended lately, because a running statement may have seen their changes.
//!
//! A *gap* is the time between two streams, as during an election. A branch may be registered and end in a gap without the view
//! ever seeing it. The leader's counts of released branches show whether that has happened.
//!
//! Each stream begins with the leader's *snapshot*, which lists the undecided branches. A statement's snapshot is something else:
//! the state of the database that it reads. A `Moment` is a time on the view's logical clock, and a `Window` is the moments
//! `since` and `until` around a statement's snapshot. A *reservation* is a session's place in the queue for a global lock. In the
//! queries, `xid` is the asking session's own transaction, whose locks never count.

mod reads;

pub use reads::{ANY_TABLE, BranchState, Changes, KeyTest, RowKeys, RowSet, Seen, SeenBranch};

use super::branch::Branch;
use super::branch::{keys_in, tables_of};
use super::history::History;
use super::key_index::{KeyIndex, Mode, with_modes};
use super::{Moment, Window};
use atone_protocol::feed::{Change, Outcome, Releases, Reservation};
use atone_protocol::reservations::Reserve;
use atone_protocol::undecided::{MAX_LISTED_KEYS, Scope, TableColumns, UndecidedBranch};
use atone_protocol::{BranchId, Check, EXISTENCE, LockKey, TxStatus, Xid};
use foldhash::fast::RandomState;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Instant;

type BranchKey = (Xid, BranchId);

/// The entries of idle tables are kept for their next branch, until there are this many.
const MAX_IDLE_TABLES: usize = 1_000;
/// A table's empty groups in `by_columns` are kept for their next branch, until it has this many groups.
const MAX_IDLE_COLUMN_SETS: usize = 16;

/// The most gaps between streams that are remembered.
const MAX_GAPS: usize = 64;

/// The undecided branches of one database, and the keys that other proxies have reserved there.
///
/// `branches` has the branches, and `locks`, `tables` and `table_names` are indexes of it. `reserved` is an index of
/// `reservations`. `xa_writes` is apart from both, because XA branches take no global locks. A new stream rebuilds all of those
/// from its snapshot. `continue_from` then takes over the branches' times and the history: `undone`, `committed`, and the three
/// fields about gaps.
#[derive(Default)]
pub struct Database {
    /// How many branches of this database have released their locks, and how many of those were undone. The leader counts them,
    /// and these are its counts as of the last event. `None` if the leader keeps none yet.
    releases: Option<Releases>,
    branches: BTreeMap<BranchKey, Branch>,
    /// The branches that hold each key.
    locks: KeyIndex<BranchKey>,
    /// By the table's name, as lock keys spell it.
    tables: HashMap<String, TableIndex, RandomState>,
    /// By their id.
    reservations: BTreeMap<u64, Reservation>,
    /// The reservations of each key, by their id and their global transaction.
    reserved: KeyIndex<(u64, Option<Xid>)>,
    /// For each XA branch of an undecided transaction, an encoded description of the rows that it has written. The view does not
    /// decode it. It is empty if those rows are not known.
    xa_writes: BTreeMap<Xid, BTreeMap<BranchId, Vec<u8>>>,

    /// The branches that have been undone lately.
    undone: History,
    /// The committed branches of transactions that had several here. A read may have seen only some of them.
    committed: History,
    /// The ends of the gaps between streams in which a branch may have been registered and undone unseen, newest first.
    gaps: VecDeque<Moment>,
    /// The end of the newest gap that was dropped from `gaps`, because that was full.
    forgotten_gap: Moment,
    /// The end of the newest gap in which a branch may have ended unseen. Unlike `gaps`, this counts commits too.
    unseen_end: Moment,
    /// The keys of `tables`, by each name that they may have without their schema, in lower case.
    table_names: HashMap<String, Vec<String>, RandomState>,
}

/// The branches that have keys in one table.
#[derive(Default)]
struct TableIndex {
    /// All of them, whether their keys are exclusive or shared.
    holders: BTreeSet<BranchKey>,
    /// The holders that may have overwritten rows, grouped by the changed columns. `None` stands for whole rows. An application
    /// has few different statements, so there are few groups.
    by_columns: Vec<(Option<Vec<String>>, BTreeSet<BranchKey>)>,
}

/// Up to `limit` of the sorted keys that are in these tables, and whether there are more. `None` stands for all tables.
fn first_keys(keys: &[LockKey], tables: Option<&[&str]>, limit: usize) -> (Vec<LockKey>, bool) {
    let slices = match tables {
        Some(tables) => tables.iter().map(|table| keys_in(keys, table)).collect(),
        None => vec![keys],
    };
    let mut keys = slices.into_iter().flatten();
    let first = keys.by_ref().take(limit).cloned().collect();
    (first, keys.next().is_some())
}

impl TableIndex {
    /// Adds a branch to the group of those that have changed these columns.
    fn add_changes(&mut self, branch: BranchKey, columns: Option<&Vec<String>>) {
        if let Some((_, group)) = self.by_columns.iter_mut().find(|(known, _)| known.as_ref() == columns) {
            group.insert(branch);
            return;
        }
        if self.by_columns.len() >= MAX_IDLE_COLUMN_SETS {
            self.by_columns.retain(|(_, group)| !group.is_empty());
        }
        self.by_columns.push((columns.cloned(), BTreeSet::from([branch])));
    }

    fn remove_changes(&mut self, branch: BranchKey) {
        for (_, group) in &mut self.by_columns {
            group.remove(&branch);
        }
    }

    /// The branches that may have deleted rows or changed one of these columns. `None` stands for all columns.
    fn changers<'s>(&'s self, wanted: Option<&'s [String]>) -> impl Iterator<Item = BranchKey> + 's {
        let groups = self.by_columns.iter().filter(move |(changed, _)| match (changed, wanted) {
            (Some(changed), Some(wanted)) => changed.iter().any(|column| wanted.contains(column)),
            (None, _) | (_, None) => true,
        });
        groups.flat_map(|(_, group)| group).copied()
    }
}

/// Applying the leader's events.
impl Database {
    pub(super) fn apply(&mut self, change: Change, now: Moment) {
        match change {
            Change::Registered(branch) => self.register(branch, now),
            Change::Reported(branch, changes) => self.report(branch, changes, now),
            Change::Status(branch, status) => {
                self.branches.entry(branch).and_modify(|branch| branch.status = status);
            }
            Change::Released((xid, _), Outcome::Committed) => {
                // A commit releases all branches at once, but each has an event of its own. A read that looked between two of
                // those would take one branch for committed, and hide the other.
                for id in Vec::from_iter(self.branches_of(xid).map(|branch| branch.id)) {
                    self.release((xid, id), Outcome::Committed, now);
                }
            }
            Change::Released(branch, outcome) => self.release(branch, outcome, now),
            Change::Counted(releases) => self.releases = Some(releases),
            Change::XaRegistered((xid, id), writes) => {
                drop(self.xa_writes.entry(xid).or_default().insert(id, writes))
            }
            Change::XaDecided(xid) => drop(self.xa_writes.remove(&xid)),
            Change::Reserved(new) => {
                self.reserved.insert((new.id, new.xid), with_modes(&new.keys, &new.shared));
                self.reservations.insert(new.id, new);
            }
            Change::Unreserved(id) => {
                if let Some(ended) = self.reservations.remove(&id) {
                    self.reserved.remove((id, ended.xid), with_modes(&ended.keys, &ended.shared));
                }
            }
        }
    }

    /// Takes over the history of the previous stream. If the counts prove that it lacks no branch, running statements and
    /// transactions can still be checked, so an election alone fails none of them. Call it when the snapshot is complete.
    pub(super) fn continue_from(&mut self, previous: Option<Self>, now: Moment) {
        // A read takes a row's committed version from the oldest branch that has changed the row, so a wrong order would give it
        // an undecided value. A snapshot does not list the branches in the order of their registration. They therefore all get
        // the same moment, which tells a read that their order is unknown.
        let start = self.branches.values().map(|branch| branch.registered_at).min().unwrap_or(now);
        self.branches.values_mut().for_each(|branch| branch.registered_at = start);

        // This is the first stream, so all earlier time is a gap. Undos were missed in it unless the leader has counted none.
        let Some(mut previous) = previous else {
            self.unseen_end = now;
            if self.releases.is_none_or(|releases| releases.undone > 0) {
                self.gaps.push_back(now);
            }
            return;
        };

        // Compare the leader's counts before and after the gap. Without counts, assume that there were undos.
        let counts = previous.releases.zip(self.releases);
        let has_undos = counts.is_none_or(|(before, after)| after.undone != before.undone);

        // A branch that both streams have keeps its earlier times. The branches that the snapshot lacks have ended. If any was
        // undone, it is not known which, so all count as undone.
        let mut ended = Vec::new();
        for (id, branch) in &previous.branches {
            match self.branches.get_mut(id) {
                Some(same) => {
                    // `registered_at` and `known_since` say when this proxy first heard of the branch, on the logical and on the
                    // real clock. The second gives the age that limits a read's wait. `reported_at` is `FUTURE` until a report,
                    // so `min` takes the first report that either stream has seen.
                    same.registered_at = branch.registered_at;
                    same.reported_at = same.reported_at.min(branch.reported_at);
                    same.known_since = branch.known_since;

                    // `session` is the database's id of the connection that has written the branch. A leader sends 0 for a branch
                    // that an earlier leader has registered, so `max` keeps the known id.
                    same.session = same.session.max(branch.session);
                }
                None => ended.push(*id),
            }
        }
        for id in &ended {
            previous.release(*id, if has_undos { Outcome::Undone } else { Outcome::Committed }, now);
        }

        self.undone = previous.undone;
        self.committed = previous.committed;
        self.gaps = previous.gaps;
        self.forgotten_gap = previous.forgotten_gap;
        self.unseen_end = previous.unseen_end;

        // A branch may also have come and gone between the two streams. For example, the count has grown by 3, but only 2 known
        // branches have ended. If the two numbers are equal, nothing was missed.
        let released = counts.and_then(|(before, after)| after.all.checked_sub(before.all));
        if released == Some(ended.len() as u64) {
            return;
        }
        self.unseen_end = now;
        if has_undos {
            self.gaps.push_front(now);
        }
        if self.gaps.len() > MAX_GAPS {
            self.forgotten_gap = self.gaps.pop_back().unwrap_or(now);
        }
    }

    /// Adds a newly registered branch to all indexes.
    fn register(&mut self, new: UndecidedBranch, now: Moment) {
        let UndecidedBranch { xid, id, status, undo_key, mut keys, mut shared, session, .. } = new;
        keys.sort_unstable();
        shared.sort_unstable();
        self.locks.insert((xid, id), with_modes(&keys, &shared));

        // Drop the entries of idle tables if there are too many.
        if self.tables.len() > MAX_IDLE_TABLES + self.branches.len() {
            self.tables.retain(|_, table| !table.holders.is_empty());
            self.table_names.retain(|_, names| {
                names.retain(|name| self.tables.contains_key(name));
                !names.is_empty()
            });
        }

        // Index the branch by table. Until it reports its changes, it counts as having overwritten whole rows.
        for (keys, mode) in [(&keys, Mode::Exclusive), (&shared, Mode::Shared)] {
            for name in tables_of(keys) {
                let table = match self.tables.get_mut(name) {
                    Some(table) => table,
                    None => {
                        for plain in reads::plain_names(name) {
                            self.table_names.entry(plain.to_lowercase()).or_default().push(name.to_owned());
                        }
                        self.tables.entry(name.to_owned()).or_default()
                    }
                };
                table.holders.insert((xid, id));
                if mode == Mode::Exclusive {
                    table.add_changes((xid, id), None);
                }
            }
        }
        let branch = Branch {
            xid,
            id,
            status,
            undo_key,
            keys,
            shared,
            changes: None,
            session,
            registered_at: now,
            reported_at: Moment::FUTURE,
            known_since: Instant::now(),
            ended_at: Moment::FUTURE,
        };
        self.branches.insert((xid, id), branch);
    }

    /// Records the columns that a branch has overwritten, which it reports after its local commit.
    fn report(&mut self, id: BranchKey, changes: Vec<TableColumns>, now: Moment) {
        let Some(branch) = self.branches.get_mut(&id) else { return };
        for name in branch.written_tables() {
            let Some(table) = self.tables.get_mut(name) else { continue };
            table.remove_changes(id);
            for changed in changes.iter().filter(|changed| changed.table == name) {
                table.add_changes(id, changed.columns.as_ref());
            }
        }
        branch.changes = Some(changes);
        branch.reported_at = branch.reported_at.min(now);
    }

    /// Removes a branch that has given up its locks.
    fn release(&mut self, id: BranchKey, outcome: Outcome, now: Moment) {
        let Some(mut branch) = self.branches.remove(&id) else { return };
        branch.ended_at = now;
        if let Some(releases) = &mut self.releases {
            releases.count(outcome);
        }
        self.locks.remove(id, with_modes(&branch.keys, &branch.shared));
        for name in tables_of(&branch.keys).chain(tables_of(&branch.shared)) {
            if let Some(table) = self.tables.get_mut(name) {
                table.holders.remove(&id);
                table.remove_changes(id);
            }
        }

        // Remember the branch if a running statement may have to react to its end. That is so after an undo. After a commit it is
        // so only if the transaction had several branches here, because a snapshot may include only some of them. A branch
        // without exclusive keys has written nothing, and a `Failed` one has never committed locally.
        let has_siblings = || self.branches_of(branch.xid).next().is_some() || self.committed.has(branch.xid);
        let history = match outcome {
            _ if branch.keys.is_empty() => return,
            Outcome::Undone => &mut self.undone,
            Outcome::Committed if has_siblings() => &mut self.committed,
            Outcome::Committed | Outcome::Failed => return,
        };
        history.push(branch);
    }
}

/// Answering questions. An answer may decide something only while the view is *current*, which means that it has every lock.
impl Database {
    fn branches_of(&self, xid: Xid) -> impl Iterator<Item = &Branch> {
        let all = (xid, BranchId::new(0))..=(xid, BranchId::new(u64::MAX));
        self.branches.range(all).map(|(_, branch)| branch)
    }

    /// The branches of transactions other than `xid` with any key in this table.
    fn holders_in(&self, table: &str, xid: Option<Xid>) -> impl Iterator<Item = &Branch> + use<'_> {
        let holders = self.tables.get(table).into_iter().flat_map(|table| &table.holders);
        holders.filter(move |(holder, _)| Some(*holder) != xid).filter_map(|id| self.branches.get(id))
    }

    fn is_locked(&self, key: &LockKey, mode: Mode, xid: Option<Xid>) -> bool {
        self.locks.conflicting(key, mode).any(|(holder, _)| Some(holder) != xid)
    }

    /// Whether a transaction other than `xid` holds one of these keys exclusively.
    pub fn has_writers(&self, keys: &[LockKey], xid: Option<Xid>) -> bool {
        // A shared request conflicts only with an exclusive lock.
        keys.iter().any(|key| self.is_locked(key, Mode::Shared, xid))
    }

    /// Whether a transaction other than `xid` has any key in this table.
    pub fn has_holders(&self, table: &str, xid: Option<Xid>) -> bool {
        self.holders_in(table, xid).next().is_some()
    }

    /// The descriptions of what the XA branches of an undecided transaction have written. Sessions of that same transaction read
    /// them. A prepared branch is invisible even to those sessions, so a statement that may read its rows must fail.
    pub fn xa_writes(&self, xid: Xid) -> impl Iterator<Item = &Vec<u8>> {
        self.xa_writes.get(&xid).into_iter().flat_map(BTreeMap::values)
    }

    /// Whether this branch is undecided.
    pub fn has_branch(&self, xid: Xid, id: BranchId) -> bool {
        self.branches.contains_key(&(xid, id))
    }

    /// Whether a branch of this transaction has ended in a way that a running statement may still have to react to.
    pub fn has_ended_lately(&self, xid: Xid) -> bool {
        self.undone.has(xid) || self.committed.has(xid)
    }

    /// Whether this transaction's branches show that it is rolling back, or was rolled back lately.
    pub fn is_rolled_back(&self, xid: Xid) -> bool {
        self.undone.has(xid) || self.branches_of(xid).next().is_some_and(|one| one.status != TxStatus::Active)
    }

    /// Whether a `Check`, which asks for global locks without taking any, would pass without waiting. That is so if no other
    /// transaction has a lock that conflicts with it. `check.tables` must have no lock at all, and with `check.everything`,
    /// neither must the database. `check.referred` are the *parent tables*, which the caller's rows may reference by foreign
    /// keys.
    pub fn is_free(&self, check: &Check) -> bool {
        // An *existence* key locks the fact that a parent row exists, such as the customer of an order. Its holder has it
        // exclusively if it has added or removed that row. A rollback could then remove a parent that the caller's rows refer to.
        let may_remove_parent = |table: &String| {
            let mut keys = self.holders_in(table, check.xid).flat_map(|branch| keys_in(&branch.keys, table));
            keys.any(|key| key.index().starts_with(EXISTENCE))
        };
        if with_modes(&check.keys, &check.shared).any(|(key, mode)| self.is_locked(key, mode, check.xid)) {
            return false;
        }
        if check.everything && self.has_other_branches(check.xid) {
            return false;
        }
        !check.tables.iter().any(|table| self.has_holders(table, check.xid))
            && !check.referred.iter().any(may_remove_parent)
    }

    /// Whether the leader might make a reservation wait, or refuse it. The leader refuses one whose transaction is rolling back.
    /// The proxy's own other reservations are not known here.
    pub fn is_contended(&self, request: &Reserve) -> bool {
        // `request.parents` are the rows that the database will lock to check the statement's foreign keys. They count as shared.
        let mut wanted = with_modes(&request.keys, &request.shared).chain(with_modes(&[], &request.parents));
        // Sessions outside global transactions all have the xid `None`. The leader never makes one of them wait for another.
        let is_reserved = |key, mode| self.reserved.conflicting(key, mode).any(|(_, xid)| xid != request.xid);
        wanted.any(|(key, mode)| self.is_locked(key, mode, request.xid) || is_reserved(key, mode))
            || request.xid.is_some_and(|xid| self.is_rolled_back(xid))
    }

    /// Whether the history `undone` is complete for a statement that took its snapshot within `window`, not whether there were
    /// any undos. It is complete if it has every undone branch whose changes that snapshot may show. Only the tables for which
    /// `is_meant` holds count.
    fn has_complete_history(&self, window: Window, is_meant: impl Fn(&str) -> bool) -> bool {
        // A branch that came and went in a gap is missing from the history. Whether that matters depends on when the gap ended:
        // * By `since`: the branch was undone before the snapshot, which does not show it.
        // * After `until`: the view was current at `until`, so the gap also began later. The branch is too new for the snapshot.
        // * In between: the snapshot may show the branch. That is also assumed for a forgotten gap that ended after `since`.
        let mut later_gaps = self.gaps.iter().take_while(|gap| **gap > window.since);
        let has_gap = self.forgotten_gap > window.since || later_gaps.any(|gap| *gap <= window.until);
        !has_gap && self.undone.has_all_after(window.since, is_meant)
    }

    /// The branches of the transactions that have committed after `since`, and have several branches that `concern` a read. That
    /// read may have seen the first branch and missed the second. It cannot have if all were reported by `since`, because a
    /// branch reports only after its local commit.
    fn split_commits_since(&self, since: Moment, concern: impl Fn(&Branch) -> bool) -> Vec<&Branch> {
        let writers: Vec<_> = self.committed.ended_after(since).filter(|branch| concern(branch)).collect();
        // One log entry releases all branches of a transaction, so they are neighbors.
        let transactions = writers.chunk_by(|one, next| one.xid == next.xid);
        let may_be_split = |branches: &&[&Branch]| {
            branches.len() > 1 && branches.iter().any(|branch| branch.reported_at > since)
        };
        transactions.filter(may_be_split).flatten().copied().collect()
    }

    /// Lists the undecided branches of transactions other than `xid`, each with at most `max_keys` of its keys. `scope` chooses
    /// the branches: all, or those in some tables, on some keys, or that may have changed some columns.
    pub fn list(&self, xid: Option<Xid>, scope: &Scope, max_keys: u32) -> Vec<UndecidedBranch> {
        // Find the branches in the indexes.
        let mut found = BTreeSet::new();
        let mut names: Vec<&str> = Vec::new();
        match scope {
            Scope::Everything => found.extend(self.branches.keys()),
            Scope::Tables(tables) => {
                names.extend(tables.iter().map(String::as_str));
                found.extend(
                    tables.iter().filter_map(|name| self.tables.get(name)).flat_map(|table| &table.holders),
                );
            }
            Scope::Keys(keys) => {
                names.extend(keys.iter().map(LockKey::table));
                found.extend(keys.iter().flat_map(|key| self.locks.conflicting(key, Mode::Exclusive)));
            }
            Scope::Changed(wanted) => {
                for TableColumns { table, columns } in wanted.iter() {
                    names.push(table);
                    found.extend(
                        self.tables.get(table).into_iter().flat_map(|one| one.changers(columns.as_deref())),
                    );
                }
            }
        }
        names.sort_unstable();
        names.dedup();
        let tables = (*scope != Scope::Everything).then_some(&names[..]);

        // Copy them, with as many keys as were asked for. All share one budget, but each branch may have at least one key.
        let mut branches = Vec::new();
        let mut budget = MAX_LISTED_KEYS;
        for branch in
            found.iter().filter(|(holder, _)| Some(*holder) != xid).filter_map(|id| self.branches.get(id))
        {
            let limit = budget.min(max_keys as usize).max(1);
            let (keys, has_more_exclusive) = first_keys(&branch.keys, tables, limit);

            // `Scope::Changed` asks what a branch has changed, and a shared key stands for no change.
            let shared_keys = if matches!(scope, Scope::Changed(_)) { &[][..] } else { &branch.shared };
            let (shared, has_more_shared) = first_keys(shared_keys, tables, limit - keys.len());
            budget = budget.saturating_sub(keys.len() + shared.len());
            let Branch { xid, id, status, undo_key, session, .. } = *branch;
            let has_more_keys = has_more_exclusive || has_more_shared;
            branches.push(UndecidedBranch {
                xid,
                id,
                status,
                undo_key,
                keys,
                shared,
                has_more_keys,
                session,
            });
        }

        branches
    }
}
