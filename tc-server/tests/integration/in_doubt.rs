//! The state of a transaction that was undecided when its cluster was rebuilt.

use crate::saga_pivots::saga;
use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::TxStatus;
use atone_tc_server::state::{Command, Entry};

#[test]
fn only_an_operator_ends_the_doubt() {
    let ((xid, mut entries), later) = (saga(6, 0), T0 + 86_400_000);
    entries.push(Entry::Rebuilt);
    let image = image(&[Command { at: T0, entries }]);
    is_read(&golden("snapshot-v6-in-doubt.hex", &image.encode().unwrap()), &image);
    let decide = |commit| Entry::Decide { xid, commit, by: "dba".into(), reason: "checked".into() };
    let new = vec![Entry::Rebuilt, decide(true)];
    let sample = golden("entries-v6-in-doubt.hex", &postcard::to_stdvec(&new).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), new);
    for (commit, status) in [(true, TxStatus::Active), (false, TxStatus::RollingBack)] {
        let mut state = image.state.clone();
        for entry in [
            Entry::Tick,
            Entry::RollbackOnly { xid, reason: "lost".into() },
            Entry::Rollback { xid, reason: "asked".into() },
        ] {
            state.apply(later, entry);
            assert!(
                state.is_in_doubt(xid)
                    && state.transaction(xid).unwrap().steps().is_empty()
                    && !state.due(later)
            );
        }
        state.apply(later, decide(commit));
        let tx = state.transaction(xid).unwrap();
        assert_eq!(
            (tx.status(), tx.steps().len(), &tx.rollback_only, state.check()),
            (status, 1, &None, Ok(()))
        );
    }
}
