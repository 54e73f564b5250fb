//! Composes reads from their parts.

use super::parts::{Carrier, Condition, Lock, OUTPUTS, Output, PATHS, Path, Shape};
use super::tables::KeyType;
use crate::undecided_rows::loads::selection::{self, Protocol, Scope};
use atone_tests::servers::Kind;
use std::fmt;

/// A query that loads one product.
#[derive(Clone, Copy)]
pub(crate) struct Query {
    path: Path,
    output: Output,
    condition: Condition,
    pub lock: Lock,
}

impl Query {
    fn all(kind: Kind) -> Vec<Self> {
        let mut queries = Vec::new();
        for &path in PATHS.iter().filter(|path| path.servers.include(kind)) {
            for &output in OUTPUTS.iter().filter(|output| output.servers.include(kind)) {
                for condition in [Condition::ByKey, Condition::ByValue] {
                    queries.extend([Lock::Nothing, Lock::Book].map(|lock| Self {
                        path,
                        output,
                        condition,
                        lock,
                    }));
                }
            }
        }
        queries.retain(|query| query.has_valid_columns() && query.has_valid_lock(kind));
        queries
    }

    /// Whether the columns fit the path, and make the query a load.
    fn has_valid_columns(self) -> bool {
        match self.output.carrier {
            Carrier::Nothing => self.condition == Condition::ByKey,
            Carrier::EqualColumn => self.path.equal_column.is_some(),
            Carrier::OwnColumn | Carrier::Cast => self.path.shape != Shape::Scalar,
            Carrier::Json | Carrier::JsonAggregate | Carrier::Composite | Carrier::CompositeAggregate => true,
        }
    }

    /// MariaDB has no `FOR UPDATE OF`, and an aggregate's rows cannot be locked.
    fn has_valid_lock(self, kind: Kind) -> bool {
        let is_aggregate =
            matches!(self.output.carrier, Carrier::JsonAggregate | Carrier::CompositeAggregate);
        self.lock == Lock::Nothing
            || (kind != Kind::Maria && self.path.shape != Shape::Alone && !is_aggregate)
    }

    /// Whether every tier has it. Such a query either names its key or returns it, so that neither can stand in for the other.
    fn is_in_sample(self) -> bool {
        let is_named_and_returned =
            self.condition == Condition::ByKey && self.output.carrier != Carrier::Nothing;
        !is_named_and_returned && (self.lock == Lock::Nothing || self.has_plain_columns())
    }

    fn has_plain_columns(self) -> bool {
        matches!(self.output.carrier, Carrier::Nothing | Carrier::OwnColumn | Carrier::EqualColumn)
    }

    /// A global transaction may refuse a locking read with a subquery or a function.
    fn scopes(self) -> &'static [Scope] {
        let is_plain_join = self.path.shape == Shape::Joined && self.has_plain_columns();
        if self.lock == Lock::Nothing || is_plain_join {
            &[Scope::Local, Scope::Global]
        } else {
            &[Scope::Local]
        }
    }
}

/// A query, and how it runs.
#[derive(Clone, Copy)]
pub(crate) struct Read {
    pub query: Query,
    pub key_type: KeyType,
    pub scope: Scope,
    pub protocol: Protocol,
}

impl Read {
    /// The reads of this run.
    pub(crate) fn all(kind: Kind) -> Vec<Self> {
        let mut queries = Query::all(kind);
        queries.retain(|query| selection::is_exhaustive() || query.is_in_sample());
        let mut reads = Vec::new();
        for (number, query) in queries.into_iter().enumerate() {
            let mut variants = Vec::new();
            for protocol in [Protocol::Text, Protocol::Prepared] {
                for &scope in query.scopes() {
                    let read = |key_type| Self { query, key_type, scope, protocol };
                    variants.extend(KeyType::all(kind).into_iter().map(read));
                }
            }
            // Each pass through the variants starts one later, so that no output keeps to one of them.
            reads.extend(selection::variants(number + number / variants.len(), &variants));
        }
        reads.retain(|read| selection::includes(&read.to_string()));
        reads
    }

    /// The statement, with its parameters in braces.
    pub(crate) fn sql(self) -> String {
        let Query { path, output, condition, lock } = self.query;
        let equal_column = match path.equal_column {
            Some(column) if output.carrier == Carrier::EqualColumn => format!("{column}, "),
            Some(_) | None => String::new(),
        };
        let condition = match condition {
            Condition::ByKey => path.by_key,
            Condition::ByValue => path.by_value,
        };
        let lock = match lock {
            Lock::Nothing => "",
            Lock::Book => " FOR UPDATE OF b SKIP LOCKED",
        };
        let query = path
            .template
            .replace("<equal>", &equal_column)
            .replace("<columns>", output.columns)
            .replace("<condition>", condition);
        self.key_type.fill(&query) + lock
    }
}

impl fmt::Display for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {:?}: {}", self.scope, self.protocol, self.sql())
    }
}
