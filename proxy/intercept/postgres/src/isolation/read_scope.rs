//! Which rows a statement reads without a lock, as far as the proxy can tell without running it.
//!
//! Usually the names of its tables show that no undecided change concerns it, and nothing more is looked up.
//!
//! A statement is *quiet* if no undecided change concerns a table with one of its names. A *namesake* is a table of the same name
//! in another schema.
//!
//! A plan's `reads` has the names of the tables that the statement may read, also through the code of its views and functions.
//! Its `has_later_snapshots` says that a routine reads some of the rows, perhaps in a later snapshot than the statement's.
//! `any_table()` is the list of names that stands for every table. `since` is the moment before the statement's snapshot.
//!
//! The result is a `TableUses`. Its *restricted* uses are the tables that the catalog has resolved, each with the statement's
//! condition on it. Of its `unresolved` tables and `namesakes` only the names are known, so any of their rows may matter.

use super::tables_read::is_plain_read;
use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    reserve::{rows_read, search_path, table_named},
    statement::{Execution, Statement},
    transaction::{NameGuess, Transaction},
};
use crate::{
    round_trip::{Place, side_query},
    statement::Param,
};
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::restricted::Restricted;
use atone_proxy_isolation::table_uses::{TableUses, any_table};
use atone_sql::postgres::Class;
use atone_sql::postgres::quote;
use atone_sql::stored_code::Searches;
use std::{collections::BTreeSet, sync::Arc};

/// Returns the OID of the table with this name, or NULL. A temporary table has no undecided rows.
const TABLE: &str = "SELECT (SELECT oid FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1) \
    AND relkind <> 'v' AND relpersistence <> 't')";

/// Whether a statement may return or copy rows of a user's table.
pub(crate) fn may_read_tables(link: &Link, statement: &Statement) -> bool {
    let may_run_query = match statement.class() {
        Class::Read | Class::Write(_) | Class::Locking(_) | Class::Counted(_) => true,
        // DDL and statements that cannot be parsed read rows only if they run a query. A statement that may write rows counts as
        // running one, as `CREATE TABLE … AS` does.
        Class::Unsupported(_) => {
            statement.gives_rows()
                || statement.plan.traits.kind_may_write_rows
                || statement.starts_with(&["DECLARE", "REFRESH"])
                || runs_reading_code(link, statement)
        }
        _ => false,
    };
    may_run_query && !statement.plan.reads(backend_of(&link.resource)).names.is_empty()
}

/// Whether DDL may run a routine that reads tables: a trigger for TRUNCATE, or a function that fills a new or converted column.
fn runs_reading_code(link: &Link, statement: &Statement) -> bool {
    let backend = backend_of(&link.resource);
    let may_run_code = statement.starts_with(&["TRUNCATE"])
        || (statement.starts_with(&["ALTER"])
            && statement.plan.fills_column_by_routine(&backend.side_effects()));
    may_run_code && statement.plan.reads(backend).has_later_snapshots
}

/// Whether the catalog can tell which tables a statement reads. If not, it may read any.
async fn is_known(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    let is_legible = statement.is_utf8() && (link.uses_utf8() || statement.text.is_ascii());
    // The service account cannot see what the open transaction has created. `confirm_code` makes sure that the cached catalog has
    // the statement's views and functions.
    is_legible && !txn.targets.has_ddl() && txn.targets.confirm_code(&link.resource, statement).await
}

/// The names that a statement's tables may have in lock keys, in lower case and without their schemas.
pub(super) async fn table_names(link: &Link, txn: &Transaction, statement: &Statement) -> Vec<String> {
    if !is_known(link, txn, statement).await {
        return any_table().to_vec();
    }
    let backend = backend_of(&link.resource);
    let names = &statement.plan.reads(backend).names;
    // The rows of a partition are locked under the name of its root.
    if backend.partition_names().has_any(names) { any_table().to_vec() } else { names.clone() }
}

/// Whether a statement seems quiet in the proxy's copy of the global locks. The copy may be behind, so this is only advice.
pub(super) async fn seems_quiet(
    link: &Link,
    txn: &Transaction,
    statement: &Statement,
    since: Moment,
) -> bool {
    // `reads_as` is the session's own global transaction, whose undecided changes its reads may see. The test for all tables
    // comes first, because it needs no lookup of names.
    let undecided = &link.resource.undecided;
    let xid = txn.binding.reads_as();
    undecided.seems_quiet(since, xid, any_table())
        || undecided.seems_quiet(since, xid, &table_names(link, txn, statement).await)
}

/// Like [`seems_quiet`], for certain, once the statement has run.
pub(super) async fn was_quiet(link: &Link, txn: &Transaction, statement: &Statement, since: Moment) -> bool {
    let undecided = &link.resource.undecided;
    let xid = txn.binding.reads_as();
    undecided.was_quiet(since, xid, any_table()).await
        || Box::pin(async { undecided.was_quiet(since, xid, &table_names(link, txn, statement).await).await })
            .await
}

/// The prepared statement that an EXECUTE runs, if its text shows all tables that the EXECUTE reads. It does not if an argument may
/// call a function, or if it is a write whose triggers, defaults or policies read further tables.
pub(super) async fn executed_with_all_reads(
    link: &Link,
    txn: &Transaction,
    execute: &Statement,
) -> Option<Execution> {
    let executed = link.executed_by(execute)?;
    // One parenthesis opens the arguments, so a second one may be a call, as in `EXECUTE p(f())`.
    let may_call_in_argument = execute.plan.traits.has_second_parenthesis;
    if may_call_in_argument {
        return None;
    }
    let prepared = &executed.statement;
    if *prepared.class() != Class::Read {
        let names = table_names(link, txn, prepared).await;
        if prepared.plan.reads(backend_of(&link.resource)).has_later_snapshots
            || !names.iter().all(|name| prepared.plan.table_names().contains(name))
        {
            return None;
        }
    }
    Some(executed)
}

/// The rows that a query reads. `None` if it may read any table. Only the table locks that its run takes can then tell which
/// tables it has read.
pub(super) async fn uses_of_query(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<Option<Arc<TableUses>>, Stop> {
    let statement = &execution.statement;
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    if table_names(link, txn, statement).await == any_table() {
        return uses_on_search_path(link, txn, execution).await;
    }

    // `conditions` has each place where the query names a table, with its condition there. If the query reads no other table,
    // those conditions describe all its rows, and it can be rewritten to use before images. It does read others through a view,
    // through a routine (`has_later_snapshots`), or through any function unless it is a plain read.
    let reads = statement.plan.reads(backend);
    if let Some(conditions) = statement.plan.conditions()
        && reads.names.iter().all(|name| statement.plan.table_names().contains(name))
        && !reads.has_later_snapshots
        && is_plain_read(link, statement).await
    {
        let mut entries = Vec::new();
        let mut are_all_known = true;
        for place in conditions.uses() {
            let entry = table_named(link, txn, place.text()).await?;

            // A name that means neither a table nor a view belongs to a `WITH` query.
            let is_common_table = || {
                place.may_be_common_table()
                    && txn.targets.guess(place.text()) == NameGuess::NoTable
                    && !backend.side_effects().stored_code.has_view(&place.path())
            };
            are_all_known &= entry.is_some() || is_common_table();
            entries.push(entry);
        }
        if are_all_known {
            // `on_tables` applies the plan's conditions to these catalog entries.
            return Ok(Some(link.plans.on_tables(&statement.plan, &entries).read_rows().clone()));
        }
    }

    // Otherwise `rows_read` follows the query through its views and routines.
    Ok(Some(Arc::new(rows_read(link, txn, execution).await?)))
}

/// Like [`uses_of_query`], for a query whose plan says that it may read any table.
///
/// The plan follows the views and functions of all schemas. `SELECT f()` may thus seem to read anything only because some other
/// schema has an `f` with dynamic SQL. So this looks again with the session's `search_path`.
async fn uses_on_search_path(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<Option<Arc<TableUses>>, Stop> {
    let statement = &execution.statement;
    let may_narrow = is_known(link, txn, statement).await
        && statement.plan.reads(backend_of(&link.resource)).found.spans_schemas;
    if !may_narrow {
        return Ok(None);
    }
    let rows = rows_read(link, txn, execution).await?;
    // An entry of `namesakes` without a name stands for all tables.
    let are_all_named =
        rows.unresolved.is_empty() && rows.namesakes.iter().all(|namesakes| namesakes.name.is_some());
    Ok(if are_all_named { Some(Arc::new(rows)) } else { None })
}

/// Whether a namesake of one of the statement's tables has had an undecided change, which the check has not looked at. The server
/// may have read that namesake: the proxy's cache of names follows only the client's statements, but a trigger or a view can
/// change the `search_path` too.
pub(super) fn may_be_mistaken(link: &Link, statement: &Statement, uses: &TableUses, since: Moment) -> bool {
    may_have_read_namesake(link, statement, uses, since, |_| true)
}

/// Like [`may_be_mistaken`], if the session's table locks show which tables it `may_have_accessed`.
pub(super) fn may_have_read_namesake(
    link: &Link,
    statement: &Statement,
    uses: &TableUses,
    since: Moment,
    may_have_accessed: impl Fn(&str) -> bool,
) -> bool {
    let reads = statement.plan.reads(backend_of(&link.resource));

    // A changed table does no harm if the check has looked at it, or if the statement cannot have meant it.
    let is_settled = |table: &str| {
        uses.restricted().any(|rows| rows.entry.name == table)
            || !may_have_accessed(table)
            || is_only_in_other_schemas(&reads.found.searches, table)
    };
    link.resource.undecided.view().peek(|view| view.has_changed_namesake(since, &reads.names, is_settled))
        == Some(true)
}

/// Whether the searches name this `schema.table` only with other schemas. No `search_path` can then lead them to it.
fn is_only_in_other_schemas(searches: &Searches, table: &str) -> bool {
    let Searches::Listed(searches) = searches else { return false };
    let table = table.to_lowercase();
    let mut is_searched = false;
    for search in searches {
        let Some(schema) = table.strip_suffix(&search.name).and_then(|prefix| prefix.strip_suffix('.'))
        else {
            continue;
        };
        let names_other_schema = search.schema.as_ref().is_some_and(|written| written != schema);
        if !names_other_schema {
            return false;
        }
        is_searched = true;
    }
    is_searched
}

/// Asks the server whether each name of a statement that [may be mistaken](may_be_mistaken) means one of the tables in `uses`, or
/// no table.
pub(super) async fn confirms_names(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
    uses: &TableUses,
) -> Result<bool, Stop> {
    let oids =
        uses.restricted().filter_map(|rows| Some(rows.entry.as_postgres().layout.as_ref()?.oid.to_string()));
    let oids = Vec::from_iter(oids);
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let reads = statement.plan.reads(backend);
    let mut names = reads.names.clone();

    // Leave out the names that only the code of schemas outside the `search_path` uses. That is right only if the cached path,
    // from which `uses` was made, still holds. So it is taken out of the cache, which makes `search_path` ask the server.
    if reads.found.spans_schemas
        && let Some(cached) = txn.targets.search_path.take()
        && let Some(path) = search_path(link, txn, statement).await?.filter(|path| *path == cached.schemas)
        && let Searches::Listed(searches) = statement.plan.reads_on_path(&backend.side_effects(), &path)
    {
        names.retain(|name| searches.iter().any(|search| search.name == *name));
    }

    // Ask the server for each name. `names` are in lower case, which would miss a table such as `"Orders"`, so the tables' own
    // spellings are added.
    let tables = uses.restricted().filter_map(Restricted::table).map(|table| table.name.clone());
    for name in BTreeSet::from_iter(names.into_iter().chain(tables)) {
        let place = Place::before_statement(link);
        let params = [Param::of_type_text(&quote(&name))];
        let rows = side_query(link, txn, place, TABLE, &params, 1).await?;
        let Some(row) = rows.first() else { return Ok(false) };
        let means_other_table = text_at(row, 0).is_some_and(|oid| !oids.iter().any(|known| known == oid));
        if means_other_table {
            return Ok(false);
        }
    }
    Ok(true)
}
