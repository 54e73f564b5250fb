//! The properties of an [`Entry`] that each dialect answers in its own way. Shared code uses these, and never tests the dialect.
//!
//! An `Entry` is the catalog's description of a table. Its `table` has the columns and keys, or the reason why its rows cannot be
//! captured. On PostgreSQL, `layout` is the binary row format, which only a table that can be captured has.
//!
//! The dialects differ most in triggers. On PostgreSQL an undo *suppresses* them, and one that it cannot suppress *blocks* it. On
//! MySQL the undo fires them, so they are *analyzed*.
//!
//! A table is *plain* if all its types, indexes and properties are *listed* as safe for an undo. A write to any other table is
//! either refused (`unlisted_property`), or must *prove* at its commit that the server would accept the undo
//! (`reasons_for_proof`).

use super::{
    column_limits::ColumnLimits,
    entry::{DialectEntry, Entry},
    expressions::ZonedExpression,
    trigger_definition::Trigger,
};
use atone_sql::{
    postgres::RowChange,
    table::{Canonical, Row, Table},
};
use atone_undo_log::images::mysql::key_without_weights;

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

    /// Whether it may have a unique key that is checked only at the end of a statement or transaction.
    pub fn has_deferrable_keys(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => {
                postgres.layout.as_ref().is_none_or(|layout| !layout.deferrable.is_empty())
            }
        }
    }

    /// Whether a trigger rules out every undo. `self.triggers` has only those that an undo would fire. On MySQL the undo fires
    /// the triggers, and checks what they do.
    pub fn has_blocking_triggers(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(_) => !self.triggers.is_empty(),
        }
    }

    /// The triggers that the undo fires and checks.
    pub fn analyzed_triggers(&self) -> &[Trigger] {
        match &self.specific {
            DialectEntry::MySql(mysql) => &mysql.triggers,
            DialectEntry::Postgres(_) => &[],
        }
    }

    /// For each function of the suppressed triggers, the UPDATE and DELETE statements in it.
    pub fn trigger_bodies(&self) -> &[Vec<RowChange>] {
        match &self.specific {
            DialectEntry::MySql(_) => &[],
            DialectEntry::Postgres(postgres) => &postgres.trigger_bodies,
        }
    }

    /// MySQL: the expressions whose results may depend on the session, mostly on its time zone. A PostgreSQL entry does not list
    /// its expressions one by one, so the result is empty there.
    pub fn zoned_expressions(&self) -> &[ZonedExpression] {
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

    /// Which values the column with this name in lower case can hold, if that is known.
    pub(crate) fn column_limits(&self, column: &str) -> Option<&ColumnLimits> {
        match &self.specific {
            DialectEntry::MySql(mysql) => mysql.limits.get(column),
            DialectEntry::Postgres(_) => None,
        }
    }

    /// Why no write is accepted, if the definition has something that is neither listed as safe nor provable.
    pub(crate) fn unlisted_property(&self) -> Option<&str> {
        match &self.specific {
            DialectEntry::MySql(mysql) => mysql.unlisted.as_deref(),
            DialectEntry::Postgres(postgres) => postgres.unlisted.refusal.as_deref(),
        }
    }

    /// What keeps the table from being plain, and so makes writes prove their undo. Each text can follow "it has".
    pub fn reasons_for_proof(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        match &self.specific {
            DialectEntry::MySql(mysql) => {
                reasons.extend(mysql.zoned.iter().map(|one| format!("the expression of {}", one.name)));

                // The text of MySQL's JSON does not tell a decimal from a double, so an image may not give the value back.
                let json = mysql.limits.iter().filter(|(_, limits)| limits.is_json());
                reasons.extend(json.map(|(name, _)| format!("the JSON column {name}")));

                // The server must confirm that a trigger such as `SET NEW.total = NEW.price * NEW.qty` leaves the old rows as
                // they are.
                let computing = mysql.triggers.iter().filter(|trigger| self.needs_confirmation(trigger));
                reasons.extend(
                    computing.map(|trigger| format!("the trigger {}, which computes a column", trigger.name)),
                );
            }
            DialectEntry::Postgres(postgres) => {
                let unlisted = &postgres.unlisted;
                if self.depends_on_session() {
                    reasons.push("expressions that may depend on the session".to_owned());
                }
                if self.has_unvalidated_constraint() {
                    reasons.push("a NOT VALID constraint".to_owned());
                }
                for name in &unlisted.columns {
                    reasons.push(format!("the column {name}, of a type that is not listed"));
                }

                // `statements` says why the server may reject a kind of statement, and `storage` names an unlisted index or
                // property.
                reasons.extend(unlisted.statements.iter().chain(&unlisted.storage).cloned());

                // An UPDATE cannot assign an identity column, so the undo could not take back a trigger's change of it. A
                // column of a key is left out only of this list. The commit's check, `changed_identity`, covers it too.
                let is_in_key = |name: &str| self.table.as_ref().is_ok_and(|table| table.is_in_a_key(name));
                for name in &postgres.identities {
                    if self.has_triggers() && !is_in_key(name) {
                        reasons.push(format!("the identity column {name}, which a trigger may change"));
                    }
                }
            }
        }
        reasons
    }

    /// MySQL: the first column that the undo must write, and in which it could not store this before image. `result` is the row
    /// after an UPDATE that has kept its key. It is `None` if the undo writes the whole row.
    pub fn unstorable_column(&self, before: &Row, result: Option<&Row>) -> Option<&str> {
        let table = self.table.as_ref().ok()?;
        for (at, column) in table.columns.iter().enumerate() {
            // The undo writes the columns that have changed, or all of them if it must insert the row again.
            let is_written = result.is_none_or(|result| result.0[at] != before.0[at]);
            if is_written
                && let Some(old_value) = before.0[at].as_deref()
                && let Some(limits) = self.column_limits(&column.name.to_lowercase())
                && !limits.stores_exactly(old_value)
            {
                return Some(&column.name);
            }
        }
        None
    }

    /// Whether each stored column may be NULL, if that is known.
    pub fn nullable_columns(&self) -> Option<&[bool]> {
        match &self.specific {
            DialectEntry::MySql(_) => None,
            DialectEntry::Postgres(postgres) => postgres.layout.as_ref().map(|layout| &layout.nullable[..]),
        }
    }

    /// The size of the table and its partitions in bytes, if it has been read.
    pub fn size(&self) -> Option<u64> {
        match &self.specific {
            DialectEntry::MySql(_) => None,
            DialectEntry::Postgres(postgres) => postgres.bytes,
        }
    }

    /// Whether old rows may violate a constraint that was added as NOT VALID.
    pub fn has_unvalidated_constraint(&self) -> bool {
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

    /// The undo may merge several UPDATEs into one upsert. This says whether the server then also checks the columns that do not
    /// change, so that the upsert may fail where single UPDATEs would succeed.
    pub fn upsert_checks_all_columns(&self) -> bool {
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

    /// The collation of a column, if different strings may be equal under it.
    pub fn loose_collation(&self, column: &str) -> Option<&String> {
        match &self.specific {
            DialectEntry::MySql(mysql) => mysql.collations.get(column),
            DialectEntry::Postgres(postgres) => postgres.nondeterministic_collations.get(column),
        }
    }

    /// The stored column that a name in a statement means. The name must have no quotes, and on PostgreSQL be folded.
    pub fn column_named(&self, name: &str) -> Option<usize> {
        let table = self.table.as_ref().ok()?;
        match &self.specific {
            DialectEntry::MySql(_) => table.column(name),
            DialectEntry::Postgres(_) => table.columns.iter().position(|column| column.name == name),
        }
    }

    /// MySQL: the names of its generated columns, also of the invisible ones.
    pub fn generated_columns(&self) -> Vec<&str> {
        match &self.specific {
            DialectEntry::MySql(mysql) => mysql.generated.iter().map(|(name, _)| name.as_str()).collect(),
            DialectEntry::Postgres(_) => Vec::new(),
        }
    }

    /// Whether policies may hide some of its rows from a session.
    pub fn has_row_security(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => postgres.row_security.is_some(),
        }
    }

    /// These columns, and those by which row-level security decides which rows a session sees. `None` if a policy may read any
    /// column.
    pub fn with_policy_columns(&self, mut columns: Vec<String>) -> Option<Vec<String>> {
        if let DialectEntry::Postgres(postgres) = &self.specific
            && postgres.row_security.is_some()
        {
            columns.extend_from_slice(postgres.policy_columns.as_ref()?);
        }
        Some(columns)
    }

    /// Whether a table with another name may hold the same rows, as its partition or its parent.
    pub fn may_share_rows(&self) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => false,
            DialectEntry::Postgres(postgres) => !postgres.stands_alone,
        }
    }

    /// Whether the proxy computes the values of this index on expressions as the server does. See
    /// [`TableKeys::exact_indexes`](atone_undo_log::images::postgres::TableKeys::exact_indexes).
    pub fn is_exact_index(&self, name: &str) -> bool {
        match &self.specific {
            DialectEntry::MySql(_) => true,
            DialectEntry::Postgres(postgres) => postgres.exact_indexes.iter().any(|exact| exact == name),
        }
    }

    /// The key of a row in the canonical form that global locks use, if it can be computed without the server. On MySQL a string
    /// cannot, because only the server knows its collation weight. The row must have values in its key columns.
    pub fn key_of(&self, table: &Table, row: &Row) -> Option<Canonical> {
        match &self.specific {
            DialectEntry::MySql(_) => key_without_weights(table, row),
            DialectEntry::Postgres(postgres) => postgres.layout.as_ref()?.row_key(table, row),
        }
    }
}
