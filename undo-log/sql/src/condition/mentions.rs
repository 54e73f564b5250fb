//! [`Mentions`]: the columns on which a statement's choice of a table's rows may depend.
//!
//! `UPDATE t SET note = 'x' WHERE state = 'new'` chooses its rows by `state` alone. An undecided change to other columns cannot
//! have hidden a row from it.

use crate::table::Table;
use std::collections::BTreeSet;

/// The servers' built-in column names. They stand for a row's version or location (PostgreSQL), or for its key (MySQL's
/// `_rowid`).
pub(super) const SYSTEM_COLUMNS: [&str; 7] = ["xmin", "xmax", "cmin", "cmax", "ctid", "tableoid", "_rowid"];

/// The names in the parts of a statement that choose a table's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mentions {
    /// It may depend on any column, as with `*`, a whole row or NATURAL.
    #[default]
    All,
    /// These names, in lower case.
    Names {
        /// Every name that may be a column of the table. Keywords and the columns of other tables are among them.
        possible: BTreeSet<String>,
        /// The names that follow the table's name or alias, as in `t.c`. On PostgreSQL, `t.f` may also be the call `f(t)`, and
        /// `t` alone is the whole row. So a lone `t` is recorded here too. If any of these names is no stored column, the
        /// statement may depend on all columns.
        qualified: BTreeSet<String>,
    },
}

impl Mentions {
    /// The table's stored (not generated) columns among these names. `None` stands for all columns. `invisible` has the generated
    /// columns that `SELECT *` leaves out.
    pub fn columns(&self, table: &Table, invisible: &[&str]) -> Option<Vec<String>> {
        let Self::Names { possible, qualified } = self else { return None };
        let is_stored = |name: &str| table.column(name).is_some();
        // A generated column may be computed from any other, and a system column may change with any. `insert_order` names all
        // visible columns, so the generated ones remain once the stored ones are filtered out.
        let generated = table.insert_order.iter().map(String::as_str).chain(invisible.iter().copied());
        let mut others = generated.chain(SYSTEM_COLUMNS).filter(|name| !is_stored(name));

        // A qualified name that is no stored column may be a function of the whole row.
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
