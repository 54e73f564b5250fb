//! Applying log entries, and the time-driven transitions: begin, timeout and retention. The match arms follow a transaction's
//! life cycle.
//!
//! An *entry* is one change of the state, and a *command* is one record of the Raft log with many entries. Each entry yields a
//! reply for its proposer, and *effects*, which tell the leader what has changed.
//!
//! The stored form of an entry cannot change, so an entry that needs more fields gets a new variant. That is why there are
//! several forms of Begin, Register, Commit and Rollback, which lead to the same functions. An older form passes an empty value
//! for each field that it lacks, such as `""` for the name of who decides. `entry.rs` documents each variant.
//!
//! The entries use these terms:
//!
//! * A *resource* is a database. A *tenant* is a group of proxies or databases that sees only its own transactions.
//! * A transaction's *creator* is the only account that may commit it, apart from operators. Its *owner* is the process that will
//!   decide it. If the owner ends, the leader rolls the transaction back.
//! * A *rollback-only* transaction is undecided, but can no longer commit.
//! * A *TCC* branch (try, confirm, cancel) is finished by a call to a service. A *saga* is a transaction whose branches are
//!   *steps*, each a call to a service that another call may compensate. Those calls can have HTTP `headers`.
//! * *Seata* is another coordinator. Its client library can use Atone instead, and runs its branches without a proxy.
//! * The log's *format* is a version number, which `Upgrade` raises once all nodes can read the new one.

use super::{
    AHEAD_MS, Command, Effects, Entry, EventKind, HORIZON_MS, KEEP_MS, MAX_TIMEOUT_MS, Millis, Reply, State,
    Transaction, phase_one::Database,
};
use atone_protocol::{Refusal, Xid, failed_writes::WritesFailed};
use std::collections::BTreeMap;
use std::sync::Arc;

impl State {
    /// Applies a command that the leader of `term` appended to the log. Returns the reply and the effects of each entry.
    pub fn command(&mut self, term: u64, command: Command) -> Vec<(Reply, Effects)> {
        let Command { at, entries } = command;

        // The first entry, `Led`, names the term in which the command was proposed. A command that was appended in another term
        // comes from a deposed leader, and is refused whole.
        let deposed = matches!(entries.first(), Some(Entry::Led { term: other }) if *other != term);
        if deposed {
            return entries.iter().map(|_| (Reply::Deposed, Effects::default())).collect();
        }
        entries.into_iter().map(|entry| self.apply(at, entry)).collect()
    }

    /// Applies one entry at time `at`. The state's clock never goes back, whatever the proposers' clocks do.
    ///
    /// Many arms first call `expire`, which rolls the transaction back if it is past its deadline.
    pub fn apply(&mut self, at: Millis, entry: Entry) -> (Reply, Effects) {
        self.clock = self.clock.max(at);
        let mut effects = Effects::default();
        let only_finishes_branches = matches!(entry, Entry::Done { .. });

        // A transaction is *in doubt* if it was undecided when the cluster was rebuilt from one node's log. Its decision may have
        // been lost, so only an operator's `Decide` may end it. The first two arms ensure that. The second accepts a
        // `RollbackOnly` without effect, because the mark would keep the operator from committing.
        let reply = match entry {
            Entry::Commit { xid, .. }
            | Entry::CommitBy { xid, .. }
            | Entry::Rollback { xid, .. }
            | Entry::RollbackBy { xid, .. }
            | Entry::Failed { xid, .. }
            | Entry::WritesFailed(WritesFailed { xid, .. })
                if self.is_in_doubt(xid) =>
            {
                invalid(super::IN_DOUBT)
            }
            Entry::RollbackOnly { xid, .. } if self.is_in_doubt(xid) => Reply::Done,
            Entry::Rebuilt => self.doubt_undecided(),
            Entry::Decide { xid, commit, by, reason } => self.decide(xid, commit, &by, reason, &mut effects),
            Entry::Begin { xid, name, timeout_ms } => self.begin(xid, name, timeout_ms, String::new()),
            Entry::BeginFor { xid, name, timeout_ms, tenant } => self.begin(xid, name, timeout_ms, tenant),
            Entry::BeginBy { xid, name, timeout_ms, tenant, creator } => {
                let reply = self.begin(xid, name, timeout_ms, tenant);
                if reply == Reply::Done {
                    self.creators.entry(xid).or_insert(creator);
                }
                reply
            }
            Entry::BeginOwned { xid, name, timeout_ms, tenant, creator, owner } => {
                let reply = self.begin(xid, name, timeout_ms, tenant);
                if reply == Reply::Done {
                    self.transactions.entry(xid).and_modify(|tx| Arc::make_mut(tx).set_owner(owner));
                    if !creator.is_empty() {
                        self.creators.entry(xid).or_insert(creator);
                    }
                }
                reply
            }
            Entry::Led { .. } => Reply::Done,
            Entry::Upgrade { format } => {
                self.format = self.format.max(format);
                Reply::Done
            }
            // Allocates the id of a new node. The reply is the same variant as for a branch's sequence number.
            Entry::Number { above } => {
                self.nodes = self.nodes.max(above) + 1;
                Reply::Registered(self.nodes)
            }
            // `keys` are locked exclusively, and `shared` in shared mode.
            Entry::Register { xid, branch, resource, keys } => {
                self.expire(xid, &mut effects);
                self.register(xid, branch, Database::named(resource), keys, Vec::new())
            }
            Entry::RegisterShared { xid, branch, resource, keys, shared } => {
                self.expire(xid, &mut effects);
                self.register(xid, branch, Database::named(resource), keys, shared)
            }
            Entry::RegisterOn { xid, branch, resource, lineage, keys, shared } => {
                self.expire(xid, &mut effects);
                let database = Database { resource, lineage: Some(lineage), undo_key: None };
                self.register(xid, branch, database, keys, shared)
            }
            Entry::RegisterSigned { xid, branch, resource, lineage, undo_key, keys, shared } => {
                self.expire(xid, &mut effects);
                let database = Database { resource, lineage, undo_key: Some(undo_key) };
                self.register(xid, branch, database, keys, shared)
            }
            // The branch has not committed locally, and never will.
            Entry::Failed { xid, branch } => {
                self.expire(xid, &mut effects);

                // Unlike with `WritesFailed`, the branch's writes are not recorded, so no repetition can make up for them.
                let tracked = false;
                self.failed(xid, branch, tracked, &mut effects)
            }
            // A write got an error that only Atone gives, which the application may ignore. So the transaction cannot commit
            // until the same statement has committed after all (`WritesRepeated`).
            Entry::WritesFailed(failed) => {
                self.expire(failed.xid, &mut effects);
                self.writes_failed(failed, &mut effects)
            }
            Entry::WritesRepeated(committed) => self.writes_repeated(&committed),
            Entry::Commit { xid, branches } => {
                self.expire(xid, &mut effects);
                self.commit(xid, &branches, "", &mut effects)
            }
            Entry::CommitBy { xid, branches, by } => {
                self.expire(xid, &mut effects);
                self.commit(xid, &branches, &by, &mut effects)
            }
            Entry::Rollback { xid, reason } => {
                self.expire(xid, &mut effects);
                self.rollback(xid, reason, "", &mut effects)
            }
            Entry::RollbackBy { xid, reason, by } => {
                self.expire(xid, &mut effects);
                self.rollback(xid, reason, &by, &mut effects)
            }
            // Phase two of these branches is done.
            Entry::Done { xid, branches } => self.done(xid, &branches, &mut effects),
            Entry::Blocked { xid, branch, reason } => self.blocked(xid, branch, reason, &mut effects),
            Entry::Retry { xid } => self.retry(xid, &mut effects),
            // Records for operators which session has run the branch.
            Entry::Origin { xid, branch, origin } => {
                if let Some(branch) = self.branch_mut(xid, branch) {
                    branch.origin.get_or_insert(origin);
                }
                Reply::Done
            }
            // Registers a branch that takes no global locks.
            Entry::AddBranch { xid, branch, resource, lineage, kind } => {
                self.expire(xid, &mut effects);
                self.add_branch(xid, branch, resource, lineage, kind)
            }
            Entry::Saga(saga) => self.begin_saga(saga, None, &mut effects),
            Entry::SagaWithHeaders(saga, headers) => self.begin_saga(saga, Some(headers), &mut effects),
            Entry::TccWithHeaders(xid, branch, callback, headers) => {
                self.expire(xid, &mut effects);
                self.add_tcc(xid, branch, callback, headers)
            }
            // The action of a saga step has succeeded.
            Entry::Acted { xid, branch } => {
                self.expire(xid, &mut effects);
                self.acted(xid, branch, &mut effects)
            }
            Entry::Enlistment { resource, change } => self.change_enlistment(resource, change),
            // A service has refused the action of a step from which its saga can only go forward.
            Entry::Declined { xid, branch, reason } => self.declined(xid, branch, reason, &mut effects),
            // These two compare a database's contents with the decided transactions, after a failover or a restore.
            Entry::Succession(lineage, contents) => self.succeed(lineage, &contents, &mut effects),
            Entry::Restore(lineage, contents) => self.record_loss(lineage, &contents, &mut effects),
            // A proxy has written this time into the database's `atone.progress`. An older time there later shows a restore.
            Entry::Progress { resource, lineage, time } => self.advance_progress(resource, lineage, time),
            // Limits the memory of the archive, which retains older finished transactions.
            Entry::RetentionBudget { mib } => {
                self.retention.budget_mib = Some(mib);
                Reply::Done
            }
            // A *loss* lists the commits that a database lacks after a failover or restore. `by` is the operator.
            Entry::AcknowledgeLoss(number, by) => self.acknowledge_loss(number, by),
            // A proxy's lease on its copy of the global locks has begun or ended.
            Entry::ViewLease { holder, is_held } => self.change_view_lease(holder, is_held),
            // A transaction has read undecided rows of others, so its writes commit only if those do. With a *firm* dependency,
            // it cannot commit while they are undecided, and waits up to `wait_ms` for them.
            Entry::Depend(reads) => self.depend(reads),
            Entry::DependFirmly(reads, wait_ms) => self.depend_firmly(reads, wait_ms),
            // Changes a database's primary, or the list of proxies that may have open local transactions with global writes.
            Entry::Topology(change) => self.change_topology(change),
            Entry::RollbackOnly { xid, reason } => self.set_rollback_only(xid, reason),
            Entry::SeataRegister(xid, branch, new) => {
                self.expire(xid, &mut effects);
                self.register_seata(xid, branch, new)
            }
            Entry::SeataReport(xid, branch, report) => self.report_seata(xid, branch, report),
            Entry::Tick => self.tick(&mut effects),
            // An operator resolves a blocked branch.
            Entry::Resolve { xid, branch, how, by, reason } => {
                self.resolve(xid, branch, how, &by, &reason, &mut effects)
            }
        };

        // A large rollback keeps an index of the order of its undos. It is dropped when the transaction changes, which puts its
        // xid into `moved`. It stays valid if branches have only finished.
        if !only_finishes_branches {
            for xid in &effects.moved {
                if let Some(tx) = self.transactions.get_mut(xid).filter(|tx| tx.undo_order().is_some()) {
                    Arc::make_mut(tx).undo_order = Default::default();
                }
            }
        }

        // A log of an older format must give the state that an older release would compute.
        self.discard_data_of_later_formats(&effects);
        (reply, effects)
    }

    /// Begins a transaction. A repeated request for an undecided one succeeds and changes nothing.
    pub(super) fn begin(&mut self, xid: Xid, name: String, timeout_ms: u64, tenant: String) -> Reply {
        if let Some(tx) = self.transactions.get(&xid) {
            return match tx.decision {
                // Another tenant must not learn that the xid exists.
                _ if tx.tenant != tenant => Reply::Refused(Refusal::Unknown),
                None => Reply::Done,
                Some(_) => finished(tx),
            };
        }

        // The transaction has finished, and is retained only in the archive or as an outcome.
        if self.past_outcome(xid).is_some() {
            return self.ended(xid);
        }

        // `forgotten` is the latest begin time of any transaction of which nothing remains. An xid up to that time may be such a
        // transaction. It must not begin again: its late branches would join the new transaction.
        if xid.begun_ms() <= self.forgotten {
            return invalid(
                "the xid is too old to begin: the client's clock is far behind the coordinator's",
            );
        }
        if xid.begun_ms() > self.clock.saturating_add(AHEAD_MS) {
            return invalid(
                "the xid is from the future: the client's clock is over 5 min ahead of the coordinator's",
            );
        }
        let deadline_at = self.clock.saturating_add(timeout_ms.clamp(1, MAX_TIMEOUT_MS));
        let mut tx = Transaction {
            name,
            begun_at: self.clock,
            deadline_at,
            decision: None,
            rollback_only: None,
            finished_at: None,
            branches: BTreeMap::new(),
            next_sequence: 1,
            timeline: Vec::new(),
            tenant,
            saga: None,
            undo_order: Default::default(),
        };
        tx.record_event(self.clock, EventKind::Begin, None, "");
        self.transactions.insert(xid, Arc::new(tx));
        self.deadlines.insert((deadline_at, xid));
        self.totals.begun += 1;
        Reply::Done
    }

    /// Times out the transactions that are past their deadline, and forgets what need not be retained.
    fn tick(&mut self, effects: &mut Effects) -> Reply {
        while let Some((deadline, xid)) = self.deadlines.first().copied().filter(|(at, _)| *at <= self.clock)
        {
            self.expire(xid, effects);
            self.deadlines.remove(&(deadline, xid));
        }
        self.apply_retention(effects);
        self.callback_data.ended_sagas.expire(self.clock);
        Reply::Done
    }

    /// Rolls back an undecided transaction that is past its deadline. Runs before any other change to the
    /// transaction, so that no order of entries lets it outlive the deadline.
    fn expire(&mut self, xid: Xid, effects: &mut Effects) {
        let Some(tx) = self.transactions.get(&xid) else { return };
        if tx.decision.is_none() && tx.deadline_at <= self.clock {
            // A saga that has reached a step which cannot be compensated can only go forward, so it never times out.
            if self.is_forward_only(xid) {
                return self.extend_deadline(xid, MAX_TIMEOUT_MS);
            }
            let seconds = (tx.deadline_at - tx.begun_at) as f64 / 1000.0;
            self.totals.timed_out += 1;
            self.decide_rollback(xid, format!("timed out after {seconds} s"), "", effects);
        }
    }

    /// Marks a decided transaction as finished once phase two of all its branches is done, and schedules the end of its
    /// retention.
    pub(super) fn finish_if_done(&mut self, xid: Xid) {
        let Some(tx) = self.transactions.get_mut(&xid) else { return };

        // A branch is *open* here until its phase two is done.
        let open = tx.branches.values().any(|b| b.status.is_open());
        if tx.decision.is_none() || tx.finished_at.is_some() {
            return;
        }
        if open {
            self.unfinished.insert(xid);
            return;
        }
        self.unfinished.remove(&xid);
        self.callback_data.headers.remove(&xid);
        let tx = Arc::make_mut(tx);
        tx.finished_at = Some(self.clock);
        tx.undo_order = Default::default();
        tx.record_event(self.clock, EventKind::Finished, None, "");

        // Retain it for `KEEP_MS`, and until its xid is `HORIZON_MS` old, by when none of its branches can still be running and
        // ask for its outcome. `early_expiry` shortens that for commits of only Seata's branches, if very many transactions are
        // retained.
        let forget_at =
            (self.clock.saturating_add(KEEP_MS)).max(xid.begun_ms().saturating_add(HORIZON_MS + 1));
        let expiry = tx.early_expiry(self.expiries.len(), self.clock).unwrap_or(forget_at);
        self.expiries.insert((expiry, xid));
    }
}

/// The refusal of a request for a transaction that is already decided.
pub(super) fn finished(tx: &Transaction) -> Reply {
    Reply::Refused(Refusal::Finished { status: tx.status(), reason: tx.reason().to_owned() })
}

pub(super) fn invalid(why: &str) -> Reply {
    Reply::Refused(Refusal::Invalid(why.to_owned()))
}
