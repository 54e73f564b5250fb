//! What phase one does for the triggers that a branch's undo would fire. It notes the session's time zone, under which the undo
//! is to run them. It also has the server confirm that they would leave the before images unchanged.
//!
//! On MySQL an undo cannot turn triggers off. There are two hazards:
//!
//! * A trigger may assign a column of its own row, as in `SET NEW.name = TRIM(NEW.name)`. A *row check* has the server confirm
//!   that this would not change a before image.
//! * A trigger may keep a copy or a sum in another table, and find the row there by a *locating column*. If it uses only that
//!   column's old or only its new value, the undo of an UPDATE of that column would reach another row.

use crate::{
    link::{QueryResult, ServerConnection},
    transaction::Branch,
};
use atone_proxy_branch::{AfterImages, Change, CommitError};
use atone_proxy_database::{CONVERT, Entry, Firing, MySql, OWN_TIME_ZONE};
use atone_sql::{mysql::analyze::Verb, table::Row};
use atone_undo_log::images::mysql::ALL_ROWS;

const VERBS: [Verb; 3] = [Verb::Insert, Verb::Update, Verb::Delete];

/// Whether the branch may be refused for what a trigger would do to its rows.
pub(crate) fn has_row_checks(branch: &Branch) -> bool {
    with_triggers(branch).any(|(_, entry)| {
        !entry.locating_columns().is_empty() || VERBS.iter().any(|verb| !entry.row_checks(*verb).is_empty())
    })
}

/// The branch's tables that have triggers, each with its position in `branch.tables`.
pub(crate) fn with_triggers(branch: &Branch) -> impl Iterator<Item = (usize, &Entry)> {
    branch.tables.iter().map(|entry| &**entry).enumerate().filter(|(_, entry)| !entry.triggers.is_empty())
}

/// Checks that the undo is exact in spite of the triggers, and notes the session's time zone if the undo fires one. The branch's
/// inserted rows must have been read. `after` has the after images, by the table's position and the row's key.
pub(crate) async fn prepare_undo(
    server: &mut ServerConnection,
    mysql: &MySql,
    branch: &mut Branch,
    after: &AfterImages,
) -> Result<(), CommitError> {
    check_locating_columns(branch, after)?;

    // `by_undo` has the events that the undo of a kind of statement fires, such as DELETE for an INSERT.
    let undo_fires_trigger = with_triggers(branch).any(|(at, entry)| {
        let written = VERBS.into_iter().filter(|verb| !rows_written(branch, at, *verb).is_empty());
        let mut events = written.flat_map(|verb| Firing::of(verb, entry).by_undo);
        events.any(|event| entry.fired_by_undo(event).next().is_some())
    });

    // `OWN_TIME_ZONE` is NULL if the session has the server's default. `ALL_ROWS` overrides its `sql_select_limit`.
    if undo_fires_trigger {
        branch.specific.time_zone =
            match server.query_one(&format!("SELECT {OWN_TIME_ZONE} {ALL_ROWS}")).await? {
                QueryResult::Error(error) => return Err(CommitError::Database(error)),
                result => result.text(0),
            };
    }
    check_rows(mysql, branch).await
}

/// Fails with `Unrestorable` if an UPDATE has changed a column by which a trigger finds its row of a copy or sum.
fn check_locating_columns(branch: &Branch, after: &AfterImages) -> Result<(), CommitError> {
    for (at, entry) in with_triggers(branch) {
        for (trigger, name) in entry.locating_columns() {
            let column = branch.description(at).and_then(|table| table.column(&name));
            // Walk back through the changes. The result of an UPDATE is the next before image of its row, which `later` has by
            // key. For the row's last change it is the after image. `Moved` is an UPDATE of the key, and has its result itself.
            let mut later = std::collections::HashMap::new();
            for change in branch.changes.iter().rev().filter(|change| change.table() == at) {
                let Some(old) = change.before_image() else { continue };
                let next =
                    later.insert(&old.key.bytes, old).or_else(|| after.get(&(at, old.key.bytes.clone())));
                let new = match change {
                    Change::Updated(..) => next,
                    Change::Moved(_, _, to) => Some(to),
                    Change::Deleted(..)
                    | Change::Resolved(..)
                    | Change::Inserted(..)
                    | Change::Returned { .. }
                    | Change::Locked { .. } => continue,
                };

                // An unknown column or a missing image counts as a change.
                if column.zip(new).is_none_or(|(column, new)| old.row.0[column] != new.row.0[column]) {
                    let why = format!(
                        "its trigger {trigger} finds a row of another table by {name}, so the undo of a change of {name} would \
                         reach another row. Let the trigger handle both OLD.{name} and NEW.{name}, or set mode = \"auto\""
                    );
                    return Err(CommitError::Unrestorable(entry.name.clone(), why));
                }
            }
        }
    }
    Ok(())
}

/// Fails with `Unrestorable` if a trigger would change a before image.
async fn check_rows(mysql: &MySql, branch: &Branch) -> Result<(), CommitError> {
    for (at, entry) in with_triggers(branch) {
        let Ok(table) = &entry.table else { continue };
        for verb in VERBS {
            let rows = rows_written(branch, at, verb);
            let checks = entry.row_checks(verb);
            if rows.is_empty() || checks.is_empty() {
                continue;
            }
            let failed =
                mysql.failed_row_check(table, &rows, &checks, branch.specific.time_zone.as_deref()).await;
            let Some(check) = failed.map_err(CommitError::Backend)? else { continue };
            let trigger = &check.trigger.name;
            let column = check.column;

            // A trigger that fills in an omitted key gets a message of its own. `CONVERT` says how to make a trigger skip the
            // undo.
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

/// An image of each row of one table that the branch has written by a statement of the kind `verb`. That is the before image for
/// an UPDATE or DELETE. Inserted rows count once they have been read, which makes them `Change::Resolved`.
fn rows_written(branch: &Branch, table: usize, verb: Verb) -> Vec<&Row> {
    let mut rows = Vec::new();
    for change in branch.changes.iter().filter(|change| change.table() == table) {
        let (own_verb, images) = match change {
            Change::Updated(_, row) | Change::Moved(_, row, _) => (Verb::Update, std::slice::from_ref(row)),
            Change::Deleted(_, row) => (Verb::Delete, std::slice::from_ref(row)),
            Change::Resolved(_, rows) => (Verb::Insert, &rows[..]),
            Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => continue,
        };
        if own_verb == verb {
            rows.extend(images.iter().map(|image| &image.row));
        }
    }
    rows
}
