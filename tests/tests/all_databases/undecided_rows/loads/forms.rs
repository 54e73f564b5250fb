//! The forms of a scenario: all that must not change its result.

use super::wrapping::Wrapping;
use atone_tests::servers::Kind;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Form {
    /// The reader uses `BEGIN` even where autocommit would do.
    pub block: bool,
    pub prepared: bool,
    /// The reader's connection has run the statement before. Otherwise it has never named the tables.
    pub warm: bool,
    /// The reader's account is not the writer's.
    pub other_account: bool,
    /// The reader's proxy is not the writer's.
    pub second_proxy: bool,
    /// The reader connects to a schema with namesakes of the tables. It then chooses its own by a bound `search_path`, or by `USE`.
    pub switches_schema: bool,
    /// A policy limits both accounts to their tenant's rows. Only PostgreSQL has that.
    pub row_security: bool,
    pub spelling: Spelling,
    pub key: Key,
    pub wrapping: Wrapping,
    pub write_target: WriteTarget,
    pub trace: Trace,
}

/// What the reader's writes name. Its reads name the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteTarget {
    Table,
    View,
}

/// The trace in a comment of the reader's statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trace {
    Absent,
    /// The reader is a job that a request has started. That request has committed, so the job's transactions are local.
    OfCommittedRequest,
}

/// How the reader writes a table's name. The writer uses the plain one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Spelling {
    Plain,
    Quoted,
    /// With its schema, and on PostgreSQL in capitals.
    Qualified,
}

/// The type of a primary key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Key {
    Integer,
    Text,
    Uuid,
}

impl Key {
    pub(crate) fn column_type(self, kind: Kind) -> &'static str {
        match self {
            Self::Integer => "INT",
            Self::Text => "VARCHAR(20)",
            Self::Uuid if kind == Kind::MySql => "BINARY(16)",
            Self::Uuid => "UUID",
        }
    }

    /// The key of the row with this number, with its parameter in braces.
    pub(crate) fn value(self, kind: Kind, row: usize) -> String {
        let uuid = format!("{{'6ccd780c-baba-4026-9564-{row:012x}'}}");
        match self {
            Self::Integer => format!("{{{row}}}"),
            Self::Text => format!("{{'Key-{row}'}}"),
            Self::Uuid if kind == Kind::MySql => format!("UUID_TO_BIN({uuid})"),
            Self::Uuid => uuid,
        }
    }
}

impl Form {
    /// A few forms, among which any two values of two fields occur together.
    pub(crate) fn pairwise(kind: Kind) -> Vec<Self> {
        let policies = if kind.is_postgres() { 2 } else { 1 };
        let wrappings = Wrapping::all(kind);
        let form = |values: Vec<usize>| Self {
            block: values[0] == 1,
            prepared: values[1] == 1,
            warm: values[2] == 1,
            other_account: values[3] == 1,
            second_proxy: values[4] == 1,
            switches_schema: values[5] == 1,
            row_security: values[6] == 1,
            spelling: [Spelling::Plain, Spelling::Quoted, Spelling::Qualified][values[7]],
            key: [Key::Integer, Key::Text, Key::Uuid][values[8]],
            wrapping: wrappings[values[9]],
            write_target: [WriteTarget::Table, WriteTarget::View][values[10]],
            trace: [Trace::Absent, Trace::OfCommittedRequest][values[11]],
        };
        cover_pairs(&[2, 2, 2, 2, 2, 2, policies, 3, 3, wrappings.len(), 2, 2])
            .into_iter()
            .map(form)
            .collect()
    }

    /// This form without what a global transaction refuses: a write through a view, a second xid, and `EXECUTE` on MySQL or of a
    /// locking read.
    pub(crate) fn in_global_transaction(self, kind: Kind, statement: &str) -> Self {
        let may_execute = kind.is_postgres() && !statement.ends_with("FOR UPDATE");
        let is_refused = self.wrapping == Wrapping::Executed && !may_execute;
        let wrapping = if is_refused { Wrapping::Bare } else { self.wrapping };
        Self { wrapping, write_target: WriteTarget::Table, trace: Trace::Absent, ..self }
    }
}

/// A field's position, and one of its values.
type Choice = (usize, usize);

/// Chooses combinations of values until all pairs are covered. `sizes` has the number of values of each field.
///
/// A combination starts from a missing pair. Each further field gets the value that covers the most missing pairs.
fn cover_pairs(sizes: &[usize]) -> Vec<Vec<usize>> {
    let choices_of = |field: usize| (0..sizes[field]).map(move |value| (field, value));
    let mut missing = pairs(&Vec::from_iter((0..sizes.len()).flat_map(choices_of)));
    let mut combinations = Vec::new();
    while let Some(first_pair) = missing.last() {
        let mut chosen = first_pair.to_vec();
        for (field, size) in sizes.iter().enumerate() {
            if chosen.iter().any(|(chosen_field, _)| *chosen_field == field) {
                continue;
            }
            let gain = |choice: &Choice| {
                chosen.iter().filter(|other| missing.contains(&pair(*choice, **other))).count()
            };
            // Ties go to each value in turn, so that no value fills most of the combinations.
            let mut candidates = Vec::from_iter(choices_of(field));
            candidates.rotate_left(combinations.len() % size);
            let best = candidates.into_iter().max_by_key(gain).expect("a field has values");
            chosen.push(best);
        }
        missing = &missing - &pairs(&chosen);
        chosen.sort();
        combinations.push(chosen.into_iter().map(|(_, value)| value).collect());
    }
    combinations
}

/// Each two of these choices that concern different fields.
fn pairs(choices: &[Choice]) -> BTreeSet<[Choice; 2]> {
    let all = choices.iter().flat_map(|one| choices.iter().map(|other| pair(*one, *other)));
    all.filter(|[(one_field, _), (other_field, _)]| one_field != other_field).collect()
}

fn pair(one: Choice, other: Choice) -> [Choice; 2] {
    [one.min(other), one.max(other)]
}
