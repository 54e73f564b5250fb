//! A trigger of a MySQL or MariaDB table, as the catalog describes it.
//!
//! The proxy knows a trigger's body at two levels. `effects` is a rough summary, such as the tables that it writes. The *form* is
//! an exact analysis of its statements, which exists only for bodies that the proxy understands.

use atone_sql::mysql::{
    analyze::{
        CodeEffects, Verb,
        trigger::{NewAssignment, RowChange, TriggerForm, TriggerSource, TriggerWrite},
    },
    sql::SqlMode,
};
use std::collections::BTreeSet;

/// A trigger of a MySQL or MariaDB table.
#[derive(Debug, Clone)]
pub struct Trigger {
    pub name: String,
    /// The kind of write that fires it.
    pub event: Verb,
    /// What its body may do, such as the tables that it writes. The error says why that is not known.
    pub effects: Result<CodeEffects, &'static str>,
    /// The parts of its SHOW CREATE TRIGGER statement, with the form. `None` if the definition cannot be read.
    pub source: Option<TriggerSource>,
    pub settings: TriggerSettings,
}

/// The session variables at a trigger's creation. It always runs under them.
#[derive(Debug, Clone, Default)]
pub struct TriggerSettings {
    pub sql_mode: String,
    pub(crate) character_set_client: String,
    pub(crate) collation_connection: String,
}

impl TriggerSettings {
    /// The lexer mode for the definition in UTF-8.
    pub fn mode(&self) -> SqlMode {
        SqlMode {
            ansi_quotes: self.sql_mode.contains("ANSI_QUOTES"),
            no_backslash_escapes: self.sql_mode.contains("NO_BACKSLASH_ESCAPES"),
            double_byte: None,
        }
    }
}

impl Trigger {
    /// The analysed statements of its body. `None` if the body has a form that the proxy does not understand.
    pub(super) fn form(&self) -> Option<&TriggerForm> {
        self.source.as_ref()?.form.as_ref()
    }

    /// Its statements of the form `SET NEW.column = value`. The list is empty if the body is not understood.
    pub(super) fn assignments(&self) -> &[NewAssignment] {
        self.form().map_or(&[], |form| &form.assignments)
    }

    /// Its writes to other tables, each with its table and kind. The list is empty if the body is not understood.
    pub(super) fn writes(&self) -> &[TriggerWrite] {
        self.form().map_or(&[], |form| &form.writes)
    }

    /// Its writes to other tables in detail, with their conditions and values.
    pub(super) fn row_changes(&self) -> &[RowChange] {
        self.source.as_ref().map_or(&[], |source| &source.row_changes)
    }

    /// The columns that it may set, in lower case.
    pub(super) fn set_columns(&self) -> BTreeSet<&String> {
        match self.form() {
            Some(form) => form.assignments.iter().map(|assignment| &assignment.column).collect(),
            None => self.effects.iter().flat_map(|effects| &effects.new_columns).collect(),
        }
    }

    /// Whether its body tests for the proxy's undo, and then does nothing.
    pub(crate) fn skips_undo(&self) -> bool {
        self.form().is_some_and(|form| form.skips_undo)
    }

    /// The schema and name of each table that it is known to write. `schema` is that of its own table. The result is empty if
    /// `effects` is an error, although the trigger may then write any table.
    pub fn written<'a>(&'a self, schema: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let tables = self.effects.iter().flat_map(|effects| &effects.written);
        tables.map(move |table| (table.schema.as_deref().unwrap_or(schema), table.name.as_str()))
    }
}
