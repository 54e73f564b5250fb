//! Checks the rows that an upsert was seen to write against the server's counts.
//!
//! The proxy looks up each row of the upsert in the table, by its unique values (`super::probes`). If the server has counted more
//! writes than those table rows can explain, the upsert has written a row that the proxy has not captured.

use super::{
    probes::{Hit, Probes},
    watch::{Difference, Watched},
};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::mysql::analyze::Conflict;
use atone_sql::table::Datum;
use std::collections::HashSet;

/// How the rows of an upsert relate to the rows that they were found in.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// All rows of the statement.
    pub rows: u64,
    /// The upsert's rows that were found in no table row. They must have got generated numbers.
    pub missing: u64,
    /// The upsert's rows that were found in the same table row as an earlier one, or that a later one replaces.
    pub repeated: u64,
    /// The upsert's rows that are not repeated, and were found only in new table rows. They must have been inserted.
    fresh: u64,
    /// The keys of the table rows in which several of the upsert's rows were found. A later one may have changed such a row back.
    revisited: HashSet<Datum>,
}

impl Tally {
    /// Classifies each row of the upsert by the table rows in which it was found.
    pub(crate) fn of(probes: &Probes<'_>, conflict: Conflict, hits: &[Hit], watched: &Watched) -> Self {
        let count = probes.rows.len();
        let replaced = if conflict == Conflict::Replace { probes.repeated_later() } else { HashSet::new() };
        let mut found = vec![Vec::new(); count];
        for hit in hits {
            hit.lookups.iter().for_each(|(_, row)| found[*row].push(&hit.row));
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

    /// How many existing rows the server says it wrote, beyond those that differ. None if the numbers do not fit.
    ///
    /// It counts 1 for an insert and 2 for an update. An unchanged row is 0, or 1 with CLIENT_FOUND_ROWS. REPLACE
    /// counts each row that it inserts or deletes.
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
        // An update of the key leaves one row gone and one new.
        let inserted = new
            .checked_sub(if replaces { 0 } else { gone })
            .filter(|new| *new >= self.fresh + self.missing)?;
        let changed_back =
            found.kept.iter().filter(|row| self.revisited.contains(&row.key.bytes)).count() as u64;
        let explicable = self.repeated + if replaces { kept } else { changed_back };
        // RETURNING hides the count.
        let Some(affected) = affected else { return Some(1) };
        let written = match replaces || found_rows {
            true => affected.checked_sub(self.rows)?,
            // MariaDB may count 1 for a row that it writes again unchanged.
            false => affected.checked_sub(inserted + 2 * (gone + changed))?.div_ceil(2) + gone + changed,
        };
        written.checked_sub(gone + changed).filter(|more| *more <= explicable)
    }
}

/// The inserts and updates of an INSERT IGNORE: its records less its duplicates. One of a single row reports neither.
pub(crate) fn writes_despite_ignore(ok: &OkPacket) -> Option<u64> {
    if ok.affected == 0 { Some(0) } else { ok.info_number(0)?.checked_sub(ok.info_number(1)?) }
}
