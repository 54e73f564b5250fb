//! Checks before the local commit that the undo will restore the branch's rows exactly.
//!
//! Three things can prevent that: an old value that no statement can store, a trigger that the undo fires (`super::triggers`),
//! and an expression of the table whose result depends on the session, for example on its time zone.
//!
//! An *unstorable* value is one that an ALTER TABLE has left in a column, and that no statement could store there. A table's
//! *zoned* expressions are those of its generated columns, indexes and CHECKs whose results may depend on the session.
//!
//! `after` has the after images of the branch's rows, by table index and key. The branch's *environment* is the session settings
//! under which its undo must run.

use super::triggers;
use crate::{
    link::{QueryResult, ServerConnection},
    transaction::Branch,
};
use atone_proxy_branch::{AfterImages, Change, CommitError};
use atone_proxy_database::{MySql, WrittenTable, index_value_queries};

const TIME_ZONE: &str = "SELECT CAST(@@session.time_zone AS BINARY) LIMIT 1";

/// Whether [`check_restorable`] may refuse the branch. It sends no query. Callers ask in advance, because a refused branch can
/// become an XA branch only while it is not registered. The four conditions are a trigger that needs a check, an expression that
/// depends on the session, an unstorable old value, and an old JSON value that could not be read.
pub(crate) fn may_be_refused(branch: &Branch) -> bool {
    let has_unstorable = |change: &Change| {
        let entry = &branch.tables[change.table()];
        let image = change.before_image().filter(|_| entry.as_mysql().may_hold_unstorable);
        image.is_some_and(|image| entry.unstorable_column(&image.row, None).is_some())
    };
    triggers::has_row_checks(branch)
        || branch.session_dependent_table().is_some()
        || branch.changes.iter().any(has_unstorable)
        || table_with_unread_value(branch).is_some()
}

/// The name of a table with a before image whose JSON was too large for the session to read.
fn table_with_unread_value(branch: &Branch) -> Option<&String> {
    branch.changes.iter().find_map(|change| {
        let entry = &branch.tables[change.table()];
        let mut values = entry.table.as_ref().ok()?.columns.iter().zip(&change.before_image()?.row.0);
        values
            .any(|(column, value)| value.as_ref().is_some_and(|value| column.kind.is_unread(value)))
            .then_some(&entry.name)
    })
}

/// Fails with `Unrestorable` if the undo would have to write a value that no statement can store.
fn check_storable(branch: &Branch, after: &AfterImages) -> Result<(), CommitError> {
    if let Some(table) = table_with_unread_value(branch) {
        let why = "an old row has a JSON value whose text exceeds max_allowed_packet. Raise that setting";
        return Err(CommitError::Unrestorable(table.clone(), why.to_owned()));
    }
    if !branch.tables.iter().any(|entry| entry.as_mysql().may_hold_unstorable) {
        return Ok(());
    }
    for (change, result) in branch.changes.iter().zip(branch.results_of_changes(after)) {
        let entry = &branch.tables[change.table()];
        let Some(before) = change.before_image() else { continue };

        // `result` is the row as this change has left it. The undo of an UPDATE need not write a column that is unchanged, but
        // any other undo writes the whole row.
        let result = result.filter(|_| matches!(change, Change::Updated(..))).map(|image| &image.row);
        if let Some(column) = entry.unstorable_column(&before.row, result) {
            let why = format!(
                "the row {} has a value in {column} that an ALTER TABLE has left there, and that no statement can store. \
                 Update that value outside a global transaction",
                before.key.shown
            );
            return Err(CommitError::Unrestorable(entry.name.clone(), why));
        }
    }
    Ok(())
}

/// Gives the branch what its undo needs of the session, which is mainly the time zone. Fails with `Unrestorable` if the undo
/// would not be exact even so.
pub(crate) async fn check_restorable(
    server: &mut ServerConnection,
    mysql: &MySql,
    branch: &mut Branch,
    after: &AfterImages,
) -> Result<(), CommitError> {
    check_storable(branch, after)?;

    // Check that the triggers which the undo fires leave it exact.
    if triggers::with_triggers(branch).next().is_some() {
        Box::pin(triggers::prepare_undo(server, mysql, branch, after)).await?;
    }
    let Some(entry) = branch.session_dependent_table() else { return Ok(()) };
    let refused = |why: &str| Err(CommitError::Unrestorable(entry.name.clone(), why.to_owned()));

    // The server is asked again, because a trigger or function may have set another zone than the known one.
    let session = match Box::pin(server.query_one(TIME_ZONE)).await? {
        QueryResult::Error(error) => return Err(CommitError::Database(error)),
        result => result,
    };
    let zone = session.text(0).ok_or(CommitError::Malformed("the session has no time zone"))?;

    // The undo runs with a single time zone. So all writes of the branch (`write_zones`) must have had the present one, if an
    // expression reads it.
    let reads_zone =
        branch.tables.iter().flat_map(|entry| entry.zoned_expressions()).any(|one| one.reads_zone());
    if reads_zone && branch.specific.write_zones.iter().any(|earlier| **earlier != *zone) {
        return refused(
            "it has expressions that depend on the time zone, and the session has changed its zone after a write. \
             Set time_zone before the local transaction",
        );
    }

    // Have the session compute the values of the indexes on expressions, for the old and the new rows.
    let mut tables = written_tables(branch, after);
    for table in &mut tables {
        let queries = index_value_queries(table.entry, &[&table.old[..], &table.new].concat());
        let why = "an index on an expression reads a JSON value whose types its text does not show";
        let queries =
            queries.ok_or_else(|| CommitError::Unrestorable(table.entry.name.clone(), why.to_owned()))?;
        // A query that fails gives `None`, which differs from any value that the undo would compute.
        let results = Box::pin(server.query(&queries)).await?;
        table.index_values.extend(queries.into_iter().zip(results.iter().map(|result| result.text(0))));
    }

    // Find the session settings under which the undo gets the same results. The outer error means that the server could not be
    // asked, and the inner one that there are no such settings.
    let found = mysql.environment_for(&tables, &zone).await.map_err(CommitError::Backend)?;
    branch.environment = found.map_err(|(table, why)| CommitError::Unrestorable(table, why))?;
    Ok(())
}

/// The branch's tables that have changed rows, each with the old and new images of those.
fn written_tables<'b>(branch: &'b Branch, after: &'b AfterImages) -> Vec<WrittenTable<'b>> {
    let mut tables = Vec::from_iter(branch.tables.iter().map(|entry| WrittenTable {
        entry,
        old: Vec::new(),
        new: Vec::new(),
        index_values: Vec::new(),
    }));
    for change in &branch.changes {
        let table = &mut tables[change.table()];
        table.old.extend(change.before_image().map(|image| &image.row));

        // These are inserted rows that have been read already.
        if let Change::Resolved(_, rows) = change {
            table.new.extend(rows.iter().map(|image| &image.row));
        }
    }
    for ((at, _), image) in after {
        tables[*at].new.push(&image.row);
    }
    tables.retain(|table| !table.old.is_empty() || !table.new.is_empty());
    tables
}
