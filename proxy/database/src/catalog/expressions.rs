//! A table's own expressions whose results depend on the session. The server evaluates them again in an undo.
//!
//! For example, a generated column `DATE(paid)` of a TIMESTAMP gives another day in another time zone. The undo runs in a session
//! of the service account, so it needs the writer's settings, the branch's *environment*.

use std::collections::BTreeSet;

/// The name of the time zone among the settings of a MySQL branch's environment.
pub const TIME_ZONE: &str = "time_zone";

/// The settings that an undo on PostgreSQL takes from the writer. They only decide how values are converted, so they give no rights.
pub const COPIED_SETTINGS: [&str; 3] = ["TimeZone", "DateStyle", "IntervalStyle"];

/// MySQL: a generated column, index or CHECK whose result may depend on the session. It can also be a trigger that maintains a
/// copy or a sum in another table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZonedExpression {
    /// The quoted name of the column, index, constraint or trigger.
    pub name: String,
    pub(crate) role: Role,
    /// The expression in parentheses. It is `(NULL)` if no query can evaluate it.
    pub(crate) sql: String,
    /// The stored columns that it reads, directly or through generated columns.
    pub(crate) inputs: BTreeSet<String>,
    /// Which times it converts with the session's zone.
    pub(crate) converts: Converts,
}

impl ZonedExpression {
    /// Whether it depends on the time zone, and the server keeps its result in the row or in an index.
    pub fn is_kept_by_zone(&self) -> bool {
        self.reads_zone() && matches!(self.role, Role::Stored(_) | Role::Indexed)
    }

    /// Whether it may convert a time to or from the session's zone.
    pub fn reads_zone(&self) -> bool {
        self.converts != Converts::Nothing
    }
}

/// What the server does with an expression's result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Role {
    /// It stores the result in a column of this type.
    Stored(String),
    /// It keeps the result in an index.
    Indexed,
    /// It keeps no result, but computes a virtual column when it writes a row, and fails the write if that fails.
    Virtual {
        /// Whether the column accepts NULL.
        is_nullable: bool,
        /// Whether the expression has a minus sign. A negative difference of unsigned numbers fails in the undo, although a writer
        /// with `NO_UNSIGNED_SUBTRACTION` may have stored the row.
        subtracts: bool,
    },
    /// It rejects a row for which the result is false.
    Check,
    /// A trigger writes the result to a copy or a sum in another table (`super::triggers::copies`).
    Copied,
}

/// The times that an expression converts between the session's zone and UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Converts {
    /// None. The expression may still read another setting, such as `sql_mode`.
    Nothing,
    /// The values of its TIMESTAMP columns, as `DATE(paid)` does.
    TimestampColumns,
    /// Times that the images do not show, as `FROM_UNIXTIME(millis / 1000)` does.
    AnyTime,
}

/// PostgreSQL: what the results of a table's CHECKs, domains, indexes and generated columns depend on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Dependence {
    /// Only the row.
    #[default]
    Row,
    /// Also the time or a setting, through built-in functions.
    Session,
    /// Also functions that may run any SQL, and that look up names in `search_path`.
    Code,
}
