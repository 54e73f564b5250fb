//! What happened in one run of a schedule. It prints as SQL.

use super::schedule::{Action, Election, Scope, Step};
use atone_tests::session::Rows;
use std::collections::BTreeMap;
use std::fmt;

/// Lock timeouts, deadlocks and serialization failures.
const LOCK_ERRORS: [&str; 6] = ["1205", "1213", "3572", "55P03", "40P01", "40001"];
/// Statements that Atone cannot protect.
const UNSUPPORTED: [&str; 2] = ["1235", "0A000"];

#[derive(Clone)]
pub(crate) enum Answer {
    Done { count: u64, rows: Rows },
    Error { code: String, message: String },
}

impl Answer {
    /// After such an error the client rolls back, and its transaction must have no effect.
    pub(crate) fn is_refusal(&self) -> bool {
        self.is_lock_error() || self.has_code(&UNSUPPORTED)
    }

    pub(crate) fn is_lock_error(&self) -> bool {
        self.has_code(&LOCK_ERRORS)
    }

    pub(crate) fn is_deadlock(&self) -> bool {
        self.has_code(&["1213", "40P01"])
    }

    pub(crate) fn has_code(&self, codes: &[&str]) -> bool {
        matches!(self, Self::Error { code, .. } if codes.contains(&code.as_str()))
    }

    pub(crate) fn is_value(&self, value: &str) -> bool {
        matches!(self, Self::Done { rows, .. } if *rows == [[value]])
    }
}

/// Errors are compared by code.
impl PartialEq for Answer {
    fn eq(&self, other: &Self) -> bool {
        match self {
            Self::Done { count, rows } => {
                matches!(other, Self::Done { count: c, rows: r } if (c, r) == (count, rows))
            }
            Self::Error { code, .. } => matches!(other, Self::Error { code: other, .. } if other == code),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done { count, rows } if rows.is_empty() => write!(f, "{count} rows"),
            Self::Done { rows, .. } => f.write_str(&tuples(rows)),
            Self::Error { code, message } => write!(f, "error {code}: {message}"),
        }
    }
}

/// A step that ran. Time is counted in ticks: in each, one step starts, and all steps run until they end or wait.
pub(crate) struct Event {
    pub step: Step,
    pub sql: String,
    pub start: usize,
    pub end: usize,
    pub answer: Answer,
    /// Only for a claim with `SKIP LOCKED` through the proxy.
    pub claim: Option<Claim>,
}

/// What a claim with `SKIP LOCKED` met.
pub(crate) struct Claim {
    /// The keys with global locks, which it may skip. `None` if another transaction was open or waited: its row locks and
    /// reservations are not known, so any row may be skipped.
    pub held: Option<Vec<String>>,
    /// The keys that it took, unless a waiter has already overwritten their rows.
    pub taken: Vec<String>,
}

impl Event {
    pub(crate) fn waited(&self) -> bool {
        self.end > self.start
    }

    /// The number of its transaction.
    pub(crate) fn number(&self) -> usize {
        self.step.transaction.number
    }

    pub(crate) fn runs_at(&self, tick: usize) -> bool {
        (self.start..=self.end).contains(&tick)
    }
}

#[derive(Default)]
pub(crate) struct Trace {
    /// In the order of their start.
    pub events: Vec<Event>,
    /// An election, with the tick at whose start it began.
    pub election: Option<(usize, Election)>,
    /// The rows of each table at the end.
    pub tables: BTreeMap<&'static str, Rows>,
}

impl Trace {
    /// The run of this step's statement. A `BEGIN` that was added for a replay shares its id.
    pub(crate) fn event(&self, step: &Step) -> Option<&Event> {
        self.events.iter().find(|event| event.step.id == step.id && event.step.statement().is_some())
    }

    /// The events of the transaction with this number.
    pub(crate) fn of(&self, number: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.number() == number)
    }

    /// Whether this transaction was rolled back, or is going to be.
    pub(crate) fn is_undone(&self, number: usize) -> bool {
        self.of(number).any(|Event { step, answer, .. }| {
            step.transaction.scope == Scope::GlobalRollback
                || step.action == Action::Rollback
                || answer.is_refusal()
        })
    }

    /// Whether a local transaction other than this one has begun and not ended.
    pub(crate) fn has_other_open(&self, number: usize) -> bool {
        let ends = |event: &Event| {
            matches!(event.step.action, Action::Commit | Action::Rollback) || event.answer.is_refusal()
        };
        self.events.iter().any(|event| {
            event.step.action == Action::Begin
                && event.number() != number
                && !self.of(event.number()).any(ends)
        })
    }

    pub(crate) fn refusals(&self) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(|event| event.answer.is_refusal())
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in &self.events {
            if let Some((_, election)) = self.election.filter(|(tick, _)| *tick == event.start) {
                writeln!(f, "-- election: {election:?}")?;
            }
            write!(f, "/* {:2} s{} */ {}; -- ", event.start, event.step.transaction.session, event.sql)?;
            if event.step.statement().is_some_and(|statement| statement.prepared) {
                f.write_str("prepared; ")?;
            }
            if event.waited() {
                write!(f, "waits until {}; ", event.end)?;
            }
            writeln!(f, "{}", event.answer)?;
        }
        self.tables.iter().try_for_each(|(name, rows)| writeln!(f, "-- {name}: {}", tuples(rows)))
    }
}

fn tuples(rows: &Rows) -> String {
    rows.iter().map(|row| format!("({})", row.join(", "))).collect::<Vec<_>>().join(" ")
}
