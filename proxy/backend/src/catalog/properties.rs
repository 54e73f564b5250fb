//! The properties of an [`Entry`] that each dialect answers in its own way. Shared code uses these, and never tests the dialect.

use super::{
    column_limits::ColumnLimits,
    entry::{DialectEntry, Entry},
    expressions::ZonedExpression,
    triggers::Trigger,
};
use atone_undo_log::condition::TableDefinition;
use atone_undo_log::{
    mysql::capture::key_without_weights,
    postgres::TriggerBody,
    table::{Canonical, Row, Table},
};

impl Entry {
    /// Whether a write to the table may fire a trigger.
    pub fn has_triggers(&self) -> bool {
        self.has_suppressed_triggers() || !self.triggers.is_empty()
    }

    /// Whether the table has triggers that the undo suppresses.
    pub fn has_suppressed_triggers(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => postgres.has_triggers,
        }
    }

    /// Whether a trigger rules out every undo. On MySQL the undo fires the triggers, and checks what they do.
    pub(crate) fn has_blocking_triggers(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(_) => !self.triggers.is_empty(),
        }
    }

    /// The triggers that the undo fires and checks.
    pub(crate) fn analyzed_triggers(&self) -> &[Trigger] {
        match &self.specific {
            DialectEntry::MySql(mysql) => &mysql.triggers,
            DialectEntry::Postgres(_) => &[],
        }
    }

    /// What the functions of the suppressed triggers search for.
    pub(crate) fn trigger_bodies(&self) -> &[TriggerBody] {
        match &self.specific {
            DialectEntry::MySql(_) => &[],
            DialectEntry::Postgres(postgres) => &postgres.trigger_bodies,
        }
    }

    /// The expressions that are known to depend on the time zone. PostgreSQL's are not told apart.
    pub(crate) fn zoned_expressions(&self) -> &[ZonedExpression] {
        match &self.specific {
            DialectEntry::MySql(mysql) => &mysql.zoned,
            DialectEntry::Postgres(_) => &[],
        }
    }

    /// The output of SHOW CREATE TABLE. PostgreSQL has none.
    pub(crate) fn create_statement(&self) -> &str {
        match &self.specific {
            DialectEntry::MySql(mysql) => &mysql.created,
            DialectEntry::Postgres(_) => "",
        }
    }

    /// The limits of the column with this name in lower case, if they are known.
    pub(crate) fn column_limits(&self, column: &str) -> Option<ColumnLimits> {
        match &self.specific {
            DialectEntry::MySql(mysql) => mysql.limits.get(column).copied(),
            DialectEntry::Postgres(_) => None,
        }
    }

    /// Whether each stored column may be NULL, if that is known.
    pub(crate) fn nullable_columns(&self) -> Option<&[bool]> {
        match &self.specific {
            DialectEntry::MySql(_) => None,
            DialectEntry::Postgres(postgres) => postgres.layout.as_ref().map(|layout| &layout.nullable[..]),
        }
    }

    /// The size of the table and its partitions in bytes, if it has been read.
    pub(crate) fn size(&self) -> Option<u64> {
        match &self.specific {
            DialectEntry::MySql(_) => None,
            DialectEntry::Postgres(postgres) => postgres.bytes,
        }
    }

    /// Whether old rows may violate a constraint that was added as NOT VALID.
    pub(crate) fn has_unvalidated_constraint(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => {
                postgres.layout.as_ref().is_some_and(|layout| layout.unvalidated)
            }
        }
    }

    /// Whether it is known which columns the expression or condition of a unique index reads.
    pub(crate) fn knows_index_inputs(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => true,
            DialectEntry::Postgres(_) => false,
        }
    }

    /// Whether the undo's upsert also checks the columns that it does not change.
    pub(crate) fn upsert_checks_all_columns(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => true,
            DialectEntry::Postgres(_) => false,
        }
    }

    /// Whether the undo runs without the server's foreign-key checks at each step, and checks the result itself.
    pub fn undo_defers_foreign_keys(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => {
                self.suppressible_foreign_keys.is_some() && postgres.layout.is_some()
            }
        }
    }

    /// The tables that inherit from it, as lock keys name them.
    pub fn heirs(&self) -> &[String] {
        match &self.specific {
            DialectEntry::MySql(_) => &[],
            DialectEntry::Postgres(postgres) => &postgres.heirs,
        }
    }

    /// What the analysis of loads needs to know of it. `None` if it cannot be captured.
    pub fn definition(&self) -> Option<TableDefinition<'_>> {
        let collations = match &self.specific {
            DialectEntry::MySql(mysql) => &mysql.collations,
            DialectEntry::Postgres(postgres) => &postgres.nondeterministic_collations,
        };
        Some(TableDefinition { table: self.table.as_ref().ok()?, collations })
    }

    /// Whether a table with another name may hold the same rows, as its partition or its parent.
    pub fn may_share_rows(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => !postgres.stands_alone,
        }
    }

    /// Whether the proxy computes this derived index's values as the server does.
    /// See [`TableKeys::exact_indexes`](atone_undo_log::postgres::TableKeys::exact_indexes).
    pub fn is_exact_index(&self, name: &str) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => true,
            DialectEntry::Postgres(postgres) => postgres.exact_indexes.iter().any(|exact| exact == name),
        }
    }

    /// The canonical key of a row that has values in its key columns, if it can be computed without the server.
    pub fn key_of(&self, table: &Table, row: &Row) -> Option<Canonical> {
        match &self.specific {
            DialectEntry::MySql(_) => key_without_weights(table, row),
            DialectEntry::Postgres(postgres) => postgres.layout.as_ref()?.row_key(table, row),
        }
    }
}
