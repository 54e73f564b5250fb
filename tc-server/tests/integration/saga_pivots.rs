//! The state of a saga whose last two steps have no compensation.

use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::{BranchId, TxStatus, Xid};
use atone_tc_server::state::{Callback, Command, Entry, NewSaga};

/// The entries up to the success of the first `acted` of three steps.
pub(crate) fn saga(format: u8, acted: u64) -> (Xid, Vec<Entry>) {
    let step = |backward: &str| Callback {
        target: "t".into(),
        forward: "/do".into(),
        backward: backward.into(),
        payload: "".into(),
    };
    let (xid, steps) = (Xid::new(T0, 1), ["/undo", "", ""].map(step).to_vec());
    let begin = Entry::Saga(NewSaga {
        xid,
        name: String::new(),
        timeout_ms: 1_000,
        tenant: String::new(),
        id: None,
        steps,
    });
    let acted = (1..=acted).map(|step| Entry::Acted { xid, branch: BranchId::new(step) });
    (xid, [Entry::Upgrade { format }, begin].into_iter().chain(acted).collect())
}

#[test]
fn neither_the_deadline_nor_a_request_rolls_back_from_the_pivot_on() {
    for (format, acted, status) in [
        (6, 0, TxStatus::RollingBack),
        (6, 1, TxStatus::Active),
        (6, 3, TxStatus::Active),
        (5, 1, TxStatus::RollingBack),
    ] {
        let (xid, entries) = saga(format, acted);
        for (at, entry) in [(T0 + 2_000, Entry::Tick), (T0, Entry::Rollback { xid, reason: String::new() })] {
            let mut state = image(&[Command { at: T0, entries: entries.clone() }]).state;
            state.apply(at, entry);
            assert_eq!(state.status(xid).unwrap().0, status, "format {format}, {acted} steps");
            assert_eq!((state.check(), state.due(at)), (Ok(()), false));
        }
    }
}

#[test]
fn a_declined_step_in_version_6_is_read_for_ever() {
    let (xid, mut entries) = saga(6, 2);
    entries.push(Entry::Declined { xid, branch: BranchId::new(3), reason: "HTTP 409".into() });
    let sample = golden("entries-v6-pivot.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    assert_eq!(image.state.blocked_rollbacks().count(), 1);
    is_read(&golden("snapshot-v6-pivot.hex", &image.encode().unwrap()), &image);
}
