//! The invariants of TCC branches, sagas and messages, checked on the operations that the service has recorded.

use crate::client::{Attempt, Seen, Work};
use crate::report::{Rule, Violation};
use std::collections::BTreeMap;

/// For each attempt, its operations by their number.
pub(crate) type Effects = BTreeMap<String, BTreeMap<u64, String>>;

/// `is_committed` says whether a transfer or a post is in the ledger.
pub(crate) fn check(
    attempts: &[Attempt],
    effects: &Effects,
    is_committed: impl Fn(&str) -> bool,
) -> Vec<Violation> {
    let (mut violations, none) = (Vec::new(), BTreeMap::new());
    // For each key, the number of its latest acknowledged message.
    let mut latest: BTreeMap<&str, u64> = BTreeMap::new();
    for attempt in attempts {
        let Attempt { id, seen, work, message_key } = attempt;
        let (committed, all) = (is_committed(id), effects.get(id).unwrap_or(&none));
        let (messages, calls): (Vec<_>, Vec<_>) = all.iter().partition(|(_, what)| *what == "message");
        let calls: Vec<&str> = calls.into_iter().map(|(_, what)| what.as_str()).collect();
        let mut violate = |rule, what: String| violations.push(Violation(rule, format!("{id} {what}")));
        match *work {
            Work::Transfer { tcc: true, .. } if !is_decided_tcc(&calls, committed) => {
                violate(Rule::Tcc, format!("ran {calls:?}; committed: {committed}"));
            }
            Work::Saga { steps, declines } if !is_finished_saga(&calls, steps, declines, *seen) => {
                violate(Rule::Saga, format!("of {steps} steps ran {calls:?}; its client saw {seen:?}"));
            }
            Work::Transfer { .. } | Work::Saga { .. } | Work::Post => {}
        }
        if messages.len() != usize::from(committed && message_key.is_some()) {
            violate(Rule::Message, format!("delivered {} messages; committed: {committed}", messages.len()));
        }
        // One client uses a key, so its acknowledged transactions do not overlap. The exception is an XA branch, which
        // can stay prepared after the acknowledgement while its database is down.
        if let (Seen::Committed, Some(key), [(number, _)]) = (seen, message_key, &messages[..]) {
            if latest.get(key.as_str()).is_some_and(|before| before > number) {
                violate(Rule::Message, format!("overtook an older message with the key {key}"));
            }
            if !matches!(work, Work::Transfer { xa: true, .. }) {
                latest.insert(key, **number);
            }
        }
    }
    violations
}

fn is_decided_tcc(calls: &[&str], committed: bool) -> bool {
    if committed { calls == ["try", "confirm"] } else { calls.is_empty() || calls == ["try", "cancel"] }
}

/// Whether it is whole or compensated in reverse order, as its client saw it.
fn is_finished_saga(calls: &[&str], steps: usize, declines: bool, seen: Seen) -> bool {
    let actions = |count| (1..=count).map(|step| format!("action{step}"));
    let compensations = (1..=calls.len() / 2).rev().map(|step| format!("compensate{step}"));
    let whole = actions(steps).eq(calls.iter().copied()) && !declines;
    let compensated = actions(calls.len() / 2).chain(compensations).eq(calls.iter().copied());
    match seen {
        Seen::Committed => whole,
        Seen::RolledBack => compensated,
        Seen::Nothing => whole || compensated,
    }
}
