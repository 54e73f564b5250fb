//! The committed rows of a table: its rows, with those of undecided transactions replaced by their first before images.
//!
//! A transaction may change a row several times. The before image of its first change is the version that was committed before it
//! began. A read at `read_committed` must see that version. Each dialect has a query that gives these rows, and that takes the
//! table's place in the read.

use atone_sql::table::{Datum, Row, Table};
use std::collections::BTreeSet;

/// A row that an undecided transaction has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldRow {
    /// The values of its key.
    pub key: Vec<Datum>,
    /// Its committed version. `None` if it has none, because the transaction has inserted it.
    pub image: Option<Row>,
    /// The columns in which any of its versions differ. `None` if the transaction has inserted or deleted it.
    pub changed: Option<BTreeSet<usize>>,
}

/// The indexes of the named columns, in the table's order. Without `names`, those are all columns that `*` selects.
///
/// In that case the result is `None` if the table has a generated or invisible column. Images have exactly the stored columns,
/// which then differ from those of `*`.
pub fn selected_columns(table: &Table, names: Option<&[String]>) -> Option<Vec<usize>> {
    let stored = table.columns.iter().map(|column| &column.name);

    // `insert_order` has the columns that `*` selects.
    if names.is_none() && !stored.clone().eq(&table.insert_order) {
        return None;
    }

    Some(
        stored
            .enumerate()
            .filter(|(_, name)| names.is_none_or(|names| names.contains(name)))
            .map(|(at, _)| at)
            .collect(),
    )
}
