//! The form of a trigger: what it assigns to its row, under which conditions, and how it writes other tables.
//!
//! An undo fires triggers, so the proxy must know what a trigger would do to a row that is being restored. [`TriggerForm`] describes
//! a body in those terms. [`TriggerSource`] also has the text of the definition, and converts the trigger to one that skips the undo:
//!
//! ```sql
//! IF @atone_undo IS NULL OR <the session's user> <> 'atone' THEN <the body>; END IF
//! ```
//!
//! The undo sets that variable. Any client could set it too, so the condition also asks for the service account, here `atone`.

mod choices;
mod computation;
mod expression;
mod row_changes;
mod source;
mod statements;
#[cfg(test)]
mod tests;

pub use choices::Choice;
pub use computation::{Computation, SESSION_TEXT_LENGTH};
pub use row_changes::{Action, Assigned, RowChange, RowVersion, Term};
pub use source::{TriggerSource, UNDO_VARIABLE};

use std::collections::BTreeSet;

/// What the body of a trigger does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TriggerForm {
    /// The whole body is inside the condition that is false during an undo. The other fields describe what is inside.
    pub skips_undo: bool,
    /// Its assignments to columns of `NEW`, in order.
    pub assignments: Vec<NewAssignment>,
    /// Its writes to other tables.
    pub writes: Vec<TriggerWrite>,
}

/// One `SET NEW.column = value`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewAssignment {
    /// The column, in lower case.
    pub column: String,
    /// The value, as SQL.
    pub value: String,
    /// The condition under which the assignment runs, as SQL. It is `TRUE` outside any IF.
    pub condition: String,
    /// What the value and the condition depend on.
    pub inputs: Inputs,
    /// The columns of `NEW` that the value or the condition reads, in lower case.
    pub reads: BTreeSet<String>,
    /// How the value relates to the one that the column has had.
    pub effect: AssignmentEffect,
}

/// What an expression depends on. Each variant includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Inputs {
    /// Constants, and deterministic built-in functions of `NEW`.
    NewRow,
    /// The time, a new UUID or the session's user.
    Environment,
    /// `OLD`, variables, queries, stored functions, or control flow other than IF and CASE.
    Anything,
}

/// How an assignment changes its column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AssignmentEffect {
    /// It unconditionally sets the current time.
    Stamps,
    /// It unconditionally sets `OLD.column` plus a constant.
    Increments,
    /// It sets the column only if that is NULL.
    FillsNull,
    /// It sets the column only if that is NULL, empty or zero.
    FillsEmpty,
    /// Its value does not depend on the column.
    Overwrites,
    /// Its value is computed from the column.
    Transforms,
}

/// An INSERT, REPLACE, UPDATE or DELETE in a trigger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TriggerWrite {
    /// The table written.
    pub table: super::TableName,
    /// What happens to its rows.
    pub kind: TriggerWriteKind,
}

/// What a trigger's write does to the rows of its table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TriggerWriteKind {
    /// An INSERT that fails on a duplicate.
    Insert {
        /// Its columns in lower case, if it lists them.
        columns: Option<Vec<String>>,
        /// The values of its first row. Empty for `INSERT … SELECT`.
        values: Vec<InsertedValue>,
    },
    /// INSERT IGNORE.
    InsertIgnore,
    /// UPDATE, REPLACE or an upsert.
    Update,
    /// DELETE.
    Delete,
}

/// Where a value of a trigger's INSERT comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsertedValue {
    /// NULL, 0 or DEFAULT, for which an AUTO_INCREMENT column takes its next number.
    Omitted,
    /// A new UUID.
    Uuid,
    /// Any other expression.
    Given,
}

impl TriggerWrite {
    /// Whether it only adds rows.
    pub fn appends(&self) -> bool {
        matches!(self.kind, TriggerWriteKind::Insert { .. } | TriggerWriteKind::InsertIgnore)
    }
}
