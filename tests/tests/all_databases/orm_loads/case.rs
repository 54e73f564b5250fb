//! One run of a script beside an undecided change, and what must hold after the change is rolled back.

use super::reader::{Reader, Reply, SqlError};
use super::recording::Script;
use super::tables::{MARKER, Row, SAVED, TABLES, Tables};
use super::writer::{Delay, Writer};
use atone_tests::Result;
use std::fmt;

/// The keys of the first author and the first book. They are never another object, even where a script gets no note of
/// theirs: conditions name them, which loads them, and InnoDB locks that author when one of its books is saved.
const NAMED_KEYS: [&str; 2] = ["101", "201"];

/// The rows that the writer marks.
#[derive(Clone)]
pub(crate) enum Change {
    /// One row that the script loads.
    Loaded(Row),
    /// The rows of the script's tables that it does not load.
    Others(Vec<Row>),
}

impl Change {
    /// One change for each table of which the script loads a row, and one of the other rows.
    pub(crate) fn all_for(script: &Script, rows: &[Row]) -> Vec<Self> {
        let is_loaded = |row: &Row| script.notes.contains(&row.note);
        let last_loaded = |table| rows.iter().rfind(|row| row.table == table && is_loaded(row));
        let mut changes: Vec<Self> =
            TABLES.into_iter().filter_map(last_loaded).cloned().map(Self::Loaded).collect();
        let sql = script.load_sql().concat();
        let is_other = |row: &Row| !is_loaded(row) && !NAMED_KEYS.contains(&row.key.as_str());
        let others = rows.iter().filter(|row| sql.contains(row.table.name) && is_other(row));
        changes.push(Self::Others(others.cloned().collect()));
        changes
    }

    fn rows(&self) -> &[Row] {
        match self {
            Self::Loaded(row) => std::slice::from_ref(row),
            Self::Others(rows) => rows,
        }
    }
}

/// When the writer rolls back, unless the reader waits for it earlier.
#[derive(Clone, Copy)]
pub(crate) enum Rollback {
    BeforeWrite,
    AfterCommit,
}

pub(crate) struct Case<'a> {
    pub script: &'a Script,
    pub change: Change,
    pub rollback: Rollback,
}

pub(crate) enum Outcome {
    Passed,
    Failed(String),
}

/// What the reader has met in one run of the script.
#[derive(Default)]
struct Attempt {
    /// The reply to the load.
    loaded: String,
    /// The index of the step that has waited for the writer.
    waiting_step: Option<usize>,
    error: Option<SqlError>,
    /// The rows that differ from the initial ones afterwards.
    stored: Vec<String>,
}

impl Case<'_> {
    pub(crate) async fn play(
        &self,
        reader: &mut impl Reader,
        writer: &mut Writer,
        tables: &mut Tables,
    ) -> Result<Outcome> {
        writer.mark(self.change.rows()).await?;
        let first = Box::pin(self.attempt(reader, writer, tables)).await?;
        let mut outcome = match &self.change {
            Change::Loaded(row) => self.judge_load_of(row, &first),
            Change::Others(_) => self.judge_undisturbed(&first),
        };
        if first.error.is_some() && matches!(outcome, Outcome::Passed) {
            let retry = Box::pin(self.attempt(reader, writer, tables)).await?;
            if let Outcome::Failed(why) = self.judge_undisturbed(&retry) {
                outcome = Outcome::Failed(format!("in the retry, {why}"));
            }
        }
        tables.restore().await?;
        Ok(outcome)
    }

    /// Runs the script until its end or its first error. The writer has rolled back afterwards.
    async fn attempt(
        &self,
        reader: &mut impl Reader,
        writer: &mut Writer,
        tables: &mut Tables,
    ) -> Result<Attempt> {
        let mut attempt = Attempt::default();
        for (index, step) in self.script.steps.iter().enumerate() {
            if step.is_write() && matches!(self.rollback, Rollback::BeforeWrite) {
                writer.roll_back().await?;
            }
            let (reply, delay) = writer.roll_back_if_awaited(reader.run(step)).await?;
            if delay == Delay::Waited {
                attempt.waiting_step = Some(index);
            }
            match reply {
                Reply::Passed(text) if step.is_load() => attempt.loaded = text,
                Reply::Passed(_) => {}
                Reply::Failed(error) => {
                    attempt.error = Some(error);
                    break;
                }
            }
        }
        writer.roll_back().await?;
        let rows = tables.rows().await?;
        let written = rows.iter().filter(|row| row.note.contains(SAVED) || row.note.contains(MARKER));
        attempt.stored =
            written.map(|row| format!("{} {} = {}", row.table.name, row.key, row.note)).collect();
        Ok(attempt)
    }

    /// Judges an attempt that loads the marked row.
    fn judge_load_of(&self, row: &Row, attempt: &Attempt) -> Outcome {
        if let Some(stored) = attempt.stored.iter().find(|stored| stored.contains(MARKER)) {
            let error = attempt.error.as_ref().map_or("none", |error| &error.code);
            return Outcome::Failed(format!("the undone value is committed: {stored} (error: {error})"));
        }
        if let Some(error) = attempt.error.as_ref().filter(|error| !error.is_retryable()) {
            return Outcome::Failed(format!("error {} is not retryable: {}", error.code, error.message));
        }
        if attempt.loaded.contains(MARKER) {
            return Outcome::Failed("the reader has loaded the undone value".to_owned());
        }
        if !attempt.loaded.contains(&row.note) && !self.skips(row) && attempt.error.is_none() {
            return Outcome::Failed("the reader has not loaded the committed value".to_owned());
        }
        Outcome::Passed
    }

    /// Whether the load passes over this row while it is undecided. The programs name only `job` after `OF`.
    fn skips(&self, row: &Row) -> bool {
        let sql = self.script.load_sql().concat().to_uppercase();
        let is_locked = row.table.name == "job" || !sql.contains(" UPDATE OF ");
        is_locked && sql.contains("SKIP LOCKED")
    }

    /// Judges an attempt that no undecided change concerns.
    fn judge_undisturbed(&self, attempt: &Attempt) -> Outcome {
        // Before images cannot answer a read that locks some of its tables, so that one waits for the others' undecided rows.
        let locks_some_tables = self.script.load_sql().concat().to_uppercase().contains(" UPDATE OF ");
        if let Some(index) = attempt.waiting_step.filter(|index| *index > 0 || !locks_some_tables) {
            return Outcome::Failed(format!("the step '{}' has waited", self.script.steps[index].command));
        }
        if let Some(error) = &attempt.error {
            return Outcome::Failed(format!("the reader has got error {}: {}", error.code, error.message));
        }
        if attempt.loaded.contains(MARKER) {
            return Outcome::Failed("the load has shown the marker".to_owned());
        }
        if attempt.stored.is_empty() {
            return Outcome::Failed("the reader has stored nothing".to_owned());
        }
        if let Some(stored) = attempt.stored.iter().find(|stored| stored.contains(MARKER)) {
            return Outcome::Failed(format!("the undone value is committed: {stored}"));
        }
        Outcome::Passed
    }
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changed = match &self.change {
            Change::Loaded(row) => format!("{} {}", row.table.name, row.key),
            Change::Others(_) => "other rows".to_owned(),
        };
        let moment = match self.rollback {
            Rollback::BeforeWrite => "early",
            Rollback::AfterCommit => "late",
        };
        write!(f, "{}: {changed} undone {moment}", self.script.name)
    }
}
