//! Judges a run through the proxy by replaying its steps on direct connections.
//!
//! The proxy may make a step wait where the server alone would not. So a step that waited may take effect at any tick
//! from its start to its end, and the run is right if one such order gives the same answers and rows.

use super::executor::Route;
use super::fixture::Fixture;
use super::schedule::{Action, Schedule, Scope, Step};
use super::trace::{Answer, Event, Trace};
use std::collections::HashSet;

/// The most replays of one run.
const MAX_ORDERS: usize = 64;
/// A difference that a race in the server can explain counts if it shows in this many runs.
const RACY_RUNS: usize = 3;
/// The position of the column `w`.
const WRITER: usize = 2;

pub enum Verdict {
    Equal,
    /// The replay could not keep the order, because a write scanned and locked more rows than its image query. The
    /// transactions give the same answers and rows one after another, in the order in which they ended.
    EqualSerially,
    /// Equal but for the victim of a deadlock or serialization failure that direct connections have too.
    Conflict,
    /// Equal but for a transaction that failed with this error and changed nothing.
    Refused(String),
    /// A statement may have read rows that were undone later, as the default isolation allows. No replay is exact
    /// then, so only the decisions and the rows' writers were checked.
    ReadUndecided,
    /// The replay ran into a deadlock that the proxy's order of locks avoided. It was checked like the previous.
    DirectDeadlock,
    /// It differed in a run with a race in the server, and not when it was repeated.
    Raced,
    /// With the report.
    Different(String),
}

impl Verdict {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::EqualSerially => "equal serially",
            Self::Conflict => "conflict as directly",
            Self::Refused(_) => "refused",
            Self::ReadUndecided => "read undecided rows",
            Self::DirectDeadlock => "deadlock only directly",
            Self::Raced => "raced",
            Self::Different(_) => "different",
        }
    }
}

struct Difference {
    detail: String,
    racy: bool,
}

pub async fn check(fixture: &mut Fixture, schedule: &Schedule) -> (Trace, Verdict) {
    let mut runs = 0;
    loop {
        runs += 1;
        let trace = fixture.run(Route::Proxy, schedule, schedule.steps.clone()).await;
        let verdict = match judge(fixture, schedule, &trace).await {
            Ok(verdict) if runs == 1 => verdict,
            Ok(_) => Verdict::Raced,
            Err(difference) if difference.racy && runs < RACY_RUNS => continue,
            Err(Difference { detail, .. }) => {
                Verdict::Different(format!("{}\n-- Through the proxy:\n{trace}{detail}", schedule.preamble()))
            }
        };
        return (trace, verdict);
    }
}

async fn judge(fixture: &mut Fixture, schedule: &Schedule, trace: &Trace) -> Result<Verdict, Difference> {
    check_decisions(trace).map_err(|detail| Difference { detail, racy: false })?;
    if schedule.acyclic && trace.refusals().next().is_some() {
        return Err(Difference { detail: "-- A lock error without a cycle.".to_owned(), racy: false });
    }
    let events: Vec<&Event> =
        trace.events.iter().filter(|event| event.step.action != Action::Decide).collect();
    let verdict = match find_replay(fixture, schedule, trace, &events).await {
        Ok(verdict) => verdict,
        Err(_) if !schedule.acyclic && may_read_undecided(trace) => Verdict::ReadUndecided,
        Err(difference) => return Err(difference),
    };
    let Some(refusal) = trace.refusals().last() else { return Ok(verdict) };
    // Do direct connections fail too, if the refused steps are sent?
    let mut steps: Vec<Step> = events.iter().map(|event| event.step.clone()).collect();
    for event in trace.refusals().filter(|event| !event.step.commits()) {
        let at = steps.iter().position(|step| step.id == event.step.id).expect("the step ran");
        steps.insert(at + 1, Step { action: Action::Rollback, ..event.step.clone() });
    }
    let direct = fixture.run(Route::Direct, schedule, steps).await;
    Ok(if direct.refusals().count() >= trace.refusals().count() {
        Verdict::Conflict
    } else {
        Verdict::Refused(format!("{}: {}", refusal.sql, refusal.answer))
    })
}

/// Every decision succeeds, and no row remains of a transaction that was refused or rolled back.
fn check_decisions(trace: &Trace) -> Result<(), String> {
    for Event { step, answer, .. } in &trace.events {
        let number = step.transaction.number;
        if step.action == Action::Decide && !answer.is_value("committed") && !answer.is_value("rolled_back") {
            return Err(format!("-- The decision of transaction {number} failed."));
        }
        let undone = answer.is_refusal() || answer.is_value("rolled_back");
        if undone && trace.tables.iter().flatten().any(|row| row[WRITER] == number.to_string()) {
            return Err(format!("-- A row with w = {number} outlived its transaction's rollback."));
        }
    }
    Ok(())
}

async fn find_replay(
    fixture: &mut Fixture,
    schedule: &Schedule,
    trace: &Trace,
    events: &[&Event],
) -> Result<Verdict, Difference> {
    let mut replay = async |order: Vec<usize>| {
        let steps = order.iter().map(|at| {
            let Event { step, answer, .. } = events[*at];
            if answer.is_refusal() { Step { action: Action::Rollback, ..step.clone() } } else { step.clone() }
        });
        let direct = fixture.run(Route::Direct, schedule, steps.collect()).await;
        let same = |event: &&Event| {
            event.answer.is_refusal()
                || direct.event(&event.step).is_some_and(|other| other.answer == event.answer)
        };
        if direct.tables == trace.tables && events.iter().all(same) { Ok(()) } else { Err(direct) }
    };
    let mut first = None;
    for order in orders(events) {
        let Err(direct) = replay(order).await else { return Ok(Verdict::Equal) };
        first.get_or_insert(direct);
    }
    let direct = first.expect("there is an order");
    if direct.events.iter().any(|event| event.answer.is_deadlock()) {
        return Ok(Verdict::DirectDeadlock);
    }
    if events.iter().any(|event| !event.waited() && direct.event(&event.step).is_some_and(Event::waited)) {
        let mut serial: Vec<usize> = (0..events.len()).collect();
        serial.sort_by_key(|at| {
            let last = events
                .iter()
                .rfind(|event| event.step.transaction.number == events[*at].step.transaction.number);
            last.map(|last| (last.end, last.waited(), last.start))
        });
        if replay(serial).await.is_ok() {
            return Ok(Verdict::EqualSerially);
        }
    }
    Err(Difference { racy: is_racy(events, &direct), detail: format!("-- Directly:\n{direct}") })
}

/// The orders in which the events may have taken effect, as lists of positions. The likeliest come first.
fn orders(events: &[&Event]) -> Vec<Vec<usize>> {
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

/// Whether the server may answer the same steps differently. Two waiters can wake together. InnoDB's gap locks depend on
/// when it purges deleted rows, so a step may wait in one run only.
fn is_racy(events: &[&Event], direct: &Trace) -> bool {
    events.iter().any(|event| {
        if event.waited() {
            events.iter().any(|other| other.waited() && (event.start + 1..event.end).contains(&other.start))
        } else {
            direct.event(&event.step).is_some_and(Event::waited)
        }
    })
}

/// Whether a statement ran between another transaction's local commit and the end of its undo.
fn may_read_undecided(trace: &Trace) -> bool {
    let undone =
        |event: &&Event| event.step.transaction.scope == Scope::GlobalRollback && event.step.commits();
    trace.events.iter().filter(undone).any(|commit| {
        let number = commit.step.transaction.number;
        let undone_at = trace.of(number).last().map_or(commit.end, |decision| decision.end);
        trace.events.iter().any(|event| {
            let overlaps = event.start <= undone_at && event.end >= commit.end;
            overlaps && event.step.transaction.number != number && !is_isolated(trace, event)
        })
    })
}

/// Whether the step cannot have shown undecided rows. An insert-if-absent that commits has waited for their holder,
/// but a later statement may use its snapshot.
fn is_isolated(trace: &Trace, event: &Event) -> bool {
    let Some(statement) = event.step.statement() else { return true };
    let mut rest = trace.of(event.step.transaction.number).filter(|other| other.start >= event.start);
    let succeeds = |other: &Event| matches!(other.answer, Answer::Done { .. });
    event.answer.is_refusal()
        || statement.inserts_if_absent
            && rest.all(|other| {
                succeeds(other) && other.step.statement().is_none_or(|later| later.inserts_if_absent)
            })
}
