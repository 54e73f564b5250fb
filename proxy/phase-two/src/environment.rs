//! What an undo does about the tables' own expressions, which the server evaluates again for the restored rows.
//!
//! A generated column or an index on an expression may depend on session settings, such as the time zone. The *environment* is
//! the writer's values of those settings, which the undo record has. The undo runs with them, and then verifies the computed
//! values.

use super::{stepwise::Undo, stop::Stop};
use atone_proxy_database::{Entry, TIME_ZONE};
use atone_undo_log::record::{Environment, UndoRecord};
use std::sync::Arc;

impl Undo<'_> {
    /// Chooses the time zone for a record without an environment, if an expression of its MySQL tables depends on the zone.
    ///
    /// If the server keeps that expression's result in a row or an index, a wrong zone could damage the index without any error.
    /// The undo is then blocked, unless an operator has `forced` it with `--restore`.
    ///
    /// An undo that is not blocked runs in `record.time_zone`, the writer's zone, which a record may have if its undo fires a
    /// trigger. Without that, it runs in the server's default zone. `entries` has the definitions of the record's tables.
    pub(crate) async fn assume_time_zone(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        forced: bool,
    ) -> Result<(), Stop> {
        if !entries.iter().flat_map(|entry| entry.zoned_expressions()).any(|one| one.reads_zone()) {
            return Ok(());
        }

        // `kept` is an expression whose result depends on the zone, and is stored in a row or an index.
        let kept = entries.iter().find_map(|entry| {
            Some((entry, entry.zoned_expressions().iter().find(|one| one.is_kept_by_zone())?))
        });
        match kept {
            Some((entry, expression)) if !forced => Err(Stop::Blocked(format!(
                "{} of {} depends on the time zone, and the undo record does not have the writer's zone. A release before 0.7.0 \
                 has written it, or the table was altered since. If the writer had the server's default zone, resolve it with --restore",
                expression.name, entry.name
            ))),
            Some(_) | None => {
                let mut assumed = Environment::default();
                assumed.settings.extend(record.time_zone.clone().map(|zone| (TIME_ZONE.to_owned(), zone)));
                Ok(self.tx.adopt(&assumed).await?)
            }
        }
    }

    /// Verifies that the restored rows have their old generated columns and index values.
    pub(crate) async fn check_computed_values(
        &mut self,
        record: &UndoRecord,
        entries: &[Arc<Entry>],
        environment: &Environment,
    ) -> Result<(), Stop> {
        for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.depends_on_session()) {
            // A row's first image is its state before the branch. A row that the branch has inserted has none.
            let images = record.rows.iter().zip(record.first_images());
            let restored = Vec::from_iter(
                images.filter(|(row, _)| row.table as usize == at).filter_map(|(_, first)| first),
            );
            if !self.tx.has_computed_values(entry, &restored, environment).await? {
                return Err(Stop::Blocked(format!(
                    "a generated column or index of {} would get another value than it had. Check that the server's system time \
                     zone and its time zone data are as they were at the write",
                    entry.name
                )));
            }
        }
        Ok(())
    }
}
