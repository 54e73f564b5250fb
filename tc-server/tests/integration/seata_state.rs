//! What the log holds of Seata's branches.

use crate::common::key;
use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::{BranchId, TxStatus, Xid};
use atone_tc_server::state::SeataMode::{self, At, Tcc, Xa};
use atone_tc_server::state::{Command, Entry, SeataBranch, SeataClient, SeataRegister, SeataReport, Step};

/// Begins a transaction whose branch ids count up from 1.
fn transaction(xid: Xid, modes: &[SeataMode]) -> Vec<Entry> {
    let register = |(id, mode): (u64, &SeataMode)| {
        let client =
            SeataClient { application: "orders".into(), host: "127.0.0.1".into(), node: 2, connection: 7 };
        let branch = SeataBranch { mode: *mode, client: client.into(), data: "{}".into(), abandoned: false };
        Entry::SeataRegister(
            xid,
            BranchId::new(id),
            SeataRegister { resource: "seata:db".into(), keys: vec![key(id)], branch },
        )
    };
    let begin = [Entry::Upgrade { format: 6 }, Entry::Begin { xid, name: String::new(), timeout_ms: 1_000 }];
    begin.into_iter().chain((1..).zip(modes).map(register)).collect()
}

#[test]
fn seata_branches_in_version_6_are_read_for_ever() {
    let xid = Xid::new(T0, 1);
    let mut entries = transaction(xid, &[At, Tcc, Xa]);
    entries.push(Entry::SeataReport(xid, BranchId::new(2), SeataReport::Data("new".into())));
    entries.push(Entry::SeataReport(xid, BranchId::new(3), SeataReport::Abandoned));
    let sample = golden("entries-v6-seata.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    is_read(&golden("snapshot-v6-seata.hex", &image.encode().unwrap()), &image);
}

#[test]
fn confirms_go_oldest_first_and_rollbacks_newest_first_and_xa_at_once() {
    let xid = Xid::new(T0, 1);
    let commit = Entry::Commit { xid, branches: (1..=4).map(BranchId::new).collect() };
    for (decision, due) in
        [(commit, &[1, 2, 4][..]), (Entry::Rollback { xid, reason: String::new() }, &[1, 4])]
    {
        let entries = [transaction(xid, &[Xa, Tcc, Tcc, At]), vec![decision]].concat();
        let steps = image(&[Command { at: T0, entries }]).state.transaction(xid).unwrap().steps();
        assert_eq!(steps, Vec::from_iter(due.iter().map(|id| Step::Seata(BranchId::new(*id)))));
    }
}

#[test]
fn branches_of_seatas_client_and_of_a_proxy_are_undone_newest_first() {
    let (xid, [oldest, of_proxy, newest]) = (Xid::new(T0, 1), [1, 9, 2].map(BranchId::new));
    let mut entries = transaction(xid, &[At, At]);
    entries.insert(3, Entry::Register { xid, branch: of_proxy, resource: "db".into(), keys: vec![key(9)] });
    entries.push(Entry::Rollback { xid, reason: String::new() });
    let mut state = image(&[Command { at: T0, entries }]).state;
    for (done, steps, proxy_is_next) in [
        (newest, vec![Step::Seata(newest)], false),
        (of_proxy, vec![], true),
        (oldest, vec![Step::Seata(oldest)], true),
    ] {
        let tx = state.transaction(xid).unwrap();
        assert_eq!((tx.steps(), tx.is_next_to_undo(tx.branch(of_proxy).unwrap())), (steps, proxy_is_next));
        state.apply(T0, Entry::Done { xid, branches: vec![done] });
    }
}

#[test]
fn under_load_a_commit_keeps_only_its_outcome_and_a_rollback_everything() {
    let (xid, branches) = (|number| Xid::new(T0, number), || vec![BranchId::new(1)]);
    let mut entries = Vec::new();
    for number in 0..=5_001 {
        let xid = xid(number);
        entries.extend(transaction(xid, &[At]));
        entries.push(if number == 5_001 {
            Entry::Rollback { xid, reason: "asked".into() }
        } else {
            Entry::Commit { xid, branches: branches() }
        });
        entries.push(Entry::Done { xid, branches: branches() });
    }
    let mut state = image(&[Command { at: T0, entries }]).state;
    state.apply(T0 + 5_000, Entry::Tick);
    assert_eq!(
        [4_999, 5_000, 5_001].map(|number| state.transaction(xid(number)).is_some()),
        [true, false, true]
    );
    assert_eq!(state.status(xid(5_000)), Some((TxStatus::Committed, String::new())));
}
