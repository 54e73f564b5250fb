//! [`Search`]: one use of a table by which a write or locking read chooses its rows.
//!
//! `UPDATE bill SET paid = 1 WHERE id = 7` is a search on `bill` with the condition `id = 7`. If an undecided transaction has
//! deleted bill 7, the statement misses a row that a rollback would bring back. Such a row is *hidden*: it met the condition
//! before the undecided change, and does not meet it afterwards. The proxy uses a statement's searches to find the changes that
//! it must wait for.
//!
//! *Stored code* is the views, routines and triggers that a statement runs. A *claim* is a read with SKIP LOCKED by which a
//! worker takes a job, which is a row of a queue table.
//!
//! A `Restriction` is what a statement says about a table's rows: a predicate that they must meet, and the columns that it
//! mentions. A search is built from the text alone. `Search::on` turns it into a `Restriction` once the table's definition is
//! known.

use crate::{
    condition::{InsertedValues, Mentions, Operand, Predicate, Restriction},
    table::{Key, Table},
    token::Cursor,
};
use std::collections::BTreeSet;

/// Which changes of a table may affect a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowUse {
    /// It locks each row that it finds, and so notices a change that has made a row match. Only a hidden row escapes it.
    Locked,
    /// The statement may choose other rows by this table's rows, as with a subquery. So a row that matches only after an
    /// undecided change counts too, and not only a hidden one.
    Consulted,
}

/// Where a search stands, which decides what the name of its table means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// In the client's statement.
    Statement,
    /// In stored code that resolves names as the session does.
    Code,
    /// In stored code with another `search_path`. An unqualified name may mean a table of any schema.
    CodeWithOwnPath,
}

/// One use of a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Search {
    /// The table's name as written.
    pub written: String,
    /// That name in lower case, without its schema.
    pub name: String,
    /// The schema of its table in lower case, if that is known.
    pub schema: Option<String>,
    /// Which changes count.
    pub row_use: RowUse,
    /// Where it stands.
    pub origin: Origin,
    /// The condition on the table's rows, and the columns that the choice depends on.
    pub(super) restriction: Restriction,
    /// Set for an INSERT that skips or updates duplicates, if it lists its rows. It then takes the place of `restriction`.
    pub(super) conflict: Option<Conflict>,
    /// Set for MySQL's upsert, which can miss a row only if the table has several unique keys. InnoDB locks the duplicate that
    /// the upsert meets by one key, so the lock check finds that row. It does not lock a second row, which had the upsert's value
    /// of another key until an undecided change.
    pub(super) needs_several_keys: bool,
    /// The columns that the condition equates with the result of a claim, as `id` in `id = (SELECT … SKIP LOCKED)`.
    pub(super) claimed_columns: Vec<String>,
    /// PostgreSQL: the names in the condition that were taken for variables. If the table has a column of such a name, the column
    /// wins.
    pub(super) variables: BTreeSet<String>,
}

/// The rows of an INSERT that skips or updates duplicates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Conflict {
    pub values: InsertedValues,
    /// The columns after ON CONFLICT. Empty if any unique key counts.
    pub target: BTreeSet<String>,
    /// It has `DO UPDATE … WHERE`, so any column of the conflicting row may decide whether it writes.
    pub has_condition: bool,
}

impl Search {
    /// The search that may depend on any row of the table with this dotted name. `None` if the name cannot be read.
    pub(super) fn anywhere(name: Cursor<'_>) -> Option<Self> {
        let written = std::str::from_utf8(&name.sql()[name.bytes()]).ok()?;

        // The name ends with the three tokens `schema . table`, if it has a schema.
        let schema = name.len().checked_sub(3).and_then(|at| name.lower_name(at));
        Some(Self { schema, ..Self::named(written, &name.last_name()?) })
    }

    /// Like [`Self::anywhere`], for a table whose name is given twice: as SQL writes it (`written`), and as the catalog has it
    /// (`name`).
    pub(super) fn named(written: &str, name: &str) -> Self {
        let schema = written.split_once('.').map(|(schema, _)| schema).filter(|schema| !schema.contains('"'));
        Self {
            written: written.to_owned(),
            name: name.to_lowercase(),
            schema: schema.map(str::to_lowercase),
            row_use: RowUse::Consulted,
            origin: Origin::Statement,
            restriction: Restriction::default(),
            conflict: None,
            needs_several_keys: false,
            claimed_columns: Vec::new(),
            variables: BTreeSet::new(),
        }
    }

    /// The search with the values that `value_of` gives for the variables in its condition and its inserted rows.
    pub(super) fn given(&self, value_of: impl Fn(&Operand) -> Option<Operand>) -> Self {
        let mut search = self.clone();
        search.restriction.predicate = self.restriction.predicate.given(&value_of);
        for value in search.conflict.iter_mut().flat_map(|conflict| &mut conflict.values.rows).flatten() {
            *value = value.as_ref().and_then(&value_of);
        }
        search
    }

    /// Whether its table may be in the schema with this lower-case name.
    pub(super) fn may_be_in(&self, schema: &str) -> bool {
        self.schema.as_ref().is_none_or(|own| own == schema)
    }

    /// Whether it is an INSERT that skips or updates duplicates, and lists its rows. Its condition then comes from the listed
    /// values, so it cannot be trusted on a table with a trigger, which may store other values.
    pub fn lists_rows(&self) -> bool {
        self.conflict.is_some()
    }

    /// What the search says about the rows of this table. `None` if it can miss no row, so that nothing must be waited for. That
    /// is so if it only uses jobs that its transaction has claimed, or if it is MySQL's upsert on a table with at most one unique
    /// key.
    pub fn on(&self, table: &Table) -> Option<Restriction> {
        // `table.derived` has the keys on expressions or generated columns, each of which may be unique.
        if self.needs_several_keys && table.unique_keys().count() + table.derived.len() < 2 {
            return None;
        } else if let Some(conflict) = &self.conflict {
            return Some(conflict.on(table));
        }

        // A claimed row is locked already. The search names only such rows if a claim and constants fix a whole unique key.
        let is_claimed = |name: &String| self.claimed_columns.contains(&name.to_lowercase());
        let is_fixed = |name: &String| {
            let mut equalities =
                self.restriction.predicate.conjuncts().filter(|(_, test)| test.only_value().is_some());
            is_claimed(name) || equalities.any(|(column, _)| column.eq_ignore_ascii_case(name))
        };
        let names_job =
            |key: &Key| column_names(table, key).any(is_claimed) && column_names(table, key).all(is_fixed);
        // `claimed_columns` has `ctid` if the condition is `WHERE CURRENT OF` the cursor of a claim, which names the row itself.
        if is_claimed(&"ctid".to_owned()) || table.unique_keys().any(names_job) {
            return None;
        }

        // If a name that was read as a variable is a column of this table, the condition means something else. `insert_order` has
        // the names of all visible columns.
        let mut restriction = self.restriction.clone();
        if table.insert_order.iter().any(|column| self.variables.contains(column)) {
            restriction.predicate = Predicate::Unknown;
        }
        Some(restriction)
    }
}

impl Conflict {
    /// The existing rows that the INSERT may conflict with.
    fn on(&self, table: &Table) -> Restriction {
        let is_target = |key: &&Key| {
            self.target.is_empty() || BTreeSet::from_iter(column_names(table, key).cloned()) == self.target
        };
        let keys = Vec::from_iter(table.unique_keys().filter(is_target));
        // Any row may conflict if the target is no known key, as with an exclusion constraint. The same holds if the table has a
        // key on expressions or generated columns (`derived`), whose values the statement does not list.
        if keys.is_empty() || !table.derived.is_empty() {
            return Restriction::default();
        }
        let names = keys.iter().flat_map(|key| column_names(table, key)).map(|name| name.to_lowercase());
        let mentions = if self.has_condition {
            Mentions::All
        } else {
            Mentions::Names { possible: names.collect(), qualified: BTreeSet::new() }
        };
        Restriction { mentions, predicate: self.values.conflicting(table, keys.into_iter()) }
    }
}

fn column_names<'t>(table: &'t Table, key: &'t Key) -> impl Iterator<Item = &'t String> {
    key.parts.iter().map(|part| &table.columns[part.column].name)
}
