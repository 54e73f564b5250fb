//! Commit dependencies in the replicated state: what they refuse, and how they are stored.

use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::dependencies::{Dependencies, Dependency};
use atone_protocol::{BranchId, LockKey, Refusal, TxStatus, Xid};
use atone_tc_server::state::{Command, Entry, Reply, State};

fn writer() -> Xid {
    Xid::new(T0, 1)
}

fn reader() -> Xid {
    Xid::new(T0, 2)
}

fn begin() -> Vec<Entry> {
    let begin = |xid| Entry::Begin { xid, name: String::new(), timeout_ms: 60_000 };
    vec![Entry::Upgrade { format: 8 }, begin(writer()), begin(reader())]
}

fn depend(writer: Option<Xid>) -> Entry {
    let read = Dependency { writer, resource: "orders".into(), statement: "SELECT paid FROM sale".into() };
    Entry::Depend(Dependencies { xid: reader(), reads: vec![read] })
}

fn register() -> Entry {
    let keys = vec![LockKey::new("shop.report", "PRIMARY", &[1], "1")];
    Entry::Register { xid: reader(), branch: BranchId::new(1), resource: "orders".into(), keys }
}

fn roll_back_writer() -> Entry {
    Entry::Rollback { xid: writer(), reason: "asked".into() }
}

fn state_after(entries: Vec<Entry>) -> State {
    image(&[Command { at: T0, entries: [begin(), entries].concat() }]).state
}

#[test]
fn only_a_reader_that_has_written_fails_with_its_writer() {
    let commit_writer = Entry::Commit { xid: writer(), branches: Vec::new() };
    for (what, entries, commits) in [
        ("a committed writer", vec![depend(Some(writer())), register(), commit_writer], true),
        ("an undone writer", vec![depend(Some(writer())), register(), roll_back_writer()], false),
        ("a late report", vec![register(), roll_back_writer(), depend(Some(writer()))], false),
        ("an unchecked read", vec![register(), depend(None)], false),
        ("no write", vec![depend(Some(writer())), roll_back_writer()], true),
    ] {
        let mut state = state_after(entries);
        let branches = state.transaction(reader()).unwrap().registered().map(|(id, _)| id).collect();
        match state.apply(T0, Entry::Commit { xid: reader(), branches }).0 {
            Reply::Status(TxStatus::Committed, _) if commits => {}
            Reply::Refused(Refusal::ReadUndone { reason }) if !commits && reason.ends_with("FROM sale") => {}
            other => panic!("{what}: {other:?}"),
        }
    }
}

#[test]
fn a_reader_of_an_undone_change_registers_no_branch_and_may_be_retried() {
    let mut state = state_after(vec![depend(Some(writer())), roll_back_writer()]);
    let reply = state.apply(T0, register()).0;
    assert!(matches!(reply, Reply::Refused(Refusal::ReadUndone { .. })), "{reply:?}");
    state.apply(T0, Entry::Rollback { xid: reader(), reason: "asked".into() });
    assert!(state.is_retryable(reader()));
}

#[test]
fn dependencies_in_version_8_are_read_for_ever() {
    let entries = [begin(), vec![depend(Some(writer())), depend(None)]].concat();
    let sample = golden("entries-v8-dependencies.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    assert_eq!(image.state.dependencies(reader()).len(), 2);
    is_read(&golden("snapshot-v8-dependencies.hex", &image.encode().unwrap()), &image);
}

fn depend_firmly() -> Vec<Entry> {
    let Entry::Depend(reads) = depend(Some(writer())) else { unreachable!() };
    vec![Entry::Upgrade { format: 9 }, Entry::DependFirmly(reads, 10_000)]
}

#[test]
fn a_firm_dependency_lets_no_write_commit_before_its_writer() {
    let commit_writer = Entry::Commit { xid: writer(), branches: Vec::new() };
    for (what, earlier, later, commits) in [
        ("an undecided writer", vec![], vec![register()], false),
        ("an earlier yielding dependency", vec![depend(Some(writer()))], vec![register()], false),
        ("a committed writer", vec![], vec![register(), commit_writer], true),
        ("no write", vec![], vec![], true),
    ] {
        let mut state = state_after([earlier, depend_firmly(), later].concat());
        let branches = state.transaction(reader()).unwrap().registered().map(|(id, _)| id).collect();
        match state.apply(T0, Entry::Commit { xid: reader(), branches }).0 {
            Reply::Status(TxStatus::Committed, _) if commits => {}
            Reply::Refused(Refusal::ReadUndone { .. }) if !commits => {
                state.apply(T0, Entry::Done { xid: reader(), branches: vec![BranchId::new(1)] });
                assert!(state.is_retryable(reader()), "{what}");
            }
            other => panic!("{what}: {other:?}"),
        }
        assert!(state.firm_dependencies().is_empty(), "{what}");
    }
}

#[test]
fn firm_dependencies_in_version_9_are_read_for_ever() {
    let entries = [begin(), depend_firmly()].concat();
    let sample = golden("entries-v9-dependencies.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    assert_eq!(image.state.undecided_firm_dependencies(reader()).count(), 1);
    is_read(&golden("snapshot-v9-dependencies.hex", &image.encode().unwrap()), &image);
}
