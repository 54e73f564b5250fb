//! Finds uncaptured changes at commit, in the tables that the counters named. It compares the transaction's
//! view with the service account's. A branch needs READ COMMITTED for that.
//!
//! A row was written by this transaction if the transaction sees it and its creator is still in progress. A
//! row was deleted by it if it is visible outside both before and after the query, but not inside.

use super::{
    key_changes,
    queries::{check_readable, decode_rows, oids, query_all, query_one},
};
use crate::postgres::{catalog::backend_of, link::Link, statement::Param};
use crate::{
    backend::{Entry, HELD_LIMIT, Places, Postgres},
    txn::{AfterImages, BRANCH_BYTES, Branch, CommitError},
    wire::postgres::Rows,
};
use atone_undo_log::{
    postgres::search::{net, not_seen, own_rows},
    table::{Captured, Table},
};
use std::sync::Arc;

/// Those of these tables that have over 64 kB.
const LARGE: &str = "SELECT t FROM pg_catalog.unnest($1::pg_catalog.text::pg_catalog.oid[]) t WHERE pg_catalog.pg_relation_size(t) > 65536";

/// Adds the uncaptured changes to the branch. `needs_images`: it belongs to a global transaction.
pub async fn search_tables(
    link: &mut Link,
    branch: &mut Branch,
    after: &mut AfterImages,
    needs_images: bool,
) -> Result<(), CommitError> {
    if branch.postgres.uncaptured.is_empty() {
        return Ok(());
    }
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let entries = written(backend, branch).await?;
    let tables: Vec<&Table> = entries.iter().filter_map(|e| e.table.as_ref().ok()).collect();
    if needs_images
        && resource.backend.mode().may_prepare()
        && let Some(name) = texts(query_one(link, LARGE, &[&oids(&entries)], &entries).await?)
    {
        return Err(CommitError::Unsearchable(name.concat(), "an XA branch costs less than its scan".into()));
    }
    let newest = backend.newest_transaction().await.map_err(CommitError::Backend)?;
    let isolation = check_readable(link, &entries).await?;
    // An older snapshot makes further rows look deleted. That only widens a local write's lock check.
    if needs_images && isolation != "read committed" {
        let why = format!(
            "at isolation level {isolation} they cannot be distinguished from other transactions' changes (use READ COMMITTED)"
        );
        return Err(CommitError::Unsearchable(
            entries.first().map_or_else(String::new, |e| e.name.clone()),
            why,
        ));
    }
    let queries: Vec<_> = tables.iter().map(|table| (own_rows(table, newest), Vec::new())).collect();
    let own = query_all(link, &queries, &entries).await?;
    let mut queries = Vec::new();
    for (entry, table) in entries.iter().zip(&tables) {
        let held = match backend.held(entry, table).await {
            Err(error) if error.is_lock_wait() => {
                let why = "it has a table lock, for example from LOCK TABLE".to_owned();
                return Err(CommitError::Unsearchable(entry.name.clone(), why));
            }
            held => held.map_err(CommitError::Backend)?,
        };
        let Some(places) = held else {
            let why = format!("over {HELD_LIMIT} of its rows are, or once were, locked");
            return Err(CommitError::Unsearchable(entry.name.clone(), why));
        };
        queries
            .push((not_seen(table), vec![Param::of_type_text(&places.at), Param::of_type_text(&places.by)]));
    }
    let gone = query_all(link, &queries, &entries).await?;
    for (((entry, table), made), gone) in entries.iter().zip(&tables).zip(own).zip(gone) {
        let made = decode_rows(backend, entry, table, made).await?;
        let taken = match texts(gone).as_deref() {
            Some([at, by]) => {
                let places = Places { at: at.clone(), by: by.clone() };
                backend.rows_at(entry, &places).await.map_err(CommitError::Backend)?
            }
            _ => Vec::new(),
        };
        let keys: Vec<&Captured> = made.iter().filter(|_| !table.is_keyless()).collect();
        let before = backend.before_images(entry, &keys).await.map_err(CommitError::Backend)?;
        let at = branch.table(entry);
        key_changes::record(branch, at, net(table, &made, before, taken));
        after.extend(
            made.into_iter().filter(|_| !table.is_keyless()).map(|row| ((at, row.key.bytes.clone()), row)),
        );
    }
    let bytes: usize = after.values().map(|row| row.row.size()).sum();
    if needs_images && branch.rows() > resource.max_rows || bytes > BRANCH_BYTES {
        return Err(CommitError::TooLarge);
    }
    Ok(())
}

/// The tables and partitions to search.
async fn written(backend: &Postgres, branch: &Branch) -> Result<Vec<Arc<Entry>>, CommitError> {
    let mut entries = Vec::new();
    for (oid, name) in
        branch.postgres.written.iter().filter(|(_, name)| branch.postgres.uncaptured.contains(*name))
    {
        let refused = |why: &str| CommitError::Unsearchable(name.clone(), why.to_owned());
        let entry = backend.entry(*oid).await.map_err(CommitError::Backend)?;
        let entry = entry.ok_or_else(|| refused("it was dropped"))?;
        entry.restorable().map_err(|why| refused(&why))?;
        entries.push(entry);
    }
    Ok(entries)
}

/// The values of a single row. `None` if one is NULL.
fn texts(rows: Rows) -> Option<Vec<String>> {
    let values = rows.into_iter().next()?;
    values.into_iter().map(|value| String::from_utf8(value?).ok()).collect()
}
