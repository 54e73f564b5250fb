//! What happened in one run of a schedule. It prints as SQL.

use super::schedule::{Step, TABLES};
use atone_tests::session::Rows;
use std::fmt;

/// Lock timeouts, deadlocks, serialization failures, and statements that Atone cannot protect.
const REFUSALS: [&str; 7] = ["1205", "1213", "1235", "55P03", "40P01", "40001", "0A000"];

#[derive(Clone)]
pub enum Answer {
    Done { count: u64, rows: Rows },
    Error { code: String, message: String },
}

impl Answer {
    /// After such an error the client rolls back, and its transaction must have no effect.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Error { code, .. } if REFUSALS.contains(&code.as_str()))
    }

    pub fn is_deadlock(&self) -> bool {
        matches!(self, Self::Error { code, .. } if code == "1213" || code == "40P01")
    }

    pub fn is_value(&self, value: &str) -> bool {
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
pub struct Event {
    pub step: Step,
    pub sql: String,
    pub start: usize,
    pub end: usize,
    pub answer: Answer,
}

impl Event {
    pub fn waited(&self) -> bool {
        self.end > self.start
    }
}

#[derive(Default)]
pub struct Trace {
    /// In the order of their start.
    pub events: Vec<Event>,
    /// The rows of each table at the end.
    pub tables: Vec<Rows>,
}

impl Trace {
    pub fn event(&self, step: &Step) -> Option<&Event> {
        self.events.iter().find(|event| event.step.id == step.id)
    }

    /// The events of the transaction with this number.
    pub fn of(&self, number: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.step.transaction.number == number)
    }

    pub fn refusals(&self) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(|event| event.answer.is_refusal())
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in &self.events {
            write!(f, "/* {:2} s{} */ {}; -- ", event.start, event.step.transaction.session, event.sql)?;
            if event.step.statement().is_some_and(|statement| statement.prepared) {
                f.write_str("prepared; ")?;
            }
            if event.waited() {
                write!(f, "waits until {}; ", event.end)?;
            }
            writeln!(f, "{}", event.answer)?;
        }
        TABLES
            .iter()
            .zip(&self.tables)
            .try_for_each(|(name, rows)| writeln!(f, "-- {name}: {}", tuples(rows)))
    }
}

fn tuples(rows: &Rows) -> String {
    rows.iter().map(|row| format!("({})", row.join(", "))).collect::<Vec<_>>().join(" ")
}
