//! The state of a saga that lasts for weeks, its headers, and its id after its end.

use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::targets::Headers;
use atone_protocol::{BranchId, TxStatus, Xid};
use atone_tc_server::state::{Callback, Command, Entry, NewSaga, Reply, SagaId};

const DAY: u64 = 86_400_000;

fn callback() -> Callback {
    Callback { target: "t".into(), forward: "/do".into(), backward: "/undo".into(), payload: "".into() }
}

fn headers() -> Headers {
    Headers::from_iter([("Token".into(), "sesame".into())])
}

fn saga(xid: Xid, id: &str) -> Entry {
    let (id, steps) = (Some(SagaId { id: id.into(), digest: [7; 16] }), vec![callback()]);
    Entry::SagaWithHeaders(
        NewSaga { xid, name: String::new(), timeout_ms: 30 * DAY, tenant: String::new(), id, steps },
        headers(),
    )
}

#[test]
fn a_saga_lasts_30_days_and_its_id_one_more() {
    let (xid, step) = (Xid::new(T0, 1), BranchId::new(1));
    let mut state =
        image(&[Command { at: T0, entries: vec![Entry::Upgrade { format: 6 }, saga(xid, "s")] }]).state;
    let lock = Entry::Register {
        xid,
        branch: BranchId::new(9),
        resource: "db".into(),
        keys: vec![crate::common::key(1)],
    };
    assert!(matches!(state.apply(T0, lock).0, Reply::Refused(_)));
    for (at, status) in [(30 * DAY - 1, TxStatus::Active), (30 * DAY, TxStatus::RollingBack)] {
        state.apply(T0 + at, Entry::Tick);
        assert_eq!((state.status(xid).unwrap().0, state.headers(xid, step)), (status, Some(&headers())));
    }
    state.apply(T0, Entry::Done { xid, branches: vec![step] });
    assert_eq!(state.headers(xid, step), None);
    for (at, outcome) in [(T0 + 31 * DAY, Some(TxStatus::RolledBack)), (T0 + 32 * DAY, None)] {
        assert!(state.due(at));
        state.apply(at, Entry::Tick);
        state.apply(at, saga(Xid::new(at, 2), "s"));
        assert_eq!(
            (state.saga_outcome("", "s"), state.saga("", "s").unwrap().0 == xid),
            (outcome, outcome.is_some())
        );
        assert_eq!(state.saga("other", "s"), None);
    }
}

#[test]
fn headers_and_saga_ids_in_version_6_are_read_for_ever() {
    let ([ended, running, tcc], branch) = ([1, 2, 3].map(|n| Xid::new(T0, n)), BranchId::new(1));
    let entries = vec![
        Entry::Upgrade { format: 6 },
        saga(ended, "ended"),
        Entry::Acted { xid: ended, branch },
        Entry::Commit { xid: ended, branches: vec![branch] },
        saga(running, "running"),
        Entry::Begin { xid: tcc, name: String::new(), timeout_ms: 1_000 },
        Entry::TccWithHeaders(tcc, branch, callback(), headers()),
    ];
    let sample = golden("entries-v6-headers.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let mut image = image(&[Command { at: T0, entries }]);
    image.state.apply(T0 + DAY, Entry::Tick);
    assert_eq!(image.state.saga_outcome("", "ended"), Some(TxStatus::Committed));
    is_read(&golden("snapshot-v6-headers.hex", &image.encode().unwrap()), &image);
}
