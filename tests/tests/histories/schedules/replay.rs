//! Turns a run through the proxy into lists of steps for direct connections.

use super::schedule::{Action, Scope, Step, Transaction};
use super::trace::{Answer, Claim, Event, Trace};
use std::collections::HashSet;

/// The most orders of one run that are replayed.
const MAX_ORDERS: usize = 48;

/// The step that repeats an event. A claim skips the same held rows, and a transaction that was undone rolls back locally.
pub(crate) fn step(trace: &Trace, event: &Event) -> Step {
    let mut step = event.step.clone();
    if trace.is_undone(event.number()) {
        step.transaction.scope = Scope::GlobalRollback;
    }
    if event.answer.is_refusal() {
        step.action = Action::Rollback;
    }
    if let (Action::Run(statement), Some(condition)) = (&mut step.action, unskipped(event)) {
        statement.template = statement.template.replace(" ORDER BY ", &format!(" AND {condition} ORDER BY "));
    }
    step
}

/// For a claim: a condition that excludes the rows which it may skip and did not take.
fn unskipped(event: &Event) -> Option<String> {
    let Claim { held, taken } = event.claim.as_ref()?;
    if matches!(event.answer, Answer::Done { count, .. } if count > taken.len() as u64) {
        return None;
    }
    let (operator, keys): (_, Vec<_>) = match held {
        Some(held) => ("NOT IN", held.iter().filter(|key| !taken.contains(key)).collect()),
        None => ("IN", taken.iter().collect()),
    };
    // No row has the key -1. It keeps the list from being empty.
    Some(format!("id {operator} (-1{})", keys.iter().flat_map(|key| [", ", key]).collect::<String>()))
}

/// The steps as they were sent, including the refused ones. The client rolled back after those.
pub(crate) fn as_sent(events: &[&Event]) -> Vec<Step> {
    let steps = events.iter().flat_map(|Event { step, answer, .. }| {
        let rollback = answer.is_refusal() && !step.commits();
        [Some(step.clone()), rollback.then(|| Step { action: Action::Rollback, ..step.clone() })]
    });
    steps.flatten().collect()
}

/// The steps for one database, where a global transaction is a local one that ends at its decision.
pub(crate) fn in_one_database(steps: &[Step]) -> Vec<Step> {
    let (mut begun, mut changed) = (HashSet::new(), Vec::new());
    for step in steps {
        if step.transaction.scope == Scope::Local {
            changed.push(step.clone());
            continue;
        }
        let transaction = Transaction { autocommit: false, ..step.transaction };
        let mut push = |action| changed.push(Step { id: step.id, transaction, action });
        if begun.insert(transaction.number) {
            push(Action::Begin);
        }
        match &step.action {
            Action::Begin | Action::Commit => {}
            Action::Run(_) | Action::Rollback => push(step.action.clone()),
            Action::Decide => push(Action::Commit),
        }
    }
    changed
}

/// The steps of these events, once for each autocommit statement that woke together with the next step. That step then starts
/// before the statement commits. PostgreSQL chooses its rows by their old versions, waits, and returns the new ones.
pub(crate) fn with_overlaps(trace: &Trace, events: &[&Event]) -> Vec<Vec<Step>> {
    let mut lists = Vec::new();
    for (at, pair) in events.windows(2).enumerate() {
        let woke_together = pair.iter().all(|event| event.waited() && event.end == pair[0].end);
        if woke_together && pair[0].step.transaction.autocommit {
            let mut steps = Vec::from_iter(events.iter().map(|event| step(trace, event)));
            steps[at].transaction.autocommit = false;
            let Step { id, transaction, .. } = steps[at];
            steps.insert(at + 2, Step { id, transaction, action: Action::Commit });
            steps.insert(at, Step { id, transaction, action: Action::Begin });
            lists.push(steps);
        }
    }
    lists
}

/// The orders in which the events may have taken effect, as lists of positions. The likeliest come first.
pub(crate) fn orders(events: &[&Event]) -> Vec<Vec<usize>> {
    // A refused step releases its transaction's locks when it ends.
    let earliest = |event: &Event| if event.answer.is_refusal() { event.end } else { event.start };
    let mut placements: Vec<Vec<usize>> = vec![
        events.iter().map(|event| earliest(event)).collect(),
        events.iter().map(|event| event.end).collect(),
    ];
    // Moves one more event at a time, breadth first.
    let mut next = 0;
    while next < placements.len() && placements.len() < 8 * MAX_ORDERS {
        for (at, event) in events.iter().enumerate() {
            for tick in (event.start..=event.end).rev() {
                let mut moved = placements[next].clone();
                moved[at] = tick;
                if !placements.contains(&moved) {
                    placements.push(moved);
                }
            }
        }
        next += 1;
    }
    let orders = placements.iter().flat_map(|ticks| {
        // Waiters come after the step that starts in their tick, in the order of their arrival or the reverse.
        [false, true].map(|reverse| {
            let mut order: Vec<usize> = (0..events.len()).collect();
            order.sort_by_key(|&at| {
                (ticks[at], ticks[at] != events[at].start, if reverse { events.len() - at } else { at })
            });
            order
        })
    });
    let mut seen = HashSet::new();
    orders.filter(|order| seen.insert(order.clone())).take(MAX_ORDERS).collect()
}

/// The orders in which the transactions run one after another, as lists of positions. None precedes a transaction that
/// had ended before it began. The order of their ends comes first.
pub(crate) fn serial_orders(events: &[&Event]) -> Vec<Vec<usize>> {
    let mut transactions: Vec<Vec<usize>> = Vec::new();
    for (at, event) in events.iter().enumerate() {
        match transactions.iter_mut().find(|own| events[own[0]].number() == event.number()) {
            Some(own) => own.push(at),
            None => transactions.push(vec![at]),
        }
    }
    let last = |own: &[usize]| events[own[own.len() - 1]];
    transactions.sort_by_key(|own| (last(own).end, last(own).waited(), last(own).start));
    let mut orders = vec![Vec::new()];
    for _ in &transactions {
        let longer = orders.iter().flat_map(|order: &Vec<usize>| {
            let left: Vec<_> = transactions.iter().filter(|own| !order.contains(&own[0])).collect();
            let next =
                left.iter().filter(|own| left.iter().all(|other| last(other).end >= events[own[0]].start));
            next.map(|own| [order, &own[..]].concat()).collect::<Vec<_>>()
        });
        orders = longer.take(MAX_ORDERS).collect();
    }
    orders
}
