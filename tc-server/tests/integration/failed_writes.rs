//! Failed writes in the replicated state: what repeats one, and how they are stored.

use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::failed_writes::{Cause, FailedWrite, WritesCommitted, WritesFailed};
use atone_protocol::{BranchId, LockKey, Refusal, TxStatus, Xid};
use atone_tc_server::state::{Command, Entry, Reply, State};

fn xid() -> Xid {
    Xid::new(T0, 1).with_strict_option(Some(true))
}

fn key(row: u8) -> LockKey {
    LockKey::new("shop.item", "PRIMARY", &[row], &row.to_string())
}

fn begin() -> Vec<Entry> {
    vec![Entry::Upgrade { format: 7 }, Entry::Begin { xid: xid(), name: String::new(), timeout_ms: 60_000 }]
}

fn fail(branch: Option<u64>, row: Option<u8>, cause: Cause) -> Entry {
    let write = FailedWrite {
        resource: "orders".into(),
        id: 7,
        statement: "UPDATE item".into(),
        key: row.map(key),
        cause,
    };
    Entry::WritesFailed(WritesFailed { xid: xid(), branch: branch.map(BranchId::new), writes: vec![write] })
}

fn register(branch: u64, row: u8) -> Entry {
    Entry::Register {
        xid: xid(),
        branch: BranchId::new(branch),
        resource: "orders".into(),
        keys: vec![key(row)],
    }
}

fn repeat(branch: u64, resource: &str, id: u32) -> Entry {
    let branch = Some(BranchId::new(branch));
    Entry::WritesRepeated(WritesCommitted { xid: xid(), branch, resource: resource.into(), writes: vec![id] })
}

/// The state after these entries and a commit, and whether that has succeeded.
fn commit_after(entries: Vec<Entry>) -> (State, bool) {
    let mut state = image(&[Command { at: T0, entries: [begin(), entries].concat() }]).state;
    let branches = state.transaction(xid()).unwrap().registered().map(|(id, _)| id).collect();
    match state.apply(T0, Entry::Commit { xid: xid(), branches }).0 {
        Reply::Status(TxStatus::Committed, _) => (state, true),
        Reply::Refused(Refusal::RollbackOnly { reason }) if reason.ends_with("UPDATE item") => (state, false),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_later_commit_of_the_same_write_and_row_repeats_it() {
    let deadlock = |row| fail(None, row, Cause::Deadlock);
    for (what, entries, commits) in [
        ("nothing", vec![deadlock(None)], false),
        ("the same write", vec![deadlock(Some(1)), register(1, 1), repeat(1, "orders", 7)], true),
        ("another row", vec![deadlock(Some(1)), register(1, 2), repeat(1, "orders", 7)], false),
        ("another statement", vec![deadlock(None), register(1, 1), repeat(1, "orders", 8)], false),
        ("another database", vec![deadlock(None), register(1, 1), repeat(1, "stock", 7)], false),
        ("an earlier branch", vec![register(1, 1), deadlock(None), repeat(1, "orders", 7)], false),
        ("a failed branch", vec![register(1, 1), fail(Some(1), None, Cause::CommitFailed)], false),
        (
            "a failed branch and its retry",
            vec![
                register(1, 1),
                fail(Some(1), None, Cause::CommitFailed),
                register(2, 1),
                repeat(2, "orders", 7),
            ],
            true,
        ),
    ] {
        assert_eq!(commit_after(entries).1, commits, "{what}");
    }
}

#[test]
fn only_contention_makes_an_undone_transaction_retryable() {
    let [deadlock, refused, error] =
        [Cause::Deadlock, Cause::Refused, Cause::Error].map(|cause| fail(None, None, cause));
    for (entries, expected) in [
        (vec![error.clone(), deadlock.clone()], true),
        (vec![deadlock.clone(), refused], false),
        (vec![error], false),
        // Its branch is not undone yet.
        (vec![register(1, 1), deadlock], false),
    ] {
        assert_eq!(commit_after(entries.clone()).0.is_retryable(xid()), expected, "{entries:?}");
    }
}

#[test]
fn failed_writes_in_version_7_are_read_for_ever() {
    let mut entries = [begin(), vec![register(1, 1), repeat(1, "orders", 7)]].concat();
    entries.extend(Cause::ALL.map(|cause| fail(Some(1), Some(2), cause)));
    let sample = golden("entries-v7-failed-writes.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    assert_eq!(image.state.failed_writes(xid()).count(), Cause::ALL.len());
    is_read(&golden("snapshot-v7-failed-writes.hex", &image.encode().unwrap()), &image);
}
