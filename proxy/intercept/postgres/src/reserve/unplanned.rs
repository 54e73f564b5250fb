//! Makes a write wait for its hidden rows when the proxy cannot read its matching rows beforehand. That is so for writes in
//! routines and triggers, within WITH, through views, by EXECUTE, and for MERGE. `rows_read` uses the same analysis to find the
//! rows that a statement reads.
//!
//! A row is *hidden* if it met the statement's condition until an undecided change.
//!
//! A *search* is one place where a statement, or stored code that it may run, finds a table's rows by a condition. The proxy
//! collects the searches and resolves their tables in the session. It then waits for the undecided rows that may have matched. A
//! *namesake* is any table with a search's name, in whichever schema. It stands for a table whose name could not be resolved.
//!
//! A search's `Origin` is the client's `Statement`, stored `Code` that resolves names as the session does, or `CodeWithOwnPath`,
//! which sets another `search_path`. The result is a `TableUses`, in which a `Restricted` is a resolved table with its condition.
//! A search's `RowUse` says which undecided changes count. For `Locked` only those that hide a row do, and for `Consulted` also
//! those that make a row match.
//!
//! `backend.side_effects()` is the *catalog's snapshot*: the routines, triggers and views as the service account has last read
//! them.

use super::{await_keys, compares_unreadable_column, find_table, renew_snapshot};
use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    round_trip::{Place, side_query},
    statement::{Execution, FoundSearches, Param, Statement},
    transaction::{NameGuess, SearchPath, Transaction},
};
use atone_proxy_database::Reach;
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::{
    missed_rows::MissCheck,
    restricted::Restricted,
    row_wait::Wait,
    table_uses::{Namesakes, TableUses},
};
use atone_sql::{
    postgres::{Class, Counted, Verb},
    stored_code::{Origin, OwnSearches, RowUse, Search, Searches},
};
use std::{sync::Arc, time::Instant};

/// Returns a row if `$1` names a view.
const IS_VIEW: &str =
    "SELECT 1 FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($1) AND relkind = 'v'";

/// The schemas that the session searches, including the implicit ones.
const SEARCH_PATH: &str = "SELECT pg_catalog.unnest(pg_catalog.current_schemas(true))";

/// Whether a statement's table may run stored code: a trigger, a default, a policy, or the trigger of a child.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TableCode {
    #[default]
    None,
    Possible,
}

/// Decides which of a statement's searches need this wait. `Wanted`: those in its own text do, as well as those of the code that
/// it reaches. `Awaited`: only those of that code do, because the ordinary reservation has waited for its own rows. `None`: it
/// needs no wait.
pub(super) fn own_searches(
    txn: &Transaction,
    searcher: Searcher<'_>,
    table_code: TableCode,
) -> Option<OwnSearches> {
    let statement = &searcher.execution.statement;

    let names_no_table =
        || statement.tables().iter().any(|name| txn.targets.guess(name) == NameGuess::NoTable);
    match statement.class() {
        // These statements write rows that their text does not show, such as MERGE, CALL and COPY, so nothing was reserved for
        // them.
        Class::Counted(Counted::Plain | Counted::Procedure | Counted::Copy) => Some(OwnSearches::Wanted),
        // Nothing was reserved for a statement that EXECUTE runs either.
        Class::Write(_) | Class::Locking(_) if searcher.is_prepared => Some(OwnSearches::Wanted),
        // The name may be a view. An insert searches rows only if it may skip one, as with `ON CONFLICT DO NOTHING`.
        Class::Write(write)
            if names_no_table() && (write.verb != Verb::Insert || statement.plan.may_skip_inserts()) =>
        {
            Some(OwnSearches::Wanted)
        }
        Class::Write(_) | Class::Locking(_) if statement.calls() || table_code == TableCode::Possible => {
            Some(OwnSearches::Awaited)
        }
        _ => None,
    }
}

/// A statement whose searches are looked up.
#[derive(Clone, Copy)]
pub(super) struct Searcher<'a> {
    pub execution: &'a Execution,
    /// The client has sent an EXECUTE, and `execution` is the prepared statement that it runs. Such a statement gets no
    /// reservation, and an INSERT gets no check for the rows that it skips as duplicates.
    pub is_prepared: bool,
}

/// Waits for the rows that are hidden now, and returns what the check after the statement needs. `None` if it chooses no rows.
pub(super) async fn wait(
    link: &mut Link,
    txn: &mut Transaction,
    searcher: Searcher<'_>,
    own: OwnSearches,
) -> Result<Option<MissCheck>, Stop> {
    let execution = searcher.execution;
    let begun = Instant::now();
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let plan = &execution.statement.plan;

    // Find the tables and conditions that the statement may use.
    let uses = if txn.targets.confirm_code(&resource, &execution.statement).await {
        let found = plan.searches(backend, own);
        let on_path = |path: &[String]| plan.searches_on_path(&backend.side_effects(), own, path);
        uses_in_session(link, txn, searcher, &found, &on_path).await?
    } else {
        uses_of(link, txn, searcher, &Searches::Everywhere).await?
    };
    if uses.is_empty() {
        return Ok(None);
    }

    // Wait for the holders of the rows that are hidden from those conditions. `request_again` makes the session wait even for
    // keys that it has reserved already.
    let xid = txn.binding.xid();
    let mut check = MissCheck::of_conditions(uses, xid);
    let locks = check.hidden_now(&resource.undecided, execution).await;
    if !locks.is_empty() {
        let place = Place::before_statement(link);
        txn.reservations.request_again(&locks);
        await_keys(link, txn, xid, locks, begun, |timeout| Wait::Hidden.limit(timeout), place).await?;

        // The check after the statement rejects its result if a branch that hid a row has been undone since the check began. An
        // undo that has ended this wait precedes the statement and does no harm, so the check starts anew. At the start of a
        // transaction, the snapshot is renewed too, so that it shows the restored rows.
        check.restart(&resource.undecided, execution).await;
        if txn.is_at_start(link) {
            renew_snapshot(link, txn).await?;
        }
    }
    Ok(Some(check))
}

/// The rows that a statement reads without a lock, also through views, routines and triggers.
pub(crate) async fn rows_read(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<TableUses, Stop> {
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    let plan = &execution.statement.plan;

    // The catalog's snapshot may lack a new function or trigger. If that cannot be ruled out, the statement may read any table.
    if !txn.targets.confirm_code(&resource, &execution.statement).await {
        return Ok(TableUses::whole(&Reach::Everything));
    }
    let reads = plan.reads(backend);
    let on_path = |path: &[String]| plan.reads_on_path(&backend.side_effects(), path);
    let searcher = Searcher { execution, is_prepared: false };
    Ok(uses_in_session(link, txn, searcher, &reads.found, &on_path).await?.into_reads())
}

/// The tables that a statement may use in this session.
///
/// Several schemas may have a view or routine of one name. `found` has the searches of all of them, and `on_path` gives only
/// those under one `search_path`. Reading the session's path costs a query, so that is done only if `found` may have searches
/// from a schema outside it.
async fn uses_in_session(
    link: &mut Link,
    txn: &mut Transaction,
    searcher: Searcher<'_>,
    found: &FoundSearches,
    on_path: &(dyn Fn(&[String]) -> Searches + Sync),
) -> Result<TableUses, Stop> {
    // `may_narrow` says that the session's path could rule some searches out. If they all come from the code of one schema, try
    // without the path first.
    let may_narrow = found.depends_on_path && !found.searches.is_empty();
    if !may_narrow || !found.spans_schemas {
        let uses = uses_of(link, txn, searcher, &found.searches).await?;

        // A table that the session cannot name is a sign that this schema is outside the path.
        if !may_narrow || uses.namesakes.is_empty() {
            return Ok(uses);
        }
    }
    let statement = &searcher.execution.statement;
    let Some(path) = Box::pin(search_path(link, txn, statement)).await? else {
        return uses_of(link, txn, searcher, &found.searches).await;
    };

    // The snapshot may have a called routine only in schemas outside the path. The routine that the session means may then be
    // newer, so the snapshot is read again. Without that routine, the statement would seem to use no table.
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    if statement.plan.calls_only_namesakes(&backend.side_effects(), &path)
        && Box::pin(backend.refresh_side_effects()).await.is_err()
    {
        return uses_of(link, txn, searcher, &Searches::Everywhere).await;
    }
    uses_of(link, txn, searcher, &on_path(&path)).await
}

/// The tables that these searches of a statement may use.
async fn uses_of(
    link: &mut Link,
    txn: &mut Transaction,
    searcher: Searcher<'_>,
    searches: &Searches,
) -> Result<TableUses, Stop> {
    let mut uses = TableUses::default();
    // The service account cannot see a function that the open transaction has created. Such a function may use any table.
    let calls_own_function = txn.targets.has_ddl()
        && searcher.execution.statement.plan.calls_unknown(&backend_of(&link.resource).side_effects());
    match searches {
        Searches::Listed(searches) if !calls_own_function => {
            for search in searches {
                add_search(link, txn, searcher, search, &mut uses).await?;
            }
        }
        Searches::Listed(_) | Searches::Everywhere => uses.namesakes.push(Namesakes::all(RowUse::Consulted)),
    }
    Ok(uses)
}

/// The schemas in the session's `search_path`, in lower case. Without them, a write in one tenant's schema would follow the views and
/// triggers of all tenants, and wait for their rows. `None` if the server cannot be asked now.
pub(crate) async fn search_path(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
) -> Result<Option<Arc<[String]>>, Stop> {
    // The server leaves out the schemas that do not exist, so an answer holds only for one snapshot of the catalog. `context` is
    // a number that changes whenever the session may resolve names differently.
    let catalog = backend_of(&link.resource).side_effects();
    let context = txn.targets.name_context();
    if let Some(known) = &txn.targets.search_path
        && known.context == context
        && known.catalog.as_ptr() == Arc::as_ptr(&catalog)
    {
        return Ok(Some(known.schemas.clone()));
    }

    if !may_query_before(link, txn, statement) || txn.targets.has_ddl() {
        return Ok(None);
    }

    // The query has no parameters, and the limit 0 means all rows. A name outside ASCII can be read only if the session uses
    // UTF-8.
    let rows = side_query(link, txn, Place::before_statement(link), SEARCH_PATH, &[], 0).await?;
    let names = rows
        .iter()
        .map(|row| text_at(row, 0).filter(|name| name.is_ascii() || link.uses_utf8()).map(str::to_lowercase));
    let schemas = names.collect::<Option<Arc<[String]>>>().filter(|schemas| !schemas.is_empty());
    txn.targets.search_path =
        schemas.clone().map(|schemas| SearchPath { context, catalog: Arc::downgrade(&catalog), schemas });
    Ok(schemas)
}

/// Whether a query of the proxy may precede this statement. From PostgreSQL 18 on, a procedure cannot commit after another statement
/// in its pipeline.
///
/// So a procedure within an implicit transaction gets no query, unless that transaction may have changed what names mean.
pub(crate) fn may_query_before(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    *statement.class() != Class::Counted(Counted::Procedure)
        || Place::before_statement(link) != Place::Implicit
        || txn.targets.may_have_changed_names()
}

/// Adds the tables that a search may use.
async fn add_search(
    link: &mut Link,
    txn: &mut Transaction,
    Searcher { execution, is_prepared }: Searcher<'_>,
    search: &Search,
    uses: &mut TableUses,
) -> Result<(), Stop> {
    let resource = link.resource.clone();
    let backend = backend_of(&resource);
    // The rows of a partition are locked under the name of its root. So for a partition's name, the namesakes are all tables
    // (`name: None`). `except` leaves out one table.
    let is_partition = backend.partition_names().has_any(std::slice::from_ref(&search.name));
    let namesakes = |except| Namesakes {
        name: if is_partition { None } else { Some(search.name.clone()) },
        schema: if is_partition { None } else { search.schema.clone() },
        except,
        row_use: search.row_use,
    };

    // Resolve the name. If it is no table that the client can use, decide which tables it may stand for.
    let may_query = may_query_before(link, txn, &execution.statement);
    let Some(entry) = find_table(link, txn, &search.written, may_query).await? else {
        // The tables of a known view have searches of their own.
        if backend.side_effects().stored_code.may_be_view(search) {
            return Ok(());
        }
        if search.origin != Origin::Statement {
            // The code may use a table that the client cannot.
            uses.namesakes.push(namesakes(None));
        } else if Box::pin(is_view(link, txn, &search.written)).await? {
            // The view's definition is not known, so it may use any table.
            uses.namesakes.push(Namesakes::all(search.row_use));
        } else if txn.targets.guess(&search.written) == NameGuess::Unknown {
            // The server could not be asked what the name means.
            uses.namesakes.push(namesakes(None));
        }
        return Ok(());
    };
    // `lists_rows` says that an INSERT lists its rows, and searches for their duplicates. If that is the client's own statement,
    // the rows that it skips are checked once it has run, so the search is not needed.
    if search.origin == Origin::Statement
        && !is_prepared
        && search.lists_rows()
        && execution.statement.plan.may_skip_inserts()
    {
        return Ok(());
    }

    // Under the code's own path, the name may mean a table of any other schema too.
    if search.origin == Origin::CodeWithOwnPath && !search.written.contains('.') {
        uses.namesakes.push(namesakes(Some(entry.name.clone())));
    }

    // Add the table with the search's condition. There is nothing to wait for if the table cannot be captured, or if `on` finds
    // that the search can miss no row, as when it names only rows that its transaction has locked already.
    let Some(restriction) = entry.table.as_ref().ok().and_then(|table| search.on(table)) else {
        return Ok(());
    };
    let mut rows = Restricted::new(&entry, restriction);

    // A client could time a wait, and so learn the values of columns that it may not read. If its own text compares such a
    // column, the server will refuse it, so the search is left out. In stored code, the search loses its condition instead.
    let has_column_grants =
        entry.as_postgres().layout.as_ref().is_some_and(|layout| txn.targets.has_column_grants(layout.oid));
    if search.origin == Origin::Statement && compares_unreadable_column(link, txn, execution, &entry).await? {
        return Ok(());
    }
    let may_reveal_columns = search.origin != Origin::Statement && has_column_grants;
    let trigger_may_store_other_values = search.lists_rows() && entry.has_triggers();
    if may_reveal_columns || trigger_may_store_other_values {
        // Without a condition, any undecided row of the table counts.
        rows.forget_predicate();
    }
    uses.add_search(rows, search.row_use);
    Ok(())
}

/// Whether a name that is no table is a view that the service account cannot see yet.
async fn is_view(link: &mut Link, txn: &mut Transaction, name: &str) -> Result<bool, Stop> {
    let place = Place::before_statement(link);
    Ok(!side_query(link, txn, place, IS_VIEW, &[Param::of_type_text(name)], 1).await?.is_empty())
}
