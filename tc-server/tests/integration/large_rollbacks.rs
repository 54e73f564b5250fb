//! The index of a large rollback gives what a search of its branches would.

use crate::common::key;
use crate::stored_forms::{T0, image};
use atone_protocol::{BranchId, LockKey, TxStatus, Xid};
use atone_tc_server::state::{Command, Entry, LockRow, Reply, State};
use rand::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const RESOURCES: [&str; 2] = ["orders", "stock"];
const KEYS: u64 = 25;

/// A branch that has not been undone.
struct Open {
    id: BranchId,
    resource: &'static str,
    exclusive: BTreeSet<u64>,
    shared: BTreeSet<u64>,
}

/// Checks that exactly the keys of the open branches are locked, each in the strongest mode that one of them needs.
fn assert_locks(state: &State, xid: Xid, open: &[Open], seed: u64) {
    for (resource, number) in
        RESOURCES.iter().flat_map(|resource| (0..KEYS).map(move |number| (resource, number)))
    {
        let own = || open.iter().filter(|branch| branch.resource == *resource);
        let is_exclusive = own().any(|branch| branch.exclusive.contains(&number));
        let is_locked = is_exclusive || own().any(|branch| branch.shared.contains(&number));
        let hold = state.locks().hold(resource, &key(number)).filter(|hold| hold.is_by(xid));
        assert_eq!(
            hold.map(|hold| !hold.is_shared()),
            is_locked.then_some(is_exclusive),
            "seed {seed}: {resource} {number}"
        );
    }

    // The lists have each key once, in order, with the oldest branch that needs it.
    let mut first_branches = BTreeMap::new();
    for branch in open {
        for number in branch.exclusive.iter().chain(&branch.shared) {
            first_branches.entry((branch.resource, key(*number))).or_insert(branch.id);
        }
    }
    let expected = Vec::from_iter(first_branches);
    assert_eq!(state.locks().count_of(xid), expected.len(), "seed {seed}");
    assert_eq!(listed(state.locks_of(xid)), expected, "seed {seed}");
    assert_eq!(listed(state.lock_rows(|_, _| true)), expected, "seed {seed}");
    let is_wanted = |shown: &str| shown.ends_with('3');
    let some = Vec::from_iter(expected.into_iter().filter(|((_, key), _)| is_wanted(key.shown())));
    assert_eq!(listed(state.lock_rows(|_, key| is_wanted(key.shown()))), some, "seed {seed}");
}

fn listed<'a>(rows: impl Iterator<Item = LockRow<'a>>) -> Vec<((&'a str, LockKey), BranchId)> {
    rows.map(|row| ((row.resource, row.key.to_lock_key()), row.branch)).collect()
}

#[test]
fn locks_and_order_are_those_of_the_open_branches() {
    let mut indexed_steps = 0;
    for seed in 0..30 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let xid = Xid::new(T0, 1);
        let begin = Entry::Begin { xid, name: String::new(), timeout_ms: 60_000 };
        let mut state =
            image(&[Command { at: T0, entries: vec![Entry::Upgrade { format: 9 }, begin] }]).state;
        let mut open = Vec::new();
        for _ in 0..rng.random_range(20..80) {
            let mut numbers =
                || BTreeSet::from_iter((0..rng.random_range(0..3)).map(|_| rng.random_range(0..KEYS)));
            let exclusive = numbers();
            let shared = numbers();
            let id = BranchId::new(rng.random());
            let resource = *RESOURCES.choose(rng).unwrap();
            let [keys, shared_keys] =
                [&exclusive, &shared].map(|numbers| numbers.iter().copied().map(key).collect());
            let register = Entry::RegisterShared {
                xid,
                branch: id,
                resource: resource.into(),
                keys,
                shared: shared_keys,
            };
            assert!(matches!(state.apply(T0, register).0, Reply::Registered(_)), "seed {seed}");
            open.push(Open { id, resource, exclusive, shared });
        }
        state.apply(T0, Entry::Rollback { xid, reason: "test".into() });

        while !open.is_empty() {
            let newest = BTreeMap::from_iter(open.iter().map(|branch| (branch.resource, branch.id)));
            let order = state.transaction(xid).unwrap().undo_order();
            let position = order.map(|order| order.position());
            if let Some(order) = order {
                assert!(order.next_branches().eq(newest.values().copied()), "seed {seed}");
                indexed_steps += 1;
            }

            // Some undos are blocked at first.
            let branch = *newest.values().choose(rng).unwrap();
            let is_blocked = rng.random_bool(0.1);
            if is_blocked {
                state.apply(T0, Entry::Blocked { xid, branch, reason: "changed".into() });
                assert_eq!(state.status(xid).unwrap().0, TxStatus::Blocked, "seed {seed}");
                state.apply(T0, Entry::Retry { xid });
            }
            state.apply(T0, Entry::Done { xid, branches: vec![branch] });
            open.retain(|other| other.id != branch);
            assert_locks(&state, xid, &open, seed);
            if let Some((order, position)) = state.transaction(xid).unwrap().undo_order().zip(position) {
                assert_eq!(
                    order.released_since(&position),
                    (!is_blocked).then_some(&[branch][..]),
                    "seed {seed}"
                );
            }
        }
        assert_eq!(state.status(xid).unwrap().0, TxStatus::RolledBack, "seed {seed}");
    }
    assert!(indexed_steps > 500, "{indexed_steps}");
}
