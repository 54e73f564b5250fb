//! Which cases a run has: by the server, by the tier, and by `ATONE_SCENARIO`.
//!
//! That variable holds texts that are separated by ` & `. A test then runs all variants of the cases whose description contains
//! each of these texts.

use atone_tests::servers::Kind;
use atone_tests::tier;

/// The servers that have a case's syntax.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Servers {
    All,
    Postgres,
    MySqlAndMaria,
    Maria,
    AllButMaria,
}

impl Servers {
    pub(crate) fn include(self, kind: Kind) -> bool {
        match self {
            Self::All => true,
            Self::Postgres => kind.is_postgres(),
            Self::MySqlAndMaria => !kind.is_postgres(),
            Self::Maria => kind == Kind::Maria,
            Self::AllButMaria => kind != Kind::Maria,
        }
    }
}

/// The kind of a reader's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Local,
    Global,
}

/// How a reader sends its statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Text,
    Prepared,
}

fn wanted() -> Option<String> {
    std::env::var("ATONE_SCENARIO").ok()
}

/// Whether the run has all variants of its cases.
pub(crate) fn is_exhaustive() -> bool {
    tier::is_full() || wanted().is_some()
}

/// All variants in an exhaustive run. Otherwise one, which changes with the number of the case.
pub(crate) fn variants<T: Copy>(number: usize, all: &[T]) -> Vec<T> {
    if is_exhaustive() { all.to_vec() } else { vec![all[number % all.len()]] }
}

/// Whether the run has the case with this description.
pub(crate) fn includes(description: &str) -> bool {
    wanted().is_none_or(|texts| texts.split(" & ").all(|text| description.contains(text)))
}
