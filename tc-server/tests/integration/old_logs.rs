//! A log in an old format is replayed as its release applied it. Nodes start from different snapshots, so any other rule would give
//! them different states.
//!
//! The samples `replay-*` were written by the state machine of release 0.7.0, which wrote every format from 4 on.

use crate::stored_forms::{T0, golden};
use atone_protocol::dependencies::{Dependencies, Dependency};
use atone_protocol::primaries::Contents;
use atone_protocol::{BranchId, LockKey, TxStatus, UndoKey, Xid};
use atone_tc_server::raft::{Image, Segments};
use atone_tc_server::state::{
    Callback, Command, Entry, FORMAT, NewSaga, Primary, SagaId, State, TopologyChange,
};
use openraft::EntryPayload;

const BRANCH: BranchId = BranchId::new(1);
const TWO_HOURS: u64 = 7_200_000;

fn begin(xid: Xid) -> Entry {
    Entry::Begin { xid, name: String::new(), timeout_ms: 60_000 }
}

fn register(xid: Xid, row: u8) -> Entry {
    Entry::RegisterSigned {
        xid,
        branch: BRANCH,
        resource: "orders".into(),
        lineage: None,
        undo_key: UndoKey([row; 16]),
        keys: vec![LockKey::new("shop.item", "PRIMARY", &[row], "")],
        shared: Vec::new(),
    }
}

fn commit(xid: Xid) -> Entry {
    Entry::Commit { xid, branches: vec![BRANCH] }
}

fn roll_back(xid: Xid) -> Entry {
    Entry::Rollback { xid, reason: "asked".into() }
}

fn done(xid: Xid) -> Entry {
    Entry::Done { xid, branches: vec![BRANCH] }
}

/// A saga whose only step has no compensation, so it is the pivot. It is asked to roll back, and commits if that is refused.
fn saga(xid: Xid) -> [Entry; 4] {
    let step =
        Callback { target: "pay".into(), forward: "/do".into(), backward: String::new(), payload: "".into() };
    let id = Some(SagaId { id: "order-1".into(), digest: [7; 16] });
    let saga = NewSaga {
        xid,
        name: String::new(),
        timeout_ms: 60_000,
        tenant: String::new(),
        id,
        steps: vec![step],
    };
    [Entry::Saga(saga), roll_back(xid), Entry::Acted { xid, branch: BRANCH }, commit(xid)]
}

/// A transaction that has read from a writer whose rollback is blocked.
fn reader_of_blocked_writer() -> [Entry; 8] {
    let writer = Xid::new(T0, 4);
    let reader = Xid::new(T0, 5);
    let read = Dependency { writer: Some(writer), resource: "orders".into(), statement: "SELECT".into() };
    [
        begin(writer),
        register(writer, 4),
        begin(reader),
        register(reader, 5),
        Entry::Depend(Dependencies { xid: reader, reads: vec![read] }),
        roll_back(writer),
        Entry::Blocked { xid: writer, branch: BRANCH, reason: "dirty".into() },
        commit(reader),
    ]
}

fn failover() -> [Entry; 2] {
    let primary = Primary { server: "old".into(), ..Primary::default() };
    let contents = Contents {
        resource: "orders".into(),
        server: "new".into(),
        machine: "new".into(),
        progress: Some(T0),
        ..Contents::default()
    };
    [
        Entry::Topology(TopologyChange::Primary("orders".into(), None, primary)),
        Entry::Succession(None, contents),
    ]
}

/// A log in this format that meets the rules which later formats have added. Its second command comes after the retention.
fn history(format: u8) -> [Command; 2] {
    let committed = Xid::new(T0, 1);
    let undone = Xid::new(T0, 2);
    let mut first = vec![Entry::Upgrade { format }];
    first.extend([begin(committed), register(committed, 1), commit(committed), done(committed)]);
    first.extend([begin(undone), register(undone, 2), roll_back(undone), done(undone)]);
    first.extend(saga(Xid::new(T0, 3)));
    if format >= 7 {
        first.extend(failover());
    }
    if format >= 8 {
        first.extend(reader_of_blocked_writer());
    }
    let mut second = vec![Entry::Tick];
    second.extend(saga(Xid::new(T0 + TWO_HOURS, 3)));
    [Command { at: T0, entries: first }, Command { at: T0 + TWO_HOURS, entries: second }]
}

fn replay(mut state: State, commands: &[Command]) -> State {
    for command in commands {
        state.command(1, command.clone());
    }
    assert_eq!(state.check(), Ok(()));
    state
}

fn encode(state: &State) -> Vec<u8> {
    Image { meta: Default::default(), state: state.clone() }.encode().unwrap()
}

fn upgrade() -> Command {
    Command { at: T0, entries: vec![Entry::Upgrade { format: FORMAT }] }
}

#[test]
fn every_snapshot_of_an_old_log_leads_to_one_state() {
    for format in 5..=9 {
        let log = [history(format).to_vec(), vec![upgrade()]].concat();
        let expected = replay(State::default(), &log).hash();
        for covered in [1, 2] {
            let replayed = replay(State::default(), &log[..covered]);
            let name = format!("replay-v{format}-after-{covered}.hex");
            let sample = golden(&name, &encode(&replayed));
            assert_eq!(Image::decode(&sample).unwrap().state.hash(), replayed.hash(), "{name}");

            // Another node may have stored its snapshot of the same entries with this release.
            for snapshot in [sample, encode(&replayed)] {
                let start = Image::decode(&snapshot).unwrap().state;
                assert_eq!(replay(start, &log[covered..]).hash(), expected, "{name}");
            }
        }
    }
}

/// The commands in the sample of this log version.
fn stored_log(version: u8) -> Vec<Command> {
    let directory = tempfile::tempdir().unwrap();
    let sample = golden(&format!("log-v{version}.hex"), &[]);
    std::fs::write(directory.path().join(format!("{:020}.log", 1)), sample).unwrap();
    let (_, recovered) = Segments::open(directory.path()).unwrap();
    let commands = recovered.entries.into_values().map(|entry| match entry.payload {
        EntryPayload::Normal(command) => command,
        EntryPayload::Blank | EntryPayload::Membership(_) => panic!("the samples have only commands"),
    });
    commands.collect()
}

/// The sample of snapshot version N covers the first N commands of each log sample.
#[test]
fn each_stored_log_reaches_one_state_from_each_older_snapshot() {
    for version in 1..=9 {
        let log = stored_log(version);
        assert_eq!(log.len(), usize::from(version.min(5)));
        let expected = replay(State::default(), &log).hash();
        for covered in 1..=log.len() {
            let start = Image::decode(&golden(&format!("snapshot-v{covered}.hex"), &[])).unwrap().state;
            assert_eq!(replay(start, &log[covered..]).hash(), expected, "log {version}, snapshot {covered}");
        }
    }
}

/// A snapshot with that many transactions is too large for a sample.
#[test]
fn finished_transactions_are_archived_only_from_format_8_on() {
    let xid = |number| Xid::new(T0, number);
    for (format, is_archived) in [(7, false), (8, true)] {
        let mut entries = vec![Entry::Upgrade { format }];
        entries.extend((0..6_000).flat_map(|number| [begin(xid(number)), roll_back(xid(number))]));
        let mut state = replay(State::default(), &[Command { at: T0, entries }]);
        assert_eq!(state.due(T0), is_archived, "format {format}");
        state.apply(T0, Entry::Tick);
        assert_eq!(state.transaction(xid(0)).is_none(), is_archived, "format {format}");
        assert_eq!(state.status(xid(0)).unwrap().0, TxStatus::RolledBack);
    }
}
