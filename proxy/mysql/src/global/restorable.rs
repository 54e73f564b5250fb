//! The checks before the local commit that the undo will be exact, in spite of the tables' own expressions and triggers.

use super::triggers;
use crate::{
    link::{QueryResult, ServerConnection},
    transaction::Branch,
};
use atone_proxy_backend::{MySql, WrittenTable};
use atone_proxy_txn::{AfterImages, Change, CommitError};

/// The session's time zone, and whether it has the server's names and numbers for dates.
const SESSION: &str = "SELECT CAST(@@session.time_zone AS BINARY), CAST(@@session.lc_time_names = @@global.lc_time_names \
    AND @@session.default_week_format = @@global.default_week_format AS BINARY) LIMIT 1";

/// Whether [`check_restorable`] may refuse the branch.
pub(crate) fn may_be_refused(branch: &Branch) -> bool {
    triggers::has_row_checks(branch) || branch.session_dependent_table().is_some()
}

/// Gives the branch what its undo needs of the session. Fails with `Unrestorable` if that would not be enough.
pub(crate) async fn check_restorable(
    server: &mut ServerConnection,
    mysql: &MySql,
    branch: &mut Branch,
    after: &AfterImages,
) -> Result<(), CommitError> {
    if triggers::with_triggers(branch).next().is_some() {
        Box::pin(triggers::prepare_undo(server, mysql, branch, after)).await?;
    }
    let Some(entry) = branch.session_dependent_table() else { return Ok(()) };
    let refused = |why: &str| Err(CommitError::Unrestorable(entry.name.clone(), why.to_owned()));

    // The server is asked again, because a trigger or function may have set another zone than the known one.
    let session = match Box::pin(server.query_one(SESSION)).await? {
        QueryResult::Error(error) => return Err(CommitError::Database(error)),
        result => result,
    };
    let zone = session.text(0).ok_or(CommitError::Malformed("the session has no time zone"))?;
    if branch.specific.write_zones.iter().any(|earlier| **earlier != *zone) {
        return refused(
            "it has expressions that depend on the time zone, and the session has changed its zone after a write. \
             Set time_zone before the local transaction",
        );
    }
    let is_localized =
        branch.tables.iter().flat_map(|entry| &entry.as_mysql().zoned).any(|one| one.is_localized());
    if is_localized && session.text(1).as_deref() != Some("1") {
        return refused(
            "it has expressions that may depend on lc_time_names or default_week_format. Give the session the server's values",
        );
    }
    let found =
        mysql.environment_for(&written_tables(branch, after), &zone).await.map_err(CommitError::Backend)?;
    branch.environment = found.map_err(|(table, why)| CommitError::Unrestorable(table, why))?;
    Ok(())
}

fn written_tables<'b>(branch: &'b Branch, after: &'b AfterImages) -> Vec<WrittenTable<'b>> {
    let mut tables = Vec::from_iter(branch.tables.iter().map(|entry| WrittenTable {
        entry,
        old: Vec::new(),
        new: Vec::new(),
    }));
    for change in &branch.changes {
        let table = &mut tables[change.table()];
        table.old.extend(change.before_image().map(|image| &image.row));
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
