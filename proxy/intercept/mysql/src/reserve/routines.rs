//! Reserves the rows that the routines and triggers of a local statement search for. A *local* statement is one outside a global
//! transaction.
//!
//! A *search* is a condition by which stored code chooses rows of a table. An undecided change may *hide* a row from it, so the
//! statement waits for such changes before it runs. For example, a trigger runs `UPDATE orders … WHERE state = 'open'` while a
//! global transaction has set one order to `'cancelled'`. The trigger would skip that row, although a rollback may open it again.
//!
//! `TableUses` collects the rows that matter. `Restricted` stands for those rows of one table that meet a condition, and
//! `Namesakes` for any row of the tables with a given name. Rows are `Consulted` if the code may choose other rows by them, so
//! that a change counts if the row matches before it or after it.

use super::wait::{KeyWait, WaitError, fail_wait, may_reserve};
use crate::{
    link::{End, Link, Stop},
    transaction::{Transaction, WriteEntry},
};
use crate::{plan::Literals, service_reads::limit_to_readable};
use atone_proxy_branch::ClientError;
use atone_proxy_database::Reach;
use atone_proxy_isolation::{missed_rows::MissCheck, row_wait::Wait, table_uses::TableUses};
use atone_proxy_isolation::{restricted::Restricted, table_uses::Namesakes};
use atone_sql::stored_code::{RowUse, Searches};
use std::time::Instant;

/// Waits for the undecided changes that hide rows from `searches`. This is for a statement whose written rows the proxy cannot
/// determine, such as a CALL (`local::unparsed`). The proxy can still find conditions in SQL text. `searches` are those in the
/// statement, and in the routines and triggers that it runs. `reach` has the tables that they may write, and `literals` the
/// statement's values.
///
/// Returns what must be checked before the commit. `None` means that the statement has failed, and that its error has been sent.
pub(crate) async fn reserve_for_routines(
    link: &mut Link,
    tx: &mut Transaction,
    searches: &Searches,
    literals: &Literals,
    reach: &Reach,
) -> Result<Option<Vec<WriteEntry>>, End> {
    // LOCK TABLES has waited for the undecided changes to its tables, and keeps new ones out. Reservations are impossible only in
    // tests.
    if link.state.tables_locked() || !tx.reservations.are_possible() {
        return Ok(Some(Vec::new()));
    }
    let begun = Instant::now();
    let uses = match searched_rows(link, searches, reach).await {
        Ok(uses) => uses,
        Err(stop) => return link.stop(stop).await.map(|()| None),
    };

    // Wait for the rows that are hidden now. `check` is what later finds the rows that the searches have missed. It is restarted
    // after the wait, so that an undo which has ended the wait does not fail the statement. `None` says that there is no xid.
    let resource = link.resource.clone();
    let mut check = MissCheck::of_conditions(uses, None);
    let locks = check.hidden_now(&resource.undecided, literals).await;

    // A session that may not wait now relies on that check alone.
    if !locks.is_empty() && may_reserve(link, tx) {
        // A request normally skips the keys that the transaction has reserved already. But a reservation is only a place in a
        // queue, and a cascade or trigger of another transaction may have hidden the row in spite of it. So those keys are
        // requested again, which waits for their global locks.
        tx.reservations.request_again(&locks);
        match (KeyWait { kind: Wait::Hidden, ..KeyWait::new(None, begun) }).run(link, tx, locks).await {
            Ok(_) => check.restart(&resource.undecided, literals).await,
            Err(WaitError::End(end)) => return Err(end),
            Err(error) => return fail_wait(link, tx, error).await.map(|()| None),
        }
    }
    Ok(Some(vec![WriteEntry::Searched(Box::new(check), literals.clone())]))
}

/// The rows that the `searches` may choose in the tables of `reach`.
async fn searched_rows(link: &mut Link, searches: &Searches, reach: &Reach) -> Result<TableUses, Stop> {
    let mut uses = TableUses::default();
    let mut tables = Vec::new();
    match reach {
        Reach::Everything => uses.namesakes.push(Namesakes::all(RowUse::Consulted)),
        // A table is named `schema.table`. Either part may contain a dot, so each possible split is tried.
        Reach::Tables(reached) => {
            for table in &reached.written {
                tables.extend(table.match_indices('.').map(|(at, _)| (&table[..at], &table[at + 1..])));
            }
        }
    }

    // Match the searches with the tables. Where they are not known, any row of a table with that name counts.
    for (schema, name) in tables {
        let lowercase = name.to_lowercase();
        let any_row = Namesakes {
            name: Some(lowercase.clone()),
            schema: Some(schema.to_lowercase()),
            except: None,
            row_use: RowUse::Consulted,
        };
        let Searches::Listed(searches) = searches else {
            uses.namesakes.push(any_row);
            continue;
        };
        let searches = Vec::from_iter(searches.iter().filter(|search| search.name == lowercase));
        if searches.is_empty() {
            continue;
        }
        let entry = match link.mysql.table(schema, name).await {
            Ok(Some(entry)) => entry,
            Ok(None) => continue,
            // DDL has locked the table. The statement must wait for it in the server rather than fail.
            Err(error) if error.is_lock_wait() => {
                uses.namesakes.push(any_row);
                continue;
            }
            // No later check would notice a row that this search misses.
            Err(error) => return Err(ClientError::backend(&error).into()),
        };
        for search in searches {
            // `entry.table` is an error if the table's rows cannot be captured. No branch with an undo record may write such a
            // table, so it is skipped. `on` gives the search's condition for the table, or `None` if it can miss no row there.
            let Some(restriction) = entry.table.as_ref().ok().and_then(|table| search.on(table)) else {
                continue;
            };
            let mut rows = Restricted::new(&entry, restriction);

            // The statement waits only if an undecided row meets the condition. So with `WHERE salary > 5000`, a client could
            // learn from the delay about a column that it may not read. `limit_to_readable` drops such a condition, so that every
            // row counts. That costs a query, and matters only while the table has undecided rows. The `None` says that the
            // statement has no xid. A client that uses `session_track_transaction_info` would notice the query in its open
            // transaction, so its condition is dropped without one. In autocommit the proxy hides its queries from such a client
            // (`link::tracking`).
            if link.resource.undecided.has_holders(&entry.name, None) {
                if link.state.is_tracked() && !link.state.autocommits() {
                    rows.forget_predicate();
                } else {
                    limit_to_readable(link, &mut rows).await?;
                }
            }
            uses.add_search(rows, search.row_use);
        }
    }
    Ok(uses)
}
