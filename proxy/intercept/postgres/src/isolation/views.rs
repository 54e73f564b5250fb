//! Replaces the views in a read by their queries, so that before images can take the place of their tables.
//!
//! The expanded read runs with the privileges of the session, and not with those of the views' owners. That gives the same rows only if
//! the session may read the tables itself, and no policy filters them.

use super::read_scope::uses_of_query;
use crate::{
    link::{Link, Stop},
    reserve::find_table,
    round_trip::{Place, side_query},
    statement::{Execution, Param, Statement},
    transaction::Transaction,
};
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::{before_images::MAX_VIEW_DEPTH, table_uses::TableUses};
use atone_sql::condition::edited;
use std::sync::Arc;

/// Returns the query of the view with this name, if it may be expanded. Its names are spelled for the session's `search_path`.
///
/// The query's constants are exact only with `extra_float_digits` above 0 and the ISO `DateStyle`, so the session must have
/// those. Each relation that the view uses must be an ordinary table or a view, have no row security, and be readable by the
/// session.
const DEFINITION: &str = "SELECT pg_catalog.pg_get_viewdef(v.oid) FROM pg_catalog.pg_class v \
    WHERE v.oid = pg_catalog.to_regclass($1) AND v.relkind = 'v' \
    AND pg_catalog.current_setting('extra_float_digits')::pg_catalog.int4 > 0 \
    AND pg_catalog.starts_with(pg_catalog.current_setting('DateStyle'), 'ISO') \
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_rewrite r \
        JOIN pg_catalog.pg_depend d ON d.classid = r.tableoid AND d.objid = r.oid \
        JOIN pg_catalog.pg_class t ON d.refclassid = t.tableoid AND d.refobjid = t.oid \
        WHERE r.ev_class = v.oid AND t.oid <> v.oid AND (t.relrowsecurity OR t.relkind NOT IN ('r', 'v') \
            OR NOT pg_catalog.has_table_privilege(t.oid, 'SELECT') \
            OR NOT pg_catalog.has_schema_privilege(t.relnamespace, 'USAGE')))";

/// The same read without views, and the rows that it uses. `None` if it has no view, or one that cannot be expanded.
///
/// The server must have accepted the read as the client has sent it. The expanded read no longer names the views, so only that
/// first run checks the session's right to read them.
pub(super) async fn expand_views(
    link: &mut Link,
    txn: &mut Transaction,
    read: &Execution,
) -> Result<Option<(Execution, Arc<TableUses>)>, Stop> {
    let mut read = read.clone();
    let mut is_expanded = false;

    // A view's query may name further views, so expand one level at a time. In the end the text must name all tables that it
    // reads.
    for _ in 0..MAX_VIEW_DEPTH {
        let Some(statement) = expand_once(link, txn, &read.statement).await? else { break };
        read.statement = Arc::new(statement);
        is_expanded = true;
    }
    let uses = if is_expanded { uses_of_query(link, txn, &read).await? } else { None };
    Ok(uses.filter(|uses| uses.are_all_named()).map(|uses| (read, uses)))
}

/// Replaces each view that the read names. `None` if it names none, or one that cannot be expanded.
async fn expand_once(
    link: &mut Link,
    txn: &mut Transaction,
    read: &Statement,
) -> Result<Option<Statement>, Stop> {
    let (Some(conditions), Some(outline)) = (read.plan.conditions(), read.plan.outline()) else {
        return Ok(None);
    };
    let mut edits = Vec::new();
    for place in conditions.uses() {
        // Each `place` is one name of a table or view in the read. A table stays. `may_query` lets the lookup ask the server.
        let may_query = true;
        if find_table(link, txn, place.text(), may_query).await?.is_some() {
            continue;
        }

        // A subquery cannot stand in for every use of a view. For example, a WITH in the read could take the name of one of the
        // view's tables.
        if !place.is_expandable() {
            return Ok(None);
        }
        let name = [Param::of_type_text(place.text())];

        // The query runs on the client's own connection, and returns at most one row. It returns none if the view must not be
        // expanded.
        let rows = side_query(link, txn, Place::before_statement(link), DEFINITION, &name, 1).await?;
        let Some(query) = rows.first().and_then(|row| text_at(row, 0)) else { return Ok(None) };
        edits.extend(place.replace(query.trim_end_matches(';')));
    }
    if edits.is_empty() {
        return Ok(None);
    }

    // The edits refer to the statement's template. `source_of` maps their positions to the text that the client has sent.
    let text = edited(read.sent(), outline, |bytes| read.values().lexed.source_of(bytes), edits);
    Ok(Some(Statement::read(&text, read.types.clone(), link.syntax(), &link.plans)))
}
