//! The forms of a scenario: all that must not change its result.

use atone_tests::servers::Kind;
use std::collections::HashSet;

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
        };
        cover_pairs(&[2, 2, 2, 2, 2, 2, policies, 3, 3]).into_iter().map(form).collect()
    }
}

/// Chooses combinations of values until all pairs are covered, each time the one that covers the most new pairs. `sizes` has the
/// number of values of each field.
fn cover_pairs(sizes: &[usize]) -> Vec<Vec<usize>> {
    let mut combinations = vec![Vec::new()];
    for &size in sizes {
        let longer =
            combinations.iter().flat_map(|start| (0..size).map(|value| [&start[..], &[value]].concat()));
        combinations = longer.collect();
    }
    let mut missing: HashSet<_> = combinations.iter().flat_map(|values| pairs(values)).collect();
    let mut chosen = Vec::new();
    while !missing.is_empty() {
        let gain = |values: &&Vec<usize>| pairs(values).filter(|pair| missing.contains(pair)).count();
        let best = combinations.iter().max_by_key(gain).expect("there are combinations");
        for pair in pairs(best) {
            missing.remove(&pair);
        }
        chosen.push(best.clone());
    }
    chosen
}

/// Each two fields of a combination, as their positions followed by their values.
fn pairs(values: &[usize]) -> impl Iterator<Item = [usize; 4]> {
    (0..values.len()).flat_map(move |one| (0..one).map(move |other| [one, other, values[one], values[other]]))
}
