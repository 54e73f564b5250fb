//! The differences between the dialects, so that one generator serves both.

use crate::property::generate::{Gen, Table};
use crate::property::mysql::MySql;
use crate::property::postgres::Postgres;
use crate::property::statement::{Statement, Value};
use crate::property::types::{Family, Type};
use atone_tests::servers::Kind;
use rand::rngs::SmallRng;

/// The definition of an auto-generated key column.
pub(crate) struct Numbered {
    /// The definition, without the name.
    pub definition: &'static str,
    /// The type of its values.
    pub like: &'static str,
    /// Whether an INSERT may supply the value.
    pub may_be_given: bool,
}

/// The dialect of one server.
pub(crate) trait Dialect: Send + Sync {
    /// A quoted identifier.
    fn quoted(&self, name: &str) -> String;

    /// The types that the server has.
    fn types(&self) -> Vec<&'static Type>;

    /// A value of a type, or NULL without a text. `assigned` means that the server infers the type from the context.
    fn value(&self, of: &Type, text: Option<&str>, assigned: bool) -> Value;

    /// Definitions of an auto-generated key column.
    fn numbered(&self) -> &'static [Numbered];

    /// Definitions of a column that is generated from another column, `@`.
    fn generated(&self, of: &Type) -> &'static [&'static str];

    /// Expressions that a column `@` of this family may be set to.
    fn expressions(&self, family: Family) -> &'static [&'static str];

    /// Conditions on a column `@` of this family.
    fn conditions(&self, family: Family) -> &'static [&'static str];

    /// A nondeterministic condition.
    fn nondeterministic(&self) -> &'static str;

    /// The clause that partitions a table by this integer column, and the statements that must follow the CREATE TABLE.
    fn partitioned(&self, table: &str, column: &str) -> (String, Vec<String>);

    /// The extra clause for a self-referencing foreign key.
    fn to_itself(&self) -> &'static str;

    /// The end of an INSERT without columns.
    fn no_columns(&self) -> &'static str;

    /// Clauses that make a write return rows.
    fn returning(&self, verb: &str) -> Option<&'static str>;

    /// Statements that only this dialect has.
    fn special(&self, r#gen: &mut Gen, table: &Table) -> Vec<Statement>;

    /// Session settings, some of them random.
    fn settings(&self, rng: &mut SmallRng) -> Vec<String>;
}

/// The dialect of a server.
pub(crate) fn dialect(kind: Kind) -> Box<dyn Dialect> {
    match kind {
        Kind::MySql | Kind::Maria => Box::new(MySql { maria: kind == Kind::Maria }),
        Kind::Pg15 | Kind::Pg18 => Box::new(Postgres { newest: kind == Kind::Pg18 }),
    }
}
