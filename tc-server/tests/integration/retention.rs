//! The archive of finished transactions, and its budget.

use crate::stored_forms::{T0, golden};
use atone_protocol::primaries::Contents;
use atone_protocol::{BranchId, Lineage, LockKey, Refusal, TxStatus, UndoKey, Xid};
use atone_tc_server::raft::Image;
use atone_tc_server::state::{Entry, KEEP_MS, Reply, State};

/// The finished transactions that are not archived.
const RECENT: u64 = 5_000;
const ORDERS: BranchId = BranchId::new(u64::MAX - 1);
const STOCK: BranchId = BranchId::new(u64::MAX);

fn lineage() -> Option<Lineage> {
    Lineage::new(u64::MAX)
}

fn xid(number: u64) -> Xid {
    Xid::new(T0 + number, 1)
}

/// One order in each millisecond, with one row in each of two databases. Every tenth is rolled back.
fn after_orders(count: u64) -> State {
    let mut state = State::default();
    state.apply(T0, Entry::Upgrade { format: 8 });
    for number in 1..=count {
        let xid = xid(number);
        let register = |branch, resource: &str| Entry::RegisterSigned {
            xid,
            branch,
            resource: resource.into(),
            lineage: lineage(),
            undo_key: UndoKey([7; 16]),
            keys: vec![LockKey::new("shop.item", "PRIMARY", &number.to_be_bytes(), &number.to_string())],
            shared: Vec::new(),
        };
        let decision = match number % 10 {
            0 => Entry::Rollback { xid, reason: "unpaid".into() },
            _ => Entry::CommitBy { xid, branches: vec![ORDERS, STOCK], by: "app on orders".into() },
        };
        let begin = Entry::BeginFor { xid, name: "order".into(), timeout_ms: 60_000, tenant: "acme".into() };
        for entry in [
            begin,
            register(ORDERS, "orders"),
            register(STOCK, "stock"),
            decision,
            Entry::Done { xid, branches: vec![ORDERS, STOCK] },
        ] {
            state.apply(T0 + number, entry);
        }
    }
    state
}

/// The database `orders` goes back to just after this order, with the undo records of others.
fn restore(after: u64, records: &[u64]) -> Entry {
    let branches = records.iter().map(|number| (xid(*number), ORDERS)).collect();
    Entry::Restore(
        lineage(),
        Contents { resource: "orders".into(), progress: Some(T0 + after), branches, ..Contents::default() },
    )
}

#[test]
fn an_archived_transaction_answers_as_before_and_can_be_undone_again() {
    let mut state = after_orders(RECENT + 1_000);
    let before = Vec::from_iter(state.transactions().rev().map(|(xid, tx)| (xid, tx.clone())));
    assert!(state.due(state.clock()));
    state.apply(0, Entry::Tick);
    assert!(state.transaction(xid(1_000)).is_none() && !state.due(state.clock()));
    assert!(
        state.retained_before(Xid::from_u128(u128::MAX)).map(|(xid, tx)| (xid, tx.into_owned())).eq(before)
    );
    assert_eq!(state.archived_bytes() / 1_000, 434, "docs/sizing.md gives this size");

    let mut commit = |number| state.apply(0, Entry::Commit { xid: xid(number), branches: Vec::new() }).0;
    assert_eq!(commit(9), Reply::Status(TxStatus::Committed, String::new()));
    assert_eq!(
        commit(10),
        Reply::Refused(Refusal::Finished { status: TxStatus::RolledBack, reason: "unpaid".into() })
    );

    state.apply(0, restore(10, &[10]));
    assert_eq!(state.losses().all[&1].transactions.len(), 5_391);
    assert!(state.lost_rows(1, xid(11), ORDERS).map(|key| key.shown()).eq(["11"]));
    assert!(state.is_repairing("orders") && state.undo_key((xid(10), ORDERS)).is_some());
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn the_oldest_leave_the_archive_when_space_or_time_runs_out() {
    let mut state = after_orders(2 * RECENT);
    state.apply(0, Entry::RetentionBudget { mib: 1 });
    state.apply(0, Entry::Tick);
    assert!((1_000_000..=1 << 20).contains(&state.archived_bytes()));
    assert!(state.retained(xid(1)).is_none() && state.retained(xid(RECENT)).is_some());
    assert_eq!(state.status(xid(1)).unwrap().0, TxStatus::Committed);
    state.apply(0, restore(1, &[]));
    assert!(state.losses().all[&1].is_incomplete);
    state.apply(T0 + 2 * KEEP_MS, Entry::Tick);
    assert_eq!((state.archived_bytes(), state.counts().0), (0, 0));
}

#[test]
fn the_archive_in_version_8_is_read_for_ever() {
    let entries = vec![
        Entry::RetentionBudget { mib: 64 },
        Entry::Progress { resource: "stock".into(), lineage: lineage(), time: T0 },
        Entry::BeginBy {
            xid: xid(9_000),
            name: String::new(),
            timeout_ms: 60_000,
            tenant: String::new(),
            creator: "app on orders".into(),
        },
        Entry::Tick,
        restore(1, &[]),
    ];
    let sample = golden("entries-v8-archive.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);

    // The two oldest orders are archived. The others are rolled back here, so that they have no rows and the sample is small.
    let mut state = after_orders(2);
    for xid in (3..RECENT + 3).map(xid) {
        state.apply(xid.begun_ms(), Entry::Begin { xid, name: String::new(), timeout_ms: 1 });
        state.apply(0, Entry::Rollback { xid, reason: String::new() });
    }
    for entry in entries {
        state.apply(0, entry);
    }

    // The sample has the archive, the restores and the creators of that state, and none of its transactions.
    let read = Image::decode(&golden("snapshot-v8-archive.hex", &[])).unwrap().state;
    assert_eq!(read.check(), Ok(()));
    assert_eq!(read.retained(xid(2)).unwrap().name, "order");
    for xid in [xid(1), xid(2)] {
        assert_eq!(read.retained(xid), state.retained(xid));
        assert!(read.lost_rows(1, xid, ORDERS).eq(state.lost_rows(1, xid, ORDERS)));
    }
    assert_eq!(read.lost_rows(1, xid(2), ORDERS).count(), 1);
    assert_eq!(read.archived_bytes(), state.archived_bytes());
    assert_eq!(read.retention_mib(), 64);
    assert_eq!(read.progress(&("stock".into(), lineage())), T0);
    assert_eq!(read.progress(&("orders".into(), lineage())), T0 + 1);
    assert_eq!(read.creator(xid(9_000)), Some("app on orders"));
}
