//! Lists the undecided branches of some tables for proxies before version 13. Later ones get the same from their feed.
//!
//! Proxies report which columns each branch has changed. A statement's condition then meets few branches, and usually none.

use crate::leader::Leader;
use atone_protocol::messages::Answer;
use atone_protocol::undecided::{
    BranchChanges, ListUndecided, MAX_LISTED_KEYS, Scope, Undecided, UndecidedBranch,
};
use atone_protocol::{BranchId, Xid};
use atone_tc_server_raft::state::{Branch, Decision, Key, Keys, State, Transaction};
use std::collections::BTreeSet;

/// If the tables have more locks, it is faster to search the open transactions.
const MAX_SCANNED_LOCKS: usize = 2_000;

/// The transactions that may hold keys in these tables. `None` stands for all tables.
fn holders(state: &State, resource: &str, tables: Option<&[String]>) -> BTreeSet<Xid> {
    if let Some(tables) = tables {
        let mut locks = tables.iter().flat_map(|table| state.locks().of_table(resource, table));
        let found = locks.by_ref().take(MAX_SCANNED_LOCKS).flat_map(|(_, hold)| hold.holders()).collect();
        if locks.next().is_none() {
            return found;
        }
    }
    state.active().chain(state.unfinished()).map(|(xid, _)| xid).collect()
}

fn keys_in<'k>(keys: &'k Keys, tables: Option<&'k [String]>) -> impl Iterator<Item = &'k Key> {
    let slices = tables
        .map_or_else(|| vec![&keys[..]], |tables| Vec::from_iter(tables.iter().map(|table| keys.of(table))));
    slices.into_iter().flatten().filter(|key| !key.is_fence())
}

/// The branches of other transactions in the resource that may still be undone.
fn branches<'s>(
    state: &'s State,
    request: &'s ListUndecided,
    tables: Option<&[String]>,
) -> impl Iterator<Item = (Xid, &'s Transaction, BranchId, &'s Branch)> + use<'s> {
    let others =
        holders(state, &request.resource, tables).into_iter().filter(|xid| Some(*xid) != request.xid);
    others
        .filter_map(|xid| Some((xid, state.transaction(xid)?)))
        .filter(|(_, tx)| tx.decision != Some(Decision::Commit))
        .flat_map(|(xid, tx)| tx.branches.iter().map(move |(id, branch)| (xid, tx, *id, branch.as_ref())))
        .filter(|(.., branch)| branch.resource == request.resource)
}

impl Leader {
    /// Records what a registered branch of an active transaction has changed.
    pub fn report_changes(&self, BranchChanges { xid, branch, tables }: BranchChanges) {
        self.with(|state, memory| {
            if state.transaction(xid).is_some_and(|tx| tx.decision.is_none() && tx.branch(branch).is_some()) {
                memory.feed.reported((xid, branch), &tables);
                memory.changes.report(xid, branch, tables);
            }
        });
    }

    pub(in crate::leader) async fn list_undecided(&self, tenant: &str, request: ListUndecided) -> Answer {
        if !request.is_advice()
            && let Err(why) = self.node.linearize().await
        {
            return Answer::Unavailable(why);
        }
        self.read_undecided(tenant, &request)
    }

    /// Answers from the state as this node has applied it.
    pub(in crate::leader) fn read_undecided(&self, tenant: &str, request: &ListUndecided) -> Answer {
        let (tables, changed) = match &request.scope {
            Scope::Tables(tables) => (Some(tables.clone()), None),
            Scope::Keys(keys) => (Some(keys.iter().map(|key| key.table().to_owned()).collect()), None),
            Scope::Everything => (None, None),
            Scope::Changed(wanted) => {
                (Some(wanted.iter().map(|one| one.table.clone()).collect()), Some(wanted))
            }
        };
        let tables = tables.as_deref();
        self.with(|state, memory| {
            let mut listed = Vec::new();
            let mut budget = MAX_LISTED_KEYS;
            for (xid, tx, id, branch) in branches(state, request, tables) {
                if changed.is_some_and(|wanted| !memory.changes.may_overlap(Some(xid), id, wanted)) {
                    continue;
                }
                let limit = budget.min(request.max_keys as usize).max(1);
                let mut exclusive = keys_in(&branch.keys, tables);
                let mut shared = keys_in(&branch.shared, tables).filter(|_| changed.is_none());
                let keys: Vec<_> = exclusive.by_ref().take(limit).map(Key::to_lock_key).collect();
                let shared_keys: Vec<_> =
                    shared.by_ref().take(limit - keys.len()).map(Key::to_lock_key).collect();
                if keys.is_empty() && shared_keys.is_empty() {
                    continue;
                }
                budget = budget.saturating_sub(keys.len() + shared_keys.len());
                listed.push(UndecidedBranch {
                    session: 0,
                    xid,
                    id,
                    status: tx.status(),
                    // The key could forge a record. It goes only to proxies that may also get the branch's tasks.
                    undo_key: branch.undo_key.filter(|_| tx.tenant.is_empty() || tx.tenant == tenant),
                    keys,
                    shared: shared_keys,
                    has_more_keys: exclusive.chain(shared).next().is_some(),
                });
            }
            let since = request.since.filter(|since| since.run == self.run);
            let mut undone = since
                .and_then(|since| state.undo_counts().branches_since(since.count, &request.resource, tables));
            if let Some((undone, wanted)) = undone.as_mut().zip(changed) {
                undone.retain(|branch| memory.changes.may_overlap(None, *branch, wanted));
            }
            Answer::Undecided(Undecided { branches: listed, mark: self.mark(state), undone })
        })
    }
}
