//! Checks the rows that an upsert was seen to write against the server's counts.
//!
//! The proxy looks up each row of the upsert in the table, by its unique values (`super::probes`). If the server has counted more
//! writes than those table rows can explain, the upsert has written a row that the proxy has not captured.
//!
//! For example, an `ON DUPLICATE KEY UPDATE` of three rows reports 4 affected rows. The proxy finds two new rows and one changed row.
//! Those explain 1 + 1 + 2, so nothing is left. If the server had reported 6, it would have updated one row more than the proxy has seen.
//!
//! A row is *watched* if it existed before the upsert and the proxy has its before image. A `Difference` sorts the table rows afterwards:
//! watched ones are `gone`, `changed` or `kept` as they were, and the others are `new`.

use super::{
    probes::{Hit, Probes},
    watch::{Difference, Watched},
};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::mysql::analyze::Conflict;
use atone_sql::table::Datum;
use std::collections::HashSet;

/// Counts the upsert's own rows, as in its VALUES list, by the result of their lookup. Such a row is *found in* a table row if
/// that has one of its unique values after the upsert.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// All rows of the statement.
    pub rows: u64,
    /// The upsert's rows that were found in no table row. They must have got their keys from AUTO_INCREMENT.
    pub missing: u64,
    /// The upsert's rows that were found in the same table row as an earlier one, or that a later one replaces.
    pub repeated: u64,
    /// The upsert's rows that are not repeated, and were found only in new table rows. They must have been inserted.
    fresh: u64,
    /// The keys of the table rows in which several of the upsert's rows were found. A later one may have changed such a row back.
    revisited: HashSet<Datum>,
}

impl Tally {
    /// Classifies each row of the upsert by the table rows in which it was found. `probes` has the upsert's rows. A `Hit` is a
    /// table row, with the indexes of the upsert's rows whose unique values have found it.
    pub(crate) fn of(probes: &Probes<'_>, conflict: Conflict, hits: &[Hit], watched: &Watched) -> Self {
        let count = probes.rows.len();
        let replaced = if conflict == Conflict::Replace { probes.repeated_later() } else { HashSet::new() };

        // For each of the upsert's rows, `found` has the table rows in which it was found.
        let mut found = vec![Vec::new(); count];
        for hit in hits {
            for value in &hit.lookups {
                found[value.row].push(&hit.row);
            }
        }
        let mut tally = Self { rows: count as u64, ..Self::default() };
        let mut seen = HashSet::new();
        for (at, rows) in found.into_iter().enumerate() {
            if replaced.contains(&at) {
                tally.repeated += 1;
                continue;
            }
            tally
                .revisited
                .extend(rows.iter().map(|row| &row.key.bytes).filter(|key| seen.contains(key)).cloned());

            // A row that was found in a watched row for the first time counts as none of the three.
            if rows.is_empty() {
                tally.missing += 1;
            } else if rows.iter().any(|row| seen.contains(&row.key.bytes)) {
                tally.repeated += 1;
            } else if !rows.iter().any(|row| watched.has(row)) {
                tally.fresh += 1;
            }
            seen.extend(rows.into_iter().map(|row| &row.key.bytes));
        }
        tally
    }

    /// How many writes to existing rows the server has counted, beyond the rows that are gone or changed. With `Some(0)`, each
    /// such write is visible. A greater number may be harmless, and the caller then makes further checks. `None` means that the
    /// rows cannot account for the count. Without the server's count `affected`, the result is 1, so that the caller makes those
    /// checks.
    ///
    /// The server counts 1 for an insert and 2 for an update. An unchanged row is 0, or 1 if the client has set
    /// CLIENT_FOUND_ROWS, which `found_rows` says. REPLACE counts each row that it inserts or deletes.
    ///
    /// For example, an `ON DUPLICATE KEY UPDATE` has two rows with the same new key, and `affected` is 3. The proxy finds one new
    /// row, so `inserted` is 1. The other 2 are one update, so `written` is 1. No row is gone or changed, but one is `repeated`,
    /// which explains that update. The result is `Some(1)`.
    pub(crate) fn unexplained(
        &self,
        conflict: Conflict,
        affected: Option<u64>,
        found_rows: bool,
        found: &Difference,
    ) -> Option<u64> {
        let [gone, changed, kept, new] =
            [&found.gone, &found.changed, &found.kept, &found.new].map(|r| r.len() as u64);
        let replaces = conflict == Conflict::Replace;

        // Count the inserts. An update of the key leaves one row gone and one new, and is no insert. There must be enough for the
        // rows that can only have been inserted.
        let inserted = new
            .checked_sub(if replaces { 0 } else { gone })
            .filter(|new| *new >= self.fresh + self.missing)?;

        // Some writes leave no difference: a second write to one row, a write that changes it back, and a REPLACE with equal values.
        let changed_back =
            found.kept.iter().filter(|row| self.revisited.contains(&row.key.bytes)).count() as u64;
        let explicable = self.repeated + if replaces { kept } else { changed_back };

        // RETURNING hides the count.
        let Some(affected) = affected else { return Some(1) };

        // Derive the writes to existing rows from the count. In the first arm each of the statement's rows counts 1, and each such
        // write 1 more. In the second, what the inserts and the visible updates leave over are further updates, at 2 each.
        let written = match replaces || found_rows {
            true => affected.checked_sub(self.rows)?,
            // MariaDB may count 1 for a row that it writes again unchanged.
            false => affected.checked_sub(inserted + 2 * (gone + changed))?.div_ceil(2) + gone + changed,
        };

        // The writes beyond the visible ones must all be of the kinds that leave no difference.
        written.checked_sub(gone + changed).filter(|more| *more <= explicable)
    }
}

/// The number of inserts and updates of an INSERT IGNORE, which is 2 for the reply `Records: 3 Duplicates: 1`. A statement with a
/// single row gets no such text, so the result is `None` unless it has affected no row.
pub(crate) fn writes_despite_ignore(ok: &OkPacket) -> Option<u64> {
    if ok.affected == 0 { Some(0) } else { ok.info_number(0)?.checked_sub(ok.info_number(1)?) }
}
