//! Proves that a function's changes to the system catalogs concern only temporary tables, and so need no undo.
//!
//! The row counters name the changed catalogs. The client's transaction sees the rows that it has added to them, and the service
//! account still sees those that it has removed. None of these rows may describe a permanent object.

use super::missed_rows::queries;
use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    statement::Param,
    transaction::UncapturedChange,
};
use atone_proxy_branch::ClientError;
use atone_undo_log::images::postgres::search::{has_own_transaction, is_own_row};

const TEMPORARY_TABLES: &str = "(SELECT oid FROM pg_catalog.pg_class WHERE relpersistence = 't')";
const TEMPORARY_SCHEMAS: &str =
    "(SELECT oid FROM pg_catalog.pg_namespace WHERE nspname ~ '^pg_(toast_)?temp_')";

/// The catalogs whose rows need no proof. A change of an owner or a grant in `pg_shdepend` also changes the object's own row,
/// which is checked. `pg_statistic` has no data that an undo would restore.
const ACCOMPANYING: [&str; 2] = ["pg_catalog.pg_shdepend", "pg_catalog.pg_statistic"];

/// The condition for the rows of a catalog that describe permanent objects. `None` if the catalog is not listed here. Unless it
/// is one of `ACCOMPANYING`, temporary tables then do not explain its change.
fn permanent_rows(catalog: &str) -> Option<String> {
    let (column, temporary) = match catalog.strip_prefix("pg_catalog.")? {
        "pg_class" => ("relnamespace", TEMPORARY_SCHEMAS),
        "pg_namespace" => ("oid", TEMPORARY_SCHEMAS),
        "pg_type" => ("typnamespace", TEMPORARY_SCHEMAS),
        "pg_constraint" => ("connamespace", TEMPORARY_SCHEMAS),
        "pg_attribute" => ("attrelid", TEMPORARY_TABLES),
        "pg_attrdef" => ("adrelid", TEMPORARY_TABLES),
        "pg_index" => ("indrelid", TEMPORARY_TABLES),
        "pg_sequence" => ("seqrelid", TEMPORARY_TABLES),
        // Other dependencies change together with their object's own row, which is checked. One on an extension (`e`, `x`) can
        // change alone, so it counts as permanent.
        "pg_depend" => return Some("t.deptype IN ('e', 'x')".to_owned()),
        _ => return None,
    };
    Some(format!("t.{column} NOT IN {temporary}"))
}

/// Whether DDL on a temporary table may have caused this change, which the row counters show and no statement has returned.
pub(crate) fn may_explain(change: &UncapturedChange) -> bool {
    ACCOMPANYING.contains(&change.table.as_str()) || permanent_rows(&change.table).is_some()
}

/// Fails unless temporary tables explain these changes.
pub(crate) async fn prove(link: &mut Link, changes: &[UncapturedChange]) -> Result<(), Stop> {
    // For each changed catalog, build the query for its rows that describe permanent objects.
    let sources = changes
        .iter()
        .filter_map(|change| Some(format!("{} t WHERE {}", change.table, permanent_rows(&change.table)?)));
    let sources = Vec::from_iter(sources);
    if sources.is_empty() {
        return Ok(());
    }

    // The service account lists the transactions that have removed such rows. The client's session then checks that none of those
    // is its own, and that it has added no such row.
    let backend = backend_of(&link.resource);
    let removers = backend.removers(&sources).await?;

    // `newest` is an upper bound for the ids of the client's transaction and its subtransactions. The query returns a row if the
    // proof holds.
    let newest = backend.newest_transaction().await?;
    let added =
        sources.iter().map(|source| format!(" OR EXISTS (SELECT FROM {source} AND {})", is_own_row(newest)));
    let sql = format!("SELECT 1 WHERE NOT ({}{})", has_own_transaction(newest), String::from_iter(added));
    if queries::run(link, &sql, &[Param::of_type_text(&removers)]).await?.is_empty() {
        return Err(ClientError::uncaptured(&changes[0].table, "it is a system catalog").into());
    }
    Ok(())
}
