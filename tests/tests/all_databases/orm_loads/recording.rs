//! The statements that an ORM sends for each step of its program, and their text form in `tests/orms/recordings`.

use atone_tests::{Context, Failure, Result};
use std::fmt;
use std::str::FromStr;

const HEADER: &str =
    "# Recorded from the ORM. ../README.md describes the format, and how to record it again.";

#[derive(Default)]
pub(crate) struct Recording {
    /// The `SET` statements with which the program starts its session.
    pub settings: Vec<Statement>,
    pub scripts: Vec<Script>,
}

/// A load, a write of what it has got, and their commits.
#[derive(Default)]
pub(crate) struct Script {
    pub name: String,
    /// The notes that the load gets while nothing is undecided.
    pub notes: String,
    /// The first step is the load.
    pub steps: Vec<Step>,
}

pub(crate) struct Step {
    /// The line that the program gets.
    pub command: String,
    pub statements: Vec<Statement>,
}

#[derive(Clone)]
pub(crate) struct Statement {
    pub sql: String,
    /// The binding of a prepared statement. A statement without one is sent as text.
    pub binding: Option<Binding>,
}

#[derive(Clone, Default)]
pub(crate) struct Binding {
    /// The parameters, in the notation of `atone_tests::mysql::command`.
    pub values: Vec<String>,
    /// On PostgreSQL, the OIDs that the driver declares for the parameters.
    pub types: Vec<u32>,
    /// On PostgreSQL, the formats of the result's columns.
    pub result_formats: Vec<i16>,
}

impl Script {
    /// The text of the load's queries.
    pub(crate) fn load_sql(&self) -> Vec<&str> {
        let texts = self.steps[0].statements.iter().map(|statement| statement.sql.as_str());
        texts.filter(|sql| sql.to_uppercase().contains("SELECT")).collect()
    }
}

impl Step {
    pub(crate) fn new(command: &str) -> Self {
        Self { command: command.to_owned(), statements: Vec::new() }
    }

    pub(crate) fn is_load(&self) -> bool {
        self.command.starts_with("load ")
    }

    pub(crate) fn is_write(&self) -> bool {
        !self.is_load() && self.command != "commit"
    }
}

impl fmt::Display for Recording {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        for statement in &self.settings {
            write!(f, "{statement}")?;
        }
        for script in &self.scripts {
            writeln!(f, "\nscript {}\n  notes {}", script.name, script.notes)?;
            for step in &script.steps {
                writeln!(f, "  step {}", step.command)?;
                for statement in &step.statements {
                    write!(f, "{statement}")?;
                }
            }
        }
        Ok(())
    }
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(binding) = &self.binding else {
            return writeln!(f, "    query {}", self.sql);
        };
        writeln!(f, "    execute {}", self.sql)?;
        write_list(f, "values", &binding.values)?;
        write_list(f, "types", &binding.types)?;
        write_list(f, "formats", &binding.result_formats)
    }
}

fn write_list(f: &mut fmt::Formatter<'_>, keyword: &str, items: &[impl ToString]) -> fmt::Result {
    if items.is_empty() {
        return Ok(());
    }
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    writeln!(f, "      {keyword} {}", items.join(" | "))
}

fn parse_list<T: FromStr<Err: fmt::Display>>(text: &str) -> Result<Vec<T>> {
    text.split(" | ").map(|item| item.parse().or_fail(item)).collect()
}

impl Recording {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut recording = Self::default();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            recording.add_line(line.trim_start()).or_fail(line)?;
        }
        Ok(recording)
    }

    fn add_line(&mut self, line: &str) -> Result<()> {
        let (keyword, rest) = line.split_once(' ').or_fail("the line has only a keyword")?;
        let text = rest.to_owned();
        match keyword {
            "script" => self.scripts.push(Script { name: text, ..Script::default() }),
            "notes" => self.last_script()?.notes = text,
            "step" => self.last_script()?.steps.push(Step::new(rest)),
            "query" => self.last_statements()?.push(Statement { sql: text, binding: None }),
            "execute" => {
                self.last_statements()?.push(Statement { sql: text, binding: Some(Binding::default()) })
            }
            "values" => self.last_binding()?.values = parse_list(rest)?,
            "types" => self.last_binding()?.types = parse_list(rest)?,
            "formats" => self.last_binding()?.result_formats = parse_list(rest)?,
            _ => return Err(Failure::new("the keyword is unknown")),
        }
        Ok(())
    }

    fn last_script(&mut self) -> Result<&mut Script> {
        self.scripts.last_mut().or_fail("no script has begun")
    }

    fn last_statements(&mut self) -> Result<&mut Vec<Statement>> {
        match self.scripts.last_mut() {
            Some(script) => Ok(&mut script.steps.last_mut().or_fail("no step has begun")?.statements),
            None => Ok(&mut self.settings),
        }
    }

    fn last_binding(&mut self) -> Result<&mut Binding> {
        let statement = self.last_statements()?.last_mut();
        statement
            .and_then(|statement| statement.binding.as_mut())
            .or_fail("no prepared statement precedes it")
    }
}
