//! The *evidence* of a local transaction says where the changes that no statement has returned probably are, and when all of them
//! have been found.
//!
//! Every INSERT and UPDATE of a row creates one row version, and every UPDATE and DELETE removes one. The server counts both. Once
//! as many versions of each kind have been seen, no other change of that table exists.
//!
//! This guides the search for those changes at the commit (`super::search`). The search first reads only the rows whose keys the
//! transaction has mentioned, and can stop as soon as the versions add up.
//!
//! For example, a transaction updates row 1 twice, and a trigger inserts row 2. The server counts 3 created and 2 removed
//! versions. The search finds the current versions of both rows (2 created), and the committed version of row 1 (1 removed). The
//! first update has returned a version that is no longer current, which adds one of each. The sums are 3 and 2, so nothing is
//! missing.

use crate::transaction::{Branch, RowVersions};
use atone_proxy_branch::Change;
use atone_sql::table::{Captured, Datum, Row};
use atone_undo_log::images::postgres::likely_rows::MentionedValues;
use std::collections::{BTreeMap, BTreeSet};

/// The evidence of one local transaction. Its tables are named as in lock keys.
#[derive(Default)]
pub(crate) struct Evidence {
    /// The values in the transaction's statements and returned rows that could be keys of the changed rows.
    pub mentioned: MentionedValues,
    /// For each table, the values by which foreign keys may reference its deleted or updated rows. They lead to the rows of a
    /// cascade.
    pub removed: BTreeMap<String, MentionedValues>,
    /// For each table and key, the versions that the transaction's statements have returned.
    returned: BTreeMap<String, BTreeMap<Datum, Returned>>,
    /// For each table, the most versions that the transaction can have created and removed.
    counted: BTreeMap<String, RowVersions>,
}

/// The versions of one row that statements have returned.
#[derive(Default)]
struct Returned {
    /// How many of them an `INSERT` or `UPDATE` has created. A `DELETE` creates none.
    versions: u64,
    /// The last of them, unless a statement has deleted it. It has no values outside a global transaction.
    last: Option<Row>,
}

impl Evidence {
    /// Collects the evidence from `branch`. Call it while the branch still has the rows that its statements have returned.
    pub(crate) fn of(branch: &mut Branch) -> Self {
        let mut evidence =
            Self { mentioned: std::mem::take(&mut branch.specific.mentioned), ..Self::default() };

        // Add up the server's counts by table, since each partition has its own.
        for (oid, name) in &branch.specific.written {
            // A table that was never counted is never proved complete.
            let versions = branch.specific.row_versions.get(oid).copied().unwrap_or(RowVersions::UNKNOWN);
            *evidence.counted.entry(name.clone()).or_default() += versions;
        }
        for change in &branch.changes {
            let Change::Returned { table, row, gone, new, old, .. } = change else { continue };
            let entry = &branch.tables[*table];
            let Ok(description) = &entry.table else { continue };
            for image in old.row().into_iter().chain([row]) {
                evidence.mentioned.add_row(description, image);
            }

            // `new`: the statement may have inserted the row. `gone`: it has deleted the row.
            if !new {
                evidence.note_removed(&entry.name, old.row().into_iter().chain([row]));
            }
            let returned = evidence.returned.entry(entry.name.clone()).or_default();
            let returned = returned.entry(row.key.bytes.clone()).or_default();
            returned.versions += u64::from(!gone);
            returned.last = (!gone).then(|| row.row.clone());
        }
        evidence
    }

    /// Notes deleted or updated rows of this table, from which a foreign key may have cascaded. It keeps their referenced values.
    pub(crate) fn note_removed<'r>(&mut self, table: &str, rows: impl Iterator<Item = &'r Captured>) {
        let values = self.removed.entry(table.to_owned()).or_default();
        for key in rows.flat_map(|row| &row.references.referenced) {
            values.add_text(&key.shown);
        }
    }

    /// The most versions that the transaction can have created and removed in this table.
    pub(crate) fn counted(&self, table: &str) -> RowVersions {
        self.counted.get(table).copied().unwrap_or(RowVersions::UNKNOWN)
    }

    /// How many versions are known to have been created and removed. The caller compares that with `counted`. A search has found
    /// both lists: `made` has the current rows that this transaction has written, and `replaced` the committed rows that it has
    /// updated or deleted. `has_key` says that the table has a key. `None` if the search has missed a returned row.
    pub(crate) fn seen(
        &self,
        table: &str,
        made: &[&Captured],
        replaced: &[&Captured],
        has_key: bool,
    ) -> Option<RowVersions> {
        let mut seen = RowVersions { created: made.len() as u64, removed: replaced.len() as u64 };

        // Without a key, a returned row cannot be matched with a row that the search has found.
        if !has_key {
            return Some(seen);
        }
        seen.removed = BTreeSet::from_iter(replaced.iter().map(|row| &row.key.bytes)).len() as u64;
        let current = BTreeMap::from_iter(made.iter().map(|row| (&row.key.bytes, &row.row)));
        for (key, Returned { versions, last }) in self.returned.get(table).into_iter().flatten() {
            // The returned versions that are not current have been created and removed again.
            let is_current = match last {
                Some(last) => {
                    let now = current.get(key)?;

                    // A local write returns only keys and no values, so its last version counts as the current one. Otherwise the
                    // values are compared. If they differ, a trigger or cascade has written the row again.
                    last.0.is_empty() || last == *now
                }
                None => false,
            };
            let outdated = versions - u64::from(is_current);
            seen += RowVersions { created: outdated, removed: outdated };
        }
        Some(seen)
    }
}
