//! What a new primary has lost, in the replicated state.

use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::primaries::Contents;
use atone_protocol::{BranchId, LockKey, TxStatus, UndoKey, Xid};
use atone_tc_server::state::{Command, Entry, KEEP_MS, Primary, State, TopologyChange};

const BRANCH: BranchId = BranchId::new(1);

fn xid(second: u64) -> Xid {
    Xid::new(T0 + 1000 * second, 1)
}

fn primary(server: &str) -> Entry {
    Entry::Topology(TopologyChange::Primary(
        "orders".into(),
        None,
        Primary { server: server.into(), ..Primary::default() },
    ))
}

fn contents(server: &str, progress_s: u64, records: &[u64]) -> Contents {
    Contents {
        resource: "orders".into(),
        server: server.into(),
        machine: server[..2].into(),
        progress: Some(T0 + 1000 * progress_s),
        branches: records.iter().map(|second| (xid(*second), BRANCH)).collect(),
        round: 0,
    }
}

/// One finished transaction in each of the seconds 1 to 4. The last is rolled back.
fn history() -> Vec<Command> {
    let transaction = |second| {
        let (xid, key) = (xid(second), LockKey::new("t", "P", &[1], "1"));
        let entries = vec![
            Entry::Begin { xid, name: "transfer".into(), timeout_ms: 60_000 },
            Entry::RegisterSigned {
                xid,
                branch: BRANCH,
                resource: "orders".into(),
                lineage: None,
                undo_key: UndoKey(std::array::from_fn(|_| 7)),
                keys: [key].into_iter().collect(),
                shared: Default::default(),
            },
            if second == 4 {
                Entry::Rollback { xid, reason: String::new() }
            } else {
                Entry::Commit { xid, branches: vec![BRANCH] }
            },
            Entry::Done { xid, branches: vec![BRANCH] },
        ];
        Command { at: xid.begun_ms(), entries }
    };
    let start = Command { at: T0, entries: vec![Entry::Upgrade { format: 7 }, primary("a:1")] };
    [start].into_iter().chain((1..=4).map(transaction)).collect()
}

fn after(commands: Vec<Command>) -> State {
    let mut state = State::default();
    for command in commands {
        state.command(1, command);
    }
    state
}

fn fail_over(state: &mut State, contents: Contents) {
    let (at, server) = (state.clock() + 1000, contents.server.clone());
    for entry in [Entry::Succession(None, contents), primary(&server)] {
        state.apply(at, entry);
    }
    state.check().unwrap();
}

/// The transactions of each open loss, and whether it is incomplete.
fn lost(state: &State) -> Vec<(Vec<Xid>, bool)> {
    state
        .open_losses()
        .map(|(_, loss)| (loss.transactions.iter().map(|tx| tx.xid).collect(), loss.is_incomplete))
        .collect()
}

#[test]
fn a_branch_is_lost_if_it_is_later_than_the_progress_and_has_no_record() {
    for (progress, records, expected) in
        [(3, &[][..], &[][..]), (1, &[2, 3], &[]), (1, &[2], &[3]), (0, &[], &[1, 2, 3])]
    {
        let mut state = after(history());
        fail_over(&mut state, contents("b:1", progress, records));
        assert_eq!(state.unfinished().count(), records.len(), "their records are deleted again");
        // A restart names nothing twice.
        fail_over(&mut state, contents("b:2", progress, records));
        let expected = (!expected.is_empty()).then(|| (expected.iter().copied().map(xid).collect(), false));
        assert_eq!(lost(&state), Vec::from_iter(expected), "{progress} {records:?}");
    }
}

#[test]
fn a_loss_beyond_the_retention_is_incomplete() {
    for (progress, expected) in [(2, vec![(Vec::new(), true)]), (3, Vec::new())] {
        let mut state = after(history());
        state.apply(T0 + 2 * KEEP_MS, Entry::Tick);
        fail_over(&mut state, contents("b:1", progress, &[]));
        assert_eq!(lost(&state), expected);
    }
}

#[test]
fn a_change_that_came_back_is_undone_again_before_writes() {
    let mut state = after(history());
    fail_over(&mut state, contents("b:1", 3, &[4]));
    assert_eq!(state.status(xid(4)).unwrap().0, TxStatus::RollingBack);
    assert!(
        state.undo_key((xid(4), BRANCH)).is_some()
            && state.is_repairing("orders")
            && !state.is_repairing("other")
    );
    state.apply(0, Entry::Done { xid: xid(4), branches: vec![BRANCH] });
    assert!(state.status(xid(4)).unwrap().0 == TxStatus::RolledBack && !state.is_repairing("orders"));
}

#[test]
fn losses_in_version_7_are_read_for_ever() {
    let entries =
        vec![Entry::Succession(None, contents("b:1", 1, &[4])), Entry::AcknowledgeLoss(1, "dba".into())];
    let sample = golden("entries-v7-losses.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let mut image = image(&[]);
    image.state = after([history(), vec![Command { at: T0 + 5000, entries }]].concat());
    assert_eq!(image.state.losses().all[&1].transactions.len(), 2);
    assert_eq!(image.state.losses().all[&1].acknowledged_by.as_deref(), Some("dba"));
    is_read(&golden("snapshot-v7-losses.hex", &image.encode().unwrap()), &image);
}
