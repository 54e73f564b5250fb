//! Finds the large objects that a branch has created, and proves that it has changed no other.
//!
//! The undo deletes the new objects, and cannot restore one that existed before. `LargeObjectWrites` is what the session has
//! noted about them. The FunctionCall messages of a driver show which objects it has opened for writing. For SQL there are only
//! the server's row counters of `pg_largeobject`, which has one row for each *page* of an object.

use super::queries::query_one;
use crate::{catalog::backend_of, link::Link, transaction::LargeObjectWrites};
use atone_proxy_branch::{CommitError, resource::Resource};
use atone_proxy_io::wire::postgres::{Rows, text_at};
use atone_undo_log::images::postgres::search::{has_own_transaction, is_own_row};

/// New objects usually have the greatest OIDs. Other sessions may have created this many since.
const NEWEST: u64 = 100;
/// What an error names in place of a table.
const WHAT: &str = "large objects";

/// The OIDs of the new objects. Fails if the undo could not restore all large objects by deleting those.
pub(crate) async fn created_large_objects(
    link: &mut Link,
    writes: &LargeObjectWrites,
) -> Result<Vec<u32>, CommitError> {
    let refused = |why: String| Err(CommitError::Unrestorable(WHAT.to_owned(), why));
    let changes_existing = || {
        refused(
            "one that existed before has been changed or deleted; store new content in a new large object"
                .to_owned(),
        )
    };

    // The transaction has deleted an object or a page, or has overwritten a page before it created any object.
    if writes.has_other_change {
        return changes_existing();
    }
    let resource = link.resource.clone();

    // `newest` is the id of a transaction that began after this one's last write. `is_own_row` gives the SQL condition for a row
    // that this transaction has created, and needs that id as an upper bound.
    let newest = backend_of(&resource).newest_transaction().await.map_err(CommitError::Backend)?;
    let service = &resource.backend.account().user;

    // The undo must be allowed to delete the new objects.
    let rows = find_new_objects(link, writes, newest, service).await?;
    if let Some(row) = rows.iter().find(|row| text_at(row, 2) != Some("t")) {
        let owner = text_at(row, 1).unwrap_or_default();
        return refused(format!(
            "the service account may not delete those of {owner}; run GRANT {owner} TO {service}"
        ));
    }
    let numbers =
        |column: usize| rows.iter().filter_map(move |row| text_at(row, column)?.parse::<u32>().ok());
    let created = Vec::from_iter(numbers(0));

    // All writes must have gone to the new objects. The counters must show no more added pages than those objects have. If the
    // driver has written to an open object, it must be known to have opened only new ones for writing.
    let has_further_pages = writes.counted_pages > numbers(3).map(u64::from).sum::<u64>();
    let has_opened_other = writes.opened_for_writing.iter().any(|oid| !created.contains(oid));
    let has_opened_only_new = !writes.opened_for_writing.is_empty() && !has_opened_other;
    let may_have_written_other = writes.has_written_open_object && !has_opened_only_new;
    if has_further_pages || may_have_written_other {
        return changes_existing();
    }

    // A write that starts within a page overwrites that page, also in a new object. So the counters cannot tell whose page it was.
    if writes.has_overwritten_page && has_replaced_committed_page(link, &resource, newest).await? {
        return changes_existing();
    }
    Ok(created)
}

/// One row for each object that the transaction has created. The columns are:
///
/// 0. The OID.
/// 1. The owner.
/// 2. Whether the account `service` has the owner's rights.
/// 3. The number of pages, or 0 if the counters have shown none to compare it with.
async fn find_new_objects(
    link: &mut Link,
    writes: &LargeObjectWrites,
    newest: u64,
    service: &str,
) -> Result<Rows, CommitError> {
    // 262144 is `INV_READ`, a seek to the end (2) gives the size, and a page holds a quarter of a block.
    let pages = match writes.counted_pages {
        0 => "0",
        _ => {
            "pg_catalog.ceil(pg_catalog.lo_lseek64(pg_catalog.lo_open(t.oid, 262144), 0, 2) * 4.0 \
             / pg_catalog.current_setting('block_size')::pg_catalog.int4)"
        }
    };

    // `writes.created` is the most objects that the transaction can have created. Look among the newest objects first, and among
    // all if fewer than that are found.
    let mut rows = Vec::new();
    for limit in [(writes.created + NEWEST).to_string(), "ALL".to_owned()] {
        let sql = format!(
            "SELECT t.oid, pg_catalog.pg_get_userbyid(t.lomowner), pg_catalog.pg_has_role($1::pg_catalog.name, t.lomowner, 'USAGE'), \
             {pages} FROM (SELECT xmin, oid, lomowner FROM pg_catalog.pg_largeobject_metadata ORDER BY oid DESC LIMIT {limit}) t \
             WHERE {}",
            is_own_row(newest)
        );
        rows = query_one(link, &sql, &[service], &[]).await?;
        if rows.len() as u64 >= writes.created {
            break;
        }
    }
    Ok(rows)
}

/// Whether the transaction has overwritten a page of an object that existed before it.
async fn has_replaced_committed_page(
    link: &mut Link,
    resource: &Resource,
    newest: u64,
) -> Result<bool, CommitError> {
    // The service account sees only the committed pages. It lists the open or aborted transactions that have replaced one.
    let pages = ["pg_catalog.pg_largeobject t WHERE true".to_owned()];
    let removers = backend_of(resource).removers(&pages).await.map_err(CommitError::Backend)?;

    // The query returns no row if the client's transaction is among them.
    let sql = format!("SELECT 1 WHERE NOT {}", has_own_transaction(newest));
    Ok(query_one(link, &sql, &[&removers], &[]).await?.is_empty())
}
