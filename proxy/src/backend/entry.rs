//! What a catalogue tells of a table.

use atone_undo_log::{
    postgres::{IndexValues, Layout},
    table::Table,
};
use std::collections::BTreeSet;

/// What is known of a table.
#[derive(Debug)]
pub struct Entry {
    /// `schema.table`, under which its rows are locked.
    pub name: String,
    /// How to capture it; or why it cannot be captured.
    pub table: Result<Table, String>,
    /// MySQL: its storage engine has no transactions.
    pub non_transactional: bool,
    /// MySQL: how the server would create it.
    pub created: String,
    /// Its triggers that an undo would fire: on MySQL their events, on PostgreSQL their names.
    pub triggers: Vec<String>,
    /// PostgreSQL: it has triggers that the undo keeps still.
    pub fires: bool,
    /// PostgreSQL: nothing else is written when its rows are: no triggers, no rules of foreign keys, no functions of users in
    /// its defaults, constraints, indexes and types.
    pub alone: bool,
    /// PostgreSQL: triggers of the table can be kept still, and with them the server's checks of these foreign keys.
    pub quiet: Option<ForeignKeys>,
    /// Foreign keys of other tables that point here and change rows there on their own.
    pub cascades: Vec<Reference>,
    /// Tables that its foreign keys point at, under whose names their rows are locked.
    pub parents: Vec<String>,
    /// PostgreSQL: how its rows come in binary form, when it can be captured.
    pub layout: Option<Layout>,
    /// PostgreSQL: what its unique indexes hold that no column does, as it was last told.
    pub index_values: IndexValues,
}

impl Entry {
    /// Is the table the same, and does the same happen where its rows are written?
    pub fn acts_like(&self, other: &Self) -> bool {
        (&self.table, &self.triggers, self.fires) == (&other.table, &other.triggers, other.fires)
            && (&self.quiet, &self.cascades) == (&other.quiet, &other.cascades)
    }
}

impl Reference {
    /// Why a table cannot be captured with whose rows this changes others by a value that no image has.
    pub fn unseen(&self, table: &Table) -> Option<String> {
        let (_, column) = self.columns.iter().find(|(_, mine)| table.column(mine).is_none())?;
        let (schema, child) = &self.child;
        (self.on_delete || self.on_update)
            .then(|| format!("rows of {schema}.{child} change with its generated column {column}"))
    }
}

/// Tables of which all is asked for, as lock keys name them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tables {
    /// Those that are written.
    pub written: BTreeSet<String>,
    /// Those whose rows may be referred to now.
    pub referred: BTreeSet<String>,
}

impl Tables {
    /// These, in which no row comes to refer to another.
    pub fn only(written: BTreeSet<String>) -> Self {
        Self { written, referred: BTreeSet::new() }
    }

    /// All of this one was written, as far as is known.
    pub fn whole(&mut self, entry: &Entry) {
        self.written.insert(entry.name.clone());
        self.referred.extend(entry.parents.iter().cloned());
    }

    /// None.
    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.referred.is_empty()
    }
}

/// What may be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// No table but these.
    Tables(Tables),
    /// Anything.
    Everything,
}

impl Reach {
    /// Nothing is written.
    pub fn is_nothing(&self) -> bool {
        matches!(self, Self::Tables(tables) if tables.written.is_empty())
    }

    /// As [`Tables::only`].
    pub fn only(written: BTreeSet<String>) -> Self {
        Self::Tables(Tables::only(written))
    }
}

/// Foreign keys of a table, whether or not they have a rule that writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignKeys {
    /// Its own.
    pub parents: Vec<Parent>,
    /// Those that point here.
    pub children: Vec<Reference>,
}

/// A foreign key of the table itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// The referenced schema and table.
    pub table: (String, String),
    /// Pairs of its column and the referenced one.
    pub columns: Vec<(String, String)>,
}

/// A foreign key of another table that points at this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// The referencing schema and table.
    pub child: (String, String),
    /// Pairs of referencing and referenced column.
    pub columns: Vec<(String, String)>,
    /// A DELETE here changes rows there.
    pub on_delete: bool,
    /// An UPDATE of the referenced columns here changes rows there.
    pub on_update: bool,
}
