//! What phase one does for the triggers that a branch's undo would fire. It notes the writer's time zone for them, and has the server
//! confirm that they would leave the before images unchanged.

use crate::link::{QueryResult, ServerConnection};
use atone_proxy_backend::{CONVERT, Entry, Firing, MySql, OWN_TIME_ZONE};
use atone_proxy_txn::{Branch, Change, CommitError};
use atone_undo_log::{
    mysql::{analyze::Verb, capture::ALL_ROWS},
    table::Row,
};

const VERBS: [Verb; 3] = [Verb::Insert, Verb::Update, Verb::Delete];

/// Whether the branch may be refused for what a trigger would do to its rows.
pub fn has_row_checks(branch: &Branch) -> bool {
    with_triggers(branch).any(|(_, entry)| VERBS.iter().any(|verb| !entry.row_checks(*verb).is_empty()))
}

/// The branch's tables that have triggers, with their indexes.
pub fn with_triggers(branch: &Branch) -> impl Iterator<Item = (usize, &Entry)> {
    branch.tables.iter().map(|entry| &**entry).enumerate().filter(|(_, entry)| !entry.triggers.is_empty())
}

/// Runs both steps. The branch's inserted rows must have been read.
pub async fn prepare_undo(
    server: &mut ServerConnection,
    mysql: &MySql,
    branch: &mut Branch,
) -> Result<(), CommitError> {
    let undo_fires_trigger = with_triggers(branch).any(|(at, entry)| {
        let written = VERBS.into_iter().filter(|verb| !rows_written(branch, at, *verb).is_empty());
        let mut events = written.flat_map(|verb| Firing::of(verb, entry).by_undo);
        events.any(|event| entry.fired_by_undo(event).next().is_some())
    });
    if undo_fires_trigger {
        branch.time_zone = match server.query_one(&format!("SELECT {OWN_TIME_ZONE} {ALL_ROWS}")).await? {
            QueryResult::Error(error) => return Err(CommitError::Database(error)),
            result => result.text(0),
        };
    }
    check_rows(mysql, branch).await
}

/// Fails with `Unrestorable` if a trigger would change a before image. It sends nothing on the session's connection.
pub async fn check_rows(mysql: &MySql, branch: &Branch) -> Result<(), CommitError> {
    for (at, entry) in with_triggers(branch) {
        let Ok(table) = &entry.table else { continue };
        for verb in VERBS {
            let rows = rows_written(branch, at, verb);
            let checks = entry.row_checks(verb);
            if rows.is_empty() || checks.is_empty() {
                continue;
            }
            let failed = mysql.failed_row_check(table, &rows, &checks, branch.time_zone.as_deref()).await;
            let Some(check) = failed.map_err(CommitError::Backend)? else { continue };
            let trigger = &check.trigger.name;
            let column = check.column;
            let why = if table.is_in_a_key(column) && entry.has_key_filled_by(check.trigger) {
                format!(
                    "its trigger {trigger} would replace the {column} of a stored row. Give that row another key"
                )
            } else {
                format!(
                    "its trigger {trigger} would change the old value of {column} when the undo restores it. {CONVERT}"
                )
            };
            return Err(CommitError::Unrestorable(entry.name.clone(), why));
        }
    }
    Ok(())
}

/// An image of each row of one table that the branch has written by this statement.
fn rows_written(branch: &Branch, table: usize, verb: Verb) -> Vec<&Row> {
    let mut rows = Vec::new();
    for change in branch.changes.iter().filter(|change| change.table() == table) {
        let (own_verb, images) = match change {
            Change::Updated(_, row) | Change::Moved(_, row, _) => (Verb::Update, std::slice::from_ref(row)),
            Change::Deleted(_, row) => (Verb::Delete, std::slice::from_ref(row)),
            Change::Resolved(_, rows) => (Verb::Insert, &rows[..]),
            Change::Inserted(..) | Change::Left { .. } | Change::Locked { .. } => continue,
        };
        if own_verb == verb {
            rows.extend(images.iter().map(|image| &image.row));
        }
    }
    rows
}
