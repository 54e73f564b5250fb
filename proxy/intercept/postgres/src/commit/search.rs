//! Finds at commit the *uncaptured* changes: those that no statement has returned, such as the writes of a trigger or function.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). They show which tables
//! have such changes, but not which rows. The search compares what the client's transaction sees of those tables with what the
//! service account sees, which is their committed state:
//!
//! * This transaction has written a row if it sees the row, and the row's creator (`xmin`) is still in progress.
//! * It has deleted a row if it does not see the row, although the service account sees it both just before and just after. That
//!   test needs READ COMMITTED, and a client from which no policy hides rows.
//!
//! The search first *guesses*: it reads only the newest rows, and those with *mentioned* values, which have occurred in the
//! transaction's statements or returned rows. If that finds as many row versions as the server has counted, it has found all
//! (`super::evidence`). Otherwise it scans the table.

use super::{
    evidence::Evidence,
    key_changes,
    queries::{Visibility, check_readable, decode_rows, oids, query_all, query_one},
};
use crate::{
    catalog::backend_of,
    link::Link,
    statement::Param,
    transaction::{Branch, RowVersions},
};
use atone_proxy_branch::{AfterImages, BRANCH_BYTES, CommitError};
use atone_proxy_database::{Entry, HELD_LIMIT, Places, Postgres};
use atone_proxy_io::wire::postgres::Rows;
use atone_sql::table::{Captured, Table};
use atone_undo_log::images::postgres::{
    likely_rows::{Newest, has_ascending_key, likely_rows},
    search::{net, not_seen, own_rows},
};
use std::{collections::BTreeMap, sync::Arc};

/// Selects the OIDs of those of the given tables that have over 64 kB.
const LARGE: &str = "SELECT t FROM pg_catalog.unnest($1::pg_catalog.text::pg_catalog.oid[]) t WHERE pg_catalog.pg_relation_size(t) > 65536";
/// A table with more changes than this is scanned at once.
const MAX_GUESSED_VERSIONS: u64 = 2_000;
/// The ranges of the two guesses. A `Newest` says how far from the end of a table new rows are looked for: among this many rows
/// with the greatest keys, and in this many last pages. Other sessions may have appended that many rows since this transaction
/// has.
const NEAR: Newest = Newest { rows: 50, pages: 3 };
const FAR: Newest = Newest { rows: 5_000, pages: 64 };
/// The condition of a scan.
const ALL_ROWS: &str = "true";

/// What a search has found in one table or partition.
struct Found {
    /// The table or partition, as the proxy's catalog describes it.
    entry: Arc<Entry>,
    /// The rows that the transaction has created.
    created: Vec<Captured>,
    /// The committed rows with the same keys.
    before: Vec<Captured>,
    /// The committed rows that it has deleted or updated, if they were looked for.
    removed: Vec<Captured>,
}

/// The two views that the search compares. `link` runs queries in the client's transaction, and `backend` as the service account.
struct Search<'a> {
    link: &'a mut Link,
    backend: &'a Postgres,
    /// The id of a transaction that began after the last write. It is an upper bound for the `xmin` of this transaction's rows.
    xmin_bound: u64,
    /// The transaction's isolation level, and whether policies may hide rows from it.
    visibility: Visibility,
}

/// Adds the uncaptured changes to the branch, and their after images to `after`.
///
/// `needs_images` says that the branch belongs to a global transaction, whose undo needs exactly the changed rows. Otherwise the
/// rows serve only for the lock check of a local write.
pub(crate) async fn search_tables(
    link: &mut Link,
    branch: &mut Branch,
    after: &mut AfterImages,
    mut evidence: Evidence,
    needs_images: bool,
) -> Result<(), CommitError> {
    if branch.specific.uncaptured.is_empty() {
        return Ok(());
    }

    // List the tables with uncaptured changes, and check that the session can read them.
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let mut unsolved = written(backend, branch).await?;
    let all = Vec::from_iter(unsolved.values().flatten().cloned());
    let (xmin_bound, visibility) = tokio::join!(backend.newest_transaction(), check_readable(link, &all));
    let xmin_bound = xmin_bound.map_err(CommitError::Backend)?;
    let mut search = Search { link, backend, xmin_bound, visibility: visibility? };

    // Guess, and then scan the tables whose rows no guess has found.
    let mut found = search.guess_all(&mut unsolved, &mut evidence).await?;
    found.extend(search.scan(&Vec::from_iter(unsolved.into_values().flatten()), needs_images).await?);

    // Add the rows to the branch, within its limits.
    for Found { entry, created, before, removed } in found {
        let table = table_of(&entry)?;
        let at = branch.table(&entry);

        // `net` matches the created row versions with the committed ones, and gives the net change of each row: an insert, an
        // update, a deletion or a change of its key. `record` adds those to the branch. Rows without a key have no after images.
        key_changes::record(branch, at, net(table, &created, before, removed));
        if !table.is_keyless() {
            after.extend(created.into_iter().map(|row| ((at, row.key.bytes.clone()), row)));
        }
    }

    // Check the size of the images, and take the memory that the branch has not been charged for yet.
    let bytes: usize = after.values().map(|row| row.row.size()).sum();
    let has_too_many_rows = needs_images && branch.rows() > resource.max_rows;
    if has_too_many_rows || bytes > BRANCH_BYTES {
        return Err(CommitError::TooLarge);
    }
    branch.make_room(0, bytes.saturating_sub(branch.bytes)).map_err(|_| CommitError::OutOfMemory)
}

impl Search<'_> {
    /// Guesses the changes of all `unsolved` tables, and removes those tables for which that succeeds.
    ///
    /// The rows of one table may lead to those of another, as an order leads to its lines. So the near guess is repeated while it
    /// succeeds for any table. The same is then done with the far guess.
    async fn guess_all(
        &mut self,
        unsolved: &mut BTreeMap<String, Vec<Arc<Entry>>>,
        evidence: &mut Evidence,
    ) -> Result<Vec<Found>, CommitError> {
        let mut found = Vec::new();
        for range in [NEAR, FAR] {
            let mut has_solved_any = true;
            while has_solved_any {
                has_solved_any = false;
                for (name, parts) in std::mem::take(unsolved) {
                    if let Some(changes) = self.guess(&name, &parts, evidence, range).await? {
                        found.extend(changes);
                        has_solved_any = true;
                    } else {
                        unsolved.insert(name, parts);
                    }
                }
            }
        }
        Ok(found)
    }

    /// Looks where the changes of a table probably are. `parts` are its written partitions, or else the table itself. Returns the
    /// changes, or `None` unless they are all that the server has counted.
    async fn guess(
        &mut self,
        name: &str,
        parts: &[Arc<Entry>],
        evidence: &mut Evidence,
        range: Newest,
    ) -> Result<Option<Vec<Found>>, CommitError> {
        // `counted` has the most row versions that the transaction can have created and removed, by the row counters. An INSERT
        // creates one, a DELETE removes one, and an UPDATE does both.
        let counted = evidence.counted(name);
        if counted.created.max(counted.removed) > MAX_GUESSED_VERSIONS {
            return Ok(None);
        }
        let mut conditions = Vec::new();
        for entry in parts {
            // A guess selects rows by their position (`ctid`), which is unique only within one partition.
            let Some(layout) = entry.as_postgres().layout.as_ref().filter(|layout| !layout.partitioned)
            else {
                return Ok(None);
            };
            let table = table_of(entry)?;

            // With an ascending key, the greatest keys lead to the new rows, so the near guess does not read the last pages. The
            // newest rows are read only if the transaction has created versions, so the range `newest` is `None` otherwise.
            let pages = if has_ascending_key(table) && range.rows == NEAR.rows { 0 } else { range.pages };
            let newest =
                (counted.created > 0).then_some(Newest { rows: counted.created + range.rows, pages });

            // The condition selects that range, the rows with mentioned values, and the children of deleted or updated parents.
            let removed_parents = |parent: &str| evidence.removed.get(parent);
            conditions.push(likely_rows((table, layout.oid), &evidence.mentioned, removed_parents, newest));
        }
        let has_key = !table_of(&parts[0])?.is_keyless();

        // `seen` counts the versions that the found rows account for. If they lack a row that a statement has returned, the guess
        // is certainly incomplete, and the count is zero.
        let seen = |found: &[Found]| {
            let created = Vec::from_iter(found.iter().flat_map(|part| &part.created));
            let replaced =
                Vec::from_iter(found.iter().flat_map(|part| part.before.iter().chain(&part.removed)));
            evidence.seen(name, &created, &replaced, has_key).unwrap_or_default()
        };

        // An insert, or an update that keeps its key, is found by its new version.
        let mut found = self.created_rows(parts, &conditions).await?;
        if seen(&found).created < counted.created {
            return Ok(None);
        }

        // Only a delete, or an update of a key, needs the costlier search for rows that have vanished.
        if seen(&found).removed < counted.removed && self.visibility.shows_removed_rows() {
            self.add_removed_rows(&mut found, &conditions).await?;
        }
        let RowVersions { created, removed } = seen(&found);
        if created < counted.created || removed < counted.removed {
            return Ok(None);
        }

        // These rows may lead to those of other tables.
        for Found { entry, created, before, removed } in &found {
            let table = table_of(entry)?;
            created.iter().chain(removed).for_each(|row| evidence.mentioned.add_row(table, row));
            evidence.note_removed(name, before.iter().chain(removed));
        }
        Ok(Some(found))
    }

    /// Finds all changes of these tables by reading them whole.
    async fn scan(&mut self, entries: &[Arc<Entry>], needs_images: bool) -> Result<Vec<Found>, CommitError> {
        let Some(first) = entries.first() else { return Ok(Vec::new()) };
        let refused = |why: String| Err(CommitError::Unsearchable(first.name.clone(), why));

        // Where the mode allows XA (`may_prepare`), a large table is not scanned. This error makes the branch an XA branch
        // instead, which stays prepared and needs no images. The error has the OID of the first large table in place of a name.
        if needs_images
            && self.link.resource.backend.mode().may_prepare()
            && let Some(large_oid) = texts(query_one(self.link, LARGE, &[&oids(entries)], entries).await?)
        {
            return Err(CommitError::Unsearchable(
                large_oid.concat(),
                "an XA branch costs less than its scan".into(),
            ));
        }
        if self.visibility.has_row_security {
            return refused(
                "row-level security hides rows from this account (write such a table by its own statement)"
                    .into(),
            );
        }
        // An older snapshot makes further rows look deleted. That only widens a local write's lock check.
        if needs_images && !self.visibility.shows_removed_rows() {
            let level = &self.visibility.isolation;
            return refused(format!(
                "at isolation level {level} they cannot be distinguished from other transactions' changes (use READ COMMITTED)"
            ));
        }
        let conditions = vec![ALL_ROWS.to_owned(); entries.len()];
        let mut found = self.created_rows(entries, &conditions).await?;
        self.add_removed_rows(&mut found, &conditions).await?;
        Ok(found)
    }

    /// The transaction's own rows that meet each table's condition, with the committed rows at their keys.
    async fn created_rows(
        &mut self,
        entries: &[Arc<Entry>],
        conditions: &[String],
    ) -> Result<Vec<Found>, CommitError> {
        let mut queries = Vec::new();
        for (entry, condition) in entries.iter().zip(conditions) {
            queries.push((own_rows(table_of(entry)?, condition, self.xmin_bound), Vec::new()));
        }
        let mut found = Vec::new();
        for (entry, rows) in entries.iter().zip(query_all(self.link, &queries, entries).await?) {
            let table = table_of(entry)?;
            let created = decode_rows(self.backend, entry, table, rows).await?;
            let keys = if table.is_keyless() { Vec::new() } else { Vec::from_iter(&created) };
            let before = match self.backend.before_images(entry, &keys).await {
                Err(error) if error.is_lock_wait() => return Err(table_is_locked(entry)),
                before => before.map_err(CommitError::Backend)?,
            };
            found.push(Found { entry: entry.clone(), created, before, removed: Vec::new() });
        }
        Ok(found)
    }

    /// Adds the committed rows that meet each table's condition, and that the transaction no longer sees.
    async fn add_removed_rows(
        &mut self,
        found: &mut [Found],
        conditions: &[String],
    ) -> Result<(), CommitError> {
        let entries = Vec::from_iter(found.iter().map(|part| part.entry.clone()));

        // A committed row that this transaction has removed has an `xmax`. The service account lists the rows with one, by their
        // positions (`at`) and the transactions that inserted them (`by`).
        let mut queries = Vec::new();
        for (entry, condition) in entries.iter().zip(conditions) {
            let table = table_of(entry)?;
            let held = match self.backend.held(entry, table, condition).await {
                Err(error) if error.is_lock_wait() => return Err(table_is_locked(entry)),
                held => held.map_err(CommitError::Backend)?,
            };
            let Some(places) = held else {
                let why = format!("over {HELD_LIMIT} of its rows are, or once were, locked");
                return Err(CommitError::Unsearchable(entry.name.clone(), why));
            };
            queries.push((
                not_seen(table),
                vec![Param::of_type_text(&places.at), Param::of_type_text(&places.by)],
            ));
        }

        // Of the committed rows that some transaction has locked or removed, take those that this one no longer sees.
        for (part, gone) in found.iter_mut().zip(query_all(self.link, &queries, &entries).await?) {
            // The query returns their places as two aggregates, which are NULL if the transaction still sees every row.
            if let Some([at, by]) = texts(gone).as_deref() {
                let places = Places { at: at.clone(), by: by.clone() };
                part.removed =
                    self.backend.rows_at(&part.entry, &places).await.map_err(CommitError::Backend)?;
            }
        }
        Ok(())
    }
}

fn table_is_locked(entry: &Entry) -> CommitError {
    CommitError::Unsearchable(
        entry.name.clone(),
        "it has a table lock, for example from LOCK TABLE".to_owned(),
    )
}

/// The table's description. Fails if an undo could not restore the table.
fn table_of(entry: &Entry) -> Result<&Table, CommitError> {
    entry.restorable().map_err(|why| CommitError::Unsearchable(entry.name.clone(), why))
}

/// Maps the name of each table with uncaptured changes to its written partitions, or else to the table itself.
async fn written(
    backend: &Postgres,
    branch: &Branch,
) -> Result<BTreeMap<String, Vec<Arc<Entry>>>, CommitError> {
    let mut tables: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (oid, name) in
        branch.specific.written.iter().filter(|(_, name)| branch.specific.uncaptured.contains(*name))
    {
        let entry = backend.entry(*oid).await.map_err(CommitError::Backend)?;
        let entry =
            entry.ok_or_else(|| CommitError::Unsearchable(name.clone(), "it was dropped".to_owned()))?;
        table_of(&entry)?;
        tables.entry(name.clone()).or_default().push(entry);
    }
    Ok(tables)
}

/// The values of a single row. `None` if one is NULL.
fn texts(rows: Rows) -> Option<Vec<String>> {
    let values = rows.into_iter().next()?;
    values.into_iter().map(|value| String::from_utf8(value?).ok()).collect()
}
