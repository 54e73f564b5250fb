//! Finds the rows that an INSERT adds to a table without a key.
//!
//! The undo deletes a row that equals the image, so a wrong image would delete another row. Before the INSERT runs, the server
//! computes the values of its rows, the *evaluated values*. A column may still store something else, such as a string that is cut
//! off. So the images are found in one of three ways:
//!
//! * The evaluated values are the images, if the form of each literal proves that it is stored unchanged, and the server gives no
//!   warning.
//! * Otherwise the service account reads the rows with those values before and after the statement, and takes the difference.
//! * If that finds too few rows, the server has stored other values. Larger parts of the table are then searched for uncommitted
//!   rows.
//!
//! The evaluated values are in `Probes::rows`, and `Probes::given` says which columns they are for. `Visibility::Latest` includes
//! uncommitted rows, and `Visibility::Committed` does not.

use super::{
    compare::{read_as_service, unverified},
    probes::Probes,
    write_error::WriteError,
};
use crate::{
    link::{Link, TextRow},
    transaction::Branch,
};
use atone_proxy_branch::Change;
use atone_proxy_database::Visibility;
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::table::{Captured, ColumnKind, Datum, Table};
use atone_undo_log::images::mysql::{self as mysql_images, Scope, proof};

/// A possible cause that the error names if the INSERT's rows are not found.
const HINT: &str =
    "it stores other values than it seems to give (give them exactly as the columns store them)";

/// What is known before the INSERT runs.
pub(crate) enum Baseline {
    /// The images of the new rows, unless the server warns.
    Proved(Vec<Captured>),
    /// The rows that already have the evaluated values, including uncommitted ones.
    Existing(Vec<Captured>),
    /// The query of an INSERT … SELECT has returned no rows when it was evaluated.
    NoRows,
}

impl Baseline {
    /// Takes the baseline before the INSERT. It reads the table, unless the images are `proved` or the INSERT has no rows.
    pub(crate) async fn read(
        link: &Link,
        probes: &Probes<'_>,
        proved: Option<Vec<Captured>>,
    ) -> Result<Self, WriteError> {
        if let Some(images) = proved {
            return Ok(Self::Proved(images));
        }

        // Empty `rows` prove that the INSERT has none only if some column was evaluated.
        if probes.rows.is_empty() && !probes.given.columns.is_empty() {
            return Ok(Self::NoRows);
        }
        let query = scope_by(probes, |_| true).query(probes.table);
        Ok(Self::Existing(read_as_service(link, probes.table, Visibility::Latest, &[query]).await?))
    }

    /// The rows that the INSERT with this reply has added.
    pub(crate) async fn new_rows(
        self,
        link: &Link,
        branch: &Branch,
        probes: &Probes<'_>,
        ok: &OkPacket,
    ) -> Result<Vec<Captured>, WriteError> {
        let table = probes.table;
        let inserted = ok.affected as usize;
        if inserted == 0 {
            return Ok(Vec::new());
        }
        let mut existing = match self {
            Self::Proved(images) if ok.warnings == 0 && images.len() == inserted => return Ok(images),
            Self::Proved(_) | Self::NoRows => None,
            Self::Existing(rows) => Some(rows),
        };

        // Search by all values, then only by the numbers, because strings may have been cut off, and then in the whole table.
        let mut scopes = vec![
            scope_by(probes, |_| true),
            scope_by(probes, |kind| *kind == ColumnKind::Number),
            scope_by(probes, |_| false),
        ];
        scopes.dedup();
        for scope in scopes {
            let query = &[scope.query(table)];

            // `existing` is the first query's result from before the INSERT, if it was read. Without it, the earlier state is the
            // committed rows with this branch's changes. The new rows are the `surplus`: with three equal rows after and one
            // before, two are new.
            let before = match existing.take() {
                Some(rows) => rows,
                None => {
                    let committed = read_as_service(link, table, Visibility::Committed, query).await?;
                    with_own_changes(committed, branch, table)
                }
            };
            let after = read_as_service(link, table, Visibility::Latest, query).await?;
            let new = Captured::surplus(&after, &before);

            // If one of the evaluated values is missing, a row was stored with another value, and lies outside the scope. The
            // count can then be right only because another session's row makes up for it.
            if new.len() == inserted && scope.is_exhausted_by(table, &new) {
                return Ok(new);
            }
            // There are too many new rows, so another session's are among them. A larger part of the table would have those too,
            // so the search ends.
            if new.len() > inserted {
                break;
            }
        }
        Err(unverified(&table.full_name(), HINT))
    }
}

/// The images of the new rows, from the evaluated values of all columns. `None` if one may be stored differently.
pub(crate) fn images_of(table: &Table, evaluated: &[TextRow]) -> Option<Vec<Captured>> {
    let image = |row: &[Option<Datum>]| {
        let mut values = table.columns.iter().zip(row);
        if !values.all(|(column, value)| proof::is_stored_unchanged(&column.kind, value.as_deref())) {
            return None;
        }
        mysql_images::decode(table, row.to_vec())
    };
    // The queries' rows need not line up with the table's. Joined together, they have the values of one new row after another.
    evaluated.concat().chunks(table.columns.len()).map(image).collect()
}

/// The part of the table whose rows have the evaluated values in the columns of the chosen kinds.
fn scope_by(probes: &Probes<'_>, is_chosen: fn(&ColumnKind) -> bool) -> Scope {
    probes.given.scope(probes.table, &probes.rows, is_chosen)
}

/// Applies the branch's earlier changes to committed rows of the table. That may add rows which the query would not match. They
/// do no harm, because the result is only subtracted from what the query finds after the INSERT.
fn with_own_changes(mut rows: Vec<Captured>, branch: &Branch, table: &Table) -> Vec<Captured> {
    let name = table.full_name();
    let mut deleted = Vec::new();
    for change in branch.changes.iter().filter(|change| branch.tables[change.table()].name == name) {
        match change {
            // `Resolved` has the images of inserted rows.
            Change::Resolved(_, added) => rows.extend_from_slice(added),
            Change::Deleted(_, row) => deleted.push(row.clone()),
            // Without a key, every write is recorded as deleted and added rows.
            Change::Updated(..)
            | Change::Moved(..)
            | Change::Inserted(..)
            | Change::Returned { .. }
            | Change::Locked { .. } => {}
        }
    }
    Captured::surplus(&rows, &deleted)
}
