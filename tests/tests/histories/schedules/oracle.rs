//! Judges a run through the proxy by replaying its committed transactions on direct connections. Each write's count, each
//! read's rows and the final tables must be equal.
//!
//! The proxy may make a step wait where the server alone would not. So a step that waited may take effect at any tick
//! from its start to its end, and the run is right if one such order gives the same answers and rows.

use super::executor::Route;
use super::fixture::Fixture;
use super::replay;
use super::schedule::{Action, Reads, Schedule, Scope, Step};
use super::trace::{Answer, Event, Trace};
use atone_tests::servers::Kind;

/// A needless lock error or wait that a race can explain counts if it shows in this many runs. Different rows count at once.
const RACY_RUNS: usize = 3;
/// The position of the column `w`.
const WRITER: usize = 2;

pub(crate) enum ReplayVerdict {
    Equal,
    /// The replay could not keep the order, because of locks or a deadlock that the proxy's run did not meet. The
    /// transactions give the same answers and rows one after another.
    EqualSerially,
    /// Equal but for a lock error that direct connections have too.
    Conflict,
    /// Equal but for the victim of a cycle that only global locks or an undo close.
    Cycle,
    /// Equal but for a transaction that failed because its session had read a change that was then undone.
    UndoneRead,
    /// Equal but for a serialization failure on PostgreSQL, whose snapshot had fixed undecided rows.
    OldSnapshot,
    /// Equal but for a lock error on a value of an index with an expression or a condition, which nobody had reserved.
    UnreservedValue,
    /// Equal but for a transaction that failed with this error and changed nothing.
    Refused(String),
    /// Equal but for a needless lock error or wait in a run with a race, which a repetition did not have.
    Raced,
    /// With the report.
    Failed(Failure, String),
}

impl ReplayVerdict {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::EqualSerially => "equal serially",
            Self::Conflict => "conflict as directly",
            Self::Cycle => "true cycle",
            Self::UndoneRead => "undone read",
            Self::OldSnapshot => "old snapshot",
            Self::UnreservedValue => "unreserved value",
            Self::Refused(_) => "refused",
            Self::Raced => "raced",
            Self::Failed(Failure::Decision, _) => "failed decision",
            Self::Failed(Failure::Different, _) => "different",
            Self::Failed(Failure::LockError, _) => "needless lock error",
            Self::Failed(Failure::Wait, _) => "needless wait",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A decision failed, or a row outlived its rollback.
    Decision,
    /// No replay gives the same answers and rows.
    Different,
    /// A lock error that one database does not have, without a true cycle.
    LockError,
    /// A claim with `SKIP LOCKED` waited for a global lock.
    Wait,
}

pub(crate) struct Finding {
    pub failure: Failure,
    pub detail: String,
    racy: bool,
}

pub(crate) async fn check(fixture: &mut Fixture, schedule: &Schedule) -> (Trace, ReplayVerdict) {
    let mut runs = 0;
    loop {
        runs += 1;
        let trace = fixture.run(Route::Proxy, schedule, schedule.steps.clone()).await;
        let verdict = match judge(fixture, schedule, &trace).await {
            Ok(verdict) if runs == 1 => verdict,
            Ok(_) => ReplayVerdict::Raced,
            Err(finding) if finding.racy && runs < RACY_RUNS => continue,
            Err(Finding { failure, detail, .. }) => ReplayVerdict::Failed(
                failure,
                format!("{}\n-- Through the proxy:\n{trace}{detail}", schedule.preamble()),
            ),
        };
        return (trace, verdict);
    }
}

pub(crate) async fn judge(
    fixture: &mut Fixture,
    schedule: &Schedule,
    trace: &Trace,
) -> Result<ReplayVerdict, Finding> {
    check_decisions(trace).map_err(|detail| Finding { failure: Failure::Decision, detail, racy: false })?;
    let mut verdict = find_replay(fixture, schedule, trace).await?;
    let met_only_global_locks =
        |event: &&Event| event.claim.as_ref().is_some_and(|claim| claim.held.is_some());
    if let Some(claim) = trace.events.iter().filter(met_only_global_locks).find(|event| event.waited()) {
        let detail = format!("-- Step {} waits despite SKIP LOCKED.\n", claim.start);
        // A claim that waits for a leader on a busy machine looks the same.
        return Err(Finding { failure: Failure::Wait, detail, racy: trace.election.is_some() });
    }
    let lock_errors = trace.events.iter().any(|event| event.answer.is_lock_error());
    let conflict = lock_errors && conflicts_directly(fixture, schedule, trace).await;
    for refusal in trace.refusals() {
        let error = format!("{}: {}", refusal.sql, refusal.answer);
        verdict = if !refusal.answer.is_lock_error() {
            ReplayVerdict::Refused(error)
        } else if follows_undone_read(trace, refusal) {
            ReplayVerdict::UndoneRead
        } else if conflict {
            ReplayVerdict::Conflict
        } else if is_in_cycle(fixture.kind, trace, refusal) {
            ReplayVerdict::Cycle
        } else if has_old_snapshot(schedule, trace, refusal) {
            ReplayVerdict::OldSnapshot
        } else if has_met_unreserved_value(schedule, trace, refusal) {
            ReplayVerdict::UnreservedValue
        } else if schedule.strict {
            let detail =
                format!("-- One database has no lock error, and step {} is in no cycle.\n", refusal.start);
            let racy = has_rival_waiters(trace) || has_waited_through_election(trace, refusal);
            return Err(Finding { failure: Failure::LockError, detail, racy });
        } else {
            ReplayVerdict::Refused(error)
        };
    }
    Ok(verdict)
}

/// Judges only the answers and rows. Any statement or commit may have waited, or got a lock error or a refusal.
pub(crate) async fn judge_rows(
    fixture: &mut Fixture,
    schedule: &Schedule,
    trace: &Trace,
) -> Result<(), String> {
    check_undone_rows(trace)?;
    find_replay(fixture, schedule, trace).await.map(drop).map_err(|finding| finding.detail)
}

/// Every decision succeeds and takes effect, unless one of the documented causes refuses a commit.
fn check_decisions(trace: &Trace) -> Result<(), String> {
    for event in &trace.events {
        let Event { step, answer, .. } = event;
        let number = step.transaction.number;
        let is_decided = answer.is_value("committed") || answer.is_value("rolled_back");
        if step.action != Action::Decide || is_decided {
            continue;
        }
        let has_cause = is_refused_after_election(trace, step, answer)
            || has_lost_writes(trace, event)
            || follows_undone_read(trace, event)
            || is_reader_in_cycle(trace, event);
        if !has_cause {
            return Err(format!("-- The decision of transaction {number} failed.\n"));
        }
    }
    check_undone_rows(trace)
}

/// No row remains of a transaction that was refused or rolled back.
fn check_undone_rows(trace: &Trace) -> Result<(), String> {
    for number in trace.events.iter().map(Event::number) {
        if trace.is_undone(number)
            && trace.tables.values().flatten().any(|row| row[WRITER] == number.to_string())
        {
            return Err(format!("-- A row with w = {number} outlived its transaction's rollback.\n"));
        }
    }
    Ok(())
}

/// Whether a commit was refused because an error had rolled the transaction's only branch back, as PostgreSQL's errors do. A new
/// leader cannot know that no commit was waiting for that branch.
fn is_refused_after_election(trace: &Trace, decision: &Step, answer: &Answer) -> bool {
    let has_failed =
        |event: &Event| event.step.statement().is_some() && event.answer.has_code(&["23505", "23503"]);
    trace.election.is_some()
        && !decision.transaction.autocommit
        && answer.has_code(&["25006"])
        && trace.of(decision.transaction.number).any(has_failed)
}

/// Whether a commit was refused because PostgreSQL had answered `COMMIT` with `ROLLBACK`, after a write and then an error.
fn has_lost_writes(trace: &Trace, decision: &Event) -> bool {
    let own = || trace.of(decision.number());
    let Some(error) = own().find(|event| matches!(event.answer, Answer::Error { .. })) else { return false };
    let is_earlier_write = |event: &Event| {
        event.start < error.start
            && event.step.statement().is_some_and(|statement| statement.reads == Reads::Locked)
    };
    decision.answer.has_code(&["25006"])
        && error.step.statement().is_some()
        && own().any(is_earlier_write)
        && own().any(|event| event.step.action == Action::Commit)
}

async fn find_replay(
    fixture: &mut Fixture,
    schedule: &Schedule,
    trace: &Trace,
) -> Result<ReplayVerdict, Finding> {
    let all: Vec<&Event> = trace.events.iter().filter(|event| event.step.action != Action::Decide).collect();
    let commits = |event: &&Event| !trace.is_undone(event.number());
    let committed: Vec<&Event> = all.iter().copied().filter(commits).collect();
    let compared = |event: &&&Event| event.step.statement().is_some() && !is_dirty_read(trace, event);
    let steps = |events: &[&Event], order: Vec<usize>| -> Vec<Step> {
        order.into_iter().map(|at| replay::step(trace, events[at])).collect()
    };
    let mut candidates: Vec<_> =
        replay::orders(&committed).into_iter().map(|order| steps(&committed, order)).collect();
    // In one database too, a transaction that rolls back can stop a statement halfway, while others change its rows.
    if all.len() > committed.len() && committed.iter().any(|event| event.waited()) {
        candidates.extend(replay::orders(&all).into_iter().map(|order| steps(&all, order)));
    }
    // And there, the rows of a global transaction appear only with its decision.
    let decided: Vec<&Event> = trace.events.iter().filter(commits).collect();
    if decided.len() > committed.len() {
        candidates.extend(
            replay::orders(&decided)
                .into_iter()
                .map(|order| replay::in_one_database(&steps(&decided, order))),
        );
    }
    for order in replay::orders(&committed) {
        let events = Vec::from_iter(order.into_iter().map(|at| committed[at]));
        candidates.extend(replay::with_overlaps(trace, &events));
    }
    let mut run = async |steps| {
        let direct = fixture.run(Route::Direct, schedule, steps).await;
        let same =
            |event: &&Event| direct.event(&event.step).is_some_and(|other| other.answer == event.answer);
        if direct.tables == trace.tables && committed.iter().filter(compared).all(same) {
            Ok(())
        } else {
            Err(direct)
        }
    };
    let mut first = None;
    for steps in candidates {
        let Err(direct) = run(steps).await else { return Ok(ReplayVerdict::Equal) };
        first.get_or_insert(direct);
    }
    let direct = first.expect("there is an order");
    let waits_only_directly =
        committed.iter().any(|event| !event.waited() && direct.event(&event.step).is_some_and(Event::waited));
    // A claim does not wait for the replay's further locks, but skips their rows.
    let claims = committed.iter().any(|event| event.claim.is_some());
    // A replay with a deadlock has lost a transaction, so it says nothing about the rows. A serial one cannot deadlock.
    let has_deadlock = direct.events.iter().any(|event| event.answer.is_deadlock());
    let out_of_order = claims || waits_only_directly || has_deadlock;
    if out_of_order {
        for order in replay::serial_orders(&committed) {
            if run(steps(&committed, order)).await.is_ok() {
                return Ok(ReplayVerdict::EqualSerially);
            }
        }
    }
    Err(Finding {
        failure: Failure::Different,
        racy: false,
        detail: format!("-- The committed transactions, directly:\n{direct}"),
    })
}

/// Whether the same steps get a lock error on direct connections, where global transactions end at their decisions or at
/// their local commits.
async fn conflicts_directly(fixture: &mut Fixture, schedule: &Schedule, trace: &Trace) -> bool {
    let mut candidates = vec![replay::in_one_database(&schedule.steps)];
    let mut events: Vec<&Event> = trace.events.iter().collect();
    for by_end in [false, true] {
        if by_end {
            events.sort_by_key(|event| (event.end, event.waited()));
        }
        let mut steps = replay::as_sent(&events);
        candidates.push(replay::in_one_database(&steps));
        steps.retain(|step| step.action != Action::Decide);
        candidates.push(steps);
    }
    events = trace.events.iter().filter(|event| event.step.action != Action::Decide).collect();
    for order in replay::orders(&events) {
        candidates.push(replay::as_sent(&order.into_iter().map(|at| events[at]).collect::<Vec<_>>()));
    }
    for steps in candidates {
        if fixture.run(Route::Direct, schedule, steps).await.refusals().next().is_some() {
            return true;
        }
    }
    false
}

/// Whether the victim of a deadlock held locks from an earlier statement, and so did another transaction that waited then.
/// On MySQL and MariaDB that can be an undo, which needs the rows and gaps that the earlier statement has scanned.
fn is_in_cycle(kind: Kind, trace: &Trace, victim: &Event) -> bool {
    let waits = |other: &Event| match other.step.action {
        Action::Decide => {
            let keeps_row_locks = !victim.step.transaction.autocommit && !kind.is_postgres();
            keeps_row_locks && trace.is_undone(other.number())
        }
        Action::Begin | Action::Run(_) | Action::Commit | Action::Rollback => follows_statement(trace, other),
    };
    let mut others = trace.events.iter().filter(|other| other.number() != victim.number());
    victim.answer.is_deadlock()
        && victim.step.statement().is_some()
        && follows_statement(trace, victim)
        && others.any(|other| other.runs_at(victim.end) && waits(other))
}

/// Whether it failed on PostgreSQL because an earlier statement took its snapshot before an undo.
fn has_old_snapshot(schedule: &Schedule, trace: &Trace, event: &Event) -> bool {
    let transaction = event.step.transaction;
    event.answer.has_code(&["40001"])
        && schedule.levels[transaction.session] == "REPEATABLE READ"
        && !transaction.autocommit
        && follows_statement(trace, event)
        && overlaps_undone_branch(trace, event)
}

/// Whether its transaction has waited in the database for a value that another had taken or freed in a local transaction that was
/// still open. The proxy computes such values only once their table has undecided rows.
fn has_met_unreserved_value(schedule: &Schedule, trace: &Trace, refusal: &Event) -> bool {
    let is_open_at = |tick: usize, begin: &Event| {
        let commit = trace.of(begin.number()).find(|event| event.step.commits());
        begin.step.action == Action::Begin
            && begin.start < tick
            && commit.is_some_and(|commit| tick < commit.start)
    };
    let meets_open_transaction = |own: &Event| {
        own.waited()
            && trace.events.iter().any(|other| other.number() != own.number() && is_open_at(own.start, other))
    };
    ["by_expression", "partial"].contains(&schedule.tables[0])
        && trace.of(refusal.number()).any(meets_open_transaction)
        && overlaps_undone_branch(trace, refusal)
}

/// The plain reads that the event's session has run before it. A save also depends on the reads of an earlier transaction.
fn earlier_plain_reads<'a>(trace: &'a Trace, event: &'a Event) -> impl Iterator<Item = &'a Event> {
    trace.events.iter().filter(|read| {
        read.step.transaction.session == event.step.transaction.session
            && read.start < event.start
            && read.step.statement().is_some_and(|statement| statement.reads == Reads::Plain)
    })
}

/// Whether it has the error of a reader whose writer has rolled back, and its session has read during such a change.
fn follows_undone_read(trace: &Trace, event: &Event) -> bool {
    event.answer.has_code(&["1213", "40001"])
        && earlier_plain_reads(trace, event).any(|read| overlaps_undone_branch(trace, read))
}

/// Whether a reader's commit was the deadlock victim, while another global transaction was waiting.
fn is_reader_in_cycle(trace: &Trace, commit: &Event) -> bool {
    let is_waiting_writer = |other: &Event| {
        other.number() != commit.number()
            && other.step.transaction.scope != Scope::Local
            && other.runs_at(commit.end)
    };
    commit.answer.has_code(&["1213", "40001", "40P01"])
        && earlier_plain_reads(trace, commit).next().is_some()
        && trace.events.iter().any(is_waiting_writer)
}

/// Whether it is a plain read beside rows that were undone later. A replay cannot place it, so `undecided::reads` and `ledger` check those.
fn is_dirty_read(trace: &Trace, event: &Event) -> bool {
    event.step.statement().is_some_and(|statement| statement.reads == Reads::Plain)
        && overlaps_undone_branch(trace, event)
}

/// Whether a branch was between its local commit and its undo at some time from the event's `BEGIN` to its end.
fn overlaps_undone_branch(trace: &Trace, event: &Event) -> bool {
    let begin = trace.of(event.number()).next().map_or(event.start, |first| first.start);
    trace.events.iter().any(|commit| {
        let number = commit.number();
        let undone = commit.step.transaction.scope != Scope::Local && trace.is_undone(number);
        let undone_at = trace.of(number).last().map_or(commit.end, |decision| decision.end);
        undone && commit.step.commits() && commit.end <= event.end && begin <= undone_at
    })
}

/// Whether its transaction has run a statement before it.
fn follows_statement(trace: &Trace, event: &Event) -> bool {
    trace.of(event.number()).any(|earlier| earlier.start < event.start && earlier.step.statement().is_some())
}

/// Whether its transaction was waiting when the election began. A new leader has no queues. The waiter keeps its place only if the
/// holder's proxy reaches that leader before its own does.
fn has_waited_through_election(trace: &Trace, refusal: &Event) -> bool {
    let Some((tick, _)) = trace.election else { return false };
    trace.of(refusal.number()).any(|event| event.waited() && event.runs_at(tick))
}

/// Whether two steps waited at once. They can wake together, and the server may then serve either first.
fn has_rival_waiters(trace: &Trace) -> bool {
    let waiters =
        || trace.events.iter().filter(|event| event.waited() && event.step.action != Action::Decide);
    waiters().any(|event| waiters().any(|other| (event.start + 1..event.end).contains(&other.start)))
}
