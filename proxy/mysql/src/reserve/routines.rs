//! Reserves the rows that the routines and triggers of a local statement search for.

use super::wait::{KeyWait, WaitError, fail_wait, may_reserve};
use crate::{
    link::{End, Link},
    service_reads::ImageReads,
    settings::Settings,
    transaction::{Transaction, WriteEntry},
};
use atone_proxy_backend::Reach;
use atone_proxy_txn::{
    ClientError,
    isolation::{matching::Restricted, missed_rows::MissCheck, row_wait::Wait, table_uses::TableUses},
};
use atone_undo_log::{condition::Search, mysql::capture::conditions};
use std::{collections::BTreeSet, time::Instant};

/// Waits for the rows of the searches of a local statement that is not planned, and of the routines and triggers that it runs. `reach` has their tables.
/// Returns what must be checked before the commit, or `None` if the client has its error.
pub(crate) async fn reserve_for_routines<'t>(
    link: &mut Link,
    tx: &mut Transaction,
    searches: &BTreeSet<Search>,
    settings: &Settings,
    reach: &'t Reach,
) -> Result<Option<Vec<WriteEntry>>, End> {
    let Reach::Tables(tables) = reach else { return Ok(Some(Vec::new())) };
    if !may_reserve(link, tx) {
        return Ok(Some(Vec::new()));
    }
    let begun = Instant::now();
    let mut uses = TableUses::default();
    let mut images = ImageReads::new(link, settings);
    // A schema or a table may have a dot in its name.
    let splits = |table: &'t String| table.match_indices('.').map(|(at, _)| (&table[..at], &table[at + 1..]));
    for (schema, name) in Vec::from_iter(tables.written.iter().flat_map(splits)) {
        for search in searches.iter().filter(|search| search.uses(name)) {
            let entry = match link.mysql.table(schema, name).await {
                Ok(Some(entry)) => entry,
                Ok(None) => continue,
                // DDL has locked the table. The statement must wait for it in the server rather than fail.
                Err(error) if error.is_lock_wait() => continue,
                // No later check would notice a row that this search misses.
                Err(error) => return link.fail(&ClientError::backend(&error)).await.map(|()| None),
            };
            let Ok(table) = &entry.table else { continue };
            let mut by = search.restriction(table, |sql| conditions(sql, settings.mode, &[]));
            if by.filter.is_some()
                && !images.admit(link, settings, &Restricted { entry: entry.clone(), by: by.clone() }).await?
            {
                by.filter = None;
            }
            uses.add_locked(&entry, |_| by);
        }
    }
    let resource = link.resource.clone();
    let mut check = MissCheck::of_conditions(uses, None);
    let Ok(locks) = check.hidden_now(&resource.undecided, &mut images).await;
    if !locks.is_empty() {
        tx.reservations.request_again(&locks);
        match (KeyWait { kind: Wait::Hidden, ..KeyWait::new(None, begun) }).run(link, tx, locks).await {
            Ok(_) => {
                let Ok(()) = check.restart(&resource.undecided, &mut images).await;
            }
            Err(WaitError::End(end)) => return Err(end),
            Err(error) => return fail_wait(link, tx, error).await.map(|()| None),
        }
    }
    Ok(Some(vec![WriteEntry::Searched(Box::new(check), images)]))
}
