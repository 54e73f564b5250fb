//! [`Mentions`]: the columns on which a statement's choice of a table's rows may depend.
//!
//! `UPDATE t SET note = 'x' WHERE state = 'new'` chooses its rows by `state` alone. An undecided change to other columns cannot
//! have hidden a row from it.

use crate::table::Table;
use std::collections::BTreeSet;

/// Names of the servers that stand for a row's version, its place, or a column under another name.
pub(super) const SYSTEM_COLUMNS: [&str; 7] = ["xmin", "xmax", "cmin", "cmax", "ctid", "tableoid", "_rowid"];

/// The names in the parts of a statement that choose a table's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mentions {
    /// It may depend on any column, as with `*`, a whole row or NATURAL.
    #[default]
    All,
    /// These names, in lower case.
    Names {
        /// Those that may be its columns, or anything else.
        possible: BTreeSet<String>,
        /// Those after the table's own name. One that is no stored column may be a function of the whole row.
        qualified: BTreeSet<String>,
    },
}

impl Mentions {
    /// The stored columns among them. `None` stands for all. `invisible` has the generated columns that `SELECT *` leaves out.
    pub fn columns(&self, table: &Table, invisible: &[&str]) -> Option<Vec<String>> {
        let Self::Names { possible, qualified } = self else { return None };
        let is_stored = |name: &str| table.column(name).is_some();
        // A generated column may follow from any other.
        let generated = table.insert_order.iter().map(String::as_str).chain(invisible.iter().copied());
        let mut others = generated.chain(SYSTEM_COLUMNS).filter(|name| !is_stored(name));
        if !qualified.iter().all(|name| is_stored(name))
            || others.any(|name| possible.contains(&name.to_lowercase()))
        {
            return None;
        }
        let names = table.columns.iter().map(|column| &column.name);
        Some(names.filter(|name| possible.contains(&name.to_lowercase())).cloned().collect())
    }

    /// The names in either.
    pub(crate) fn union(&self, other: &Self) -> Self {
        match (self, other) {
            (
                Self::Names { possible, qualified },
                Self::Names { possible: more, qualified: more_qualified },
            ) => Self::Names { possible: possible | more, qualified: qualified | more_qualified },
            (Self::All, _) | (_, Self::All) => Self::All,
        }
    }
}
