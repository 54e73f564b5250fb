//! Replaces the views in a read by their queries, so that before images can take the place of their tables.
//!
//! The session itself asks for each definition, so it learns nothing that its account may not see. The expanded read runs with that
//! account's privileges. If those do not cover the tables, the server rejects it, and the read waits for the decision.
//!
//! For example, `SELECT n FROM v` becomes `SELECT n FROM (SELECT … FROM stock) v`. Such a subquery is a *derived table*. The word
//! lists below are for `has` and `is`, which match any one of their words.

use crate::{
    global::is_temporary,
    link::{End, Link, show_create},
    plan::{Plan, Scope},
    settings::Settings,
    statement::Statement,
    transaction::RowsRead,
};
use atone_proxy_isolation::{before_images::MAX_VIEW_DEPTH, restricted::Restricted};
use atone_sql::{
    condition::edited,
    mysql::{analyze::TableName, sql::identifier},
};

/// Reads the collation that the session gives to its strings.
const COLLATION: &str = "SELECT CAST(@@collation_connection AS BINARY) LIMIT 1";
/// The words with which a query may mean something else in a view than in a derived table. For example, the server may ignore the
/// ORDER BY of a derived table, and `CURRENT_USER` in a view may be the account that has defined it.
const VIEW_WORDS: &str = "ORDER WITH CURRENT_USER CURRENT_ROLE";
/// The functions and keywords that may precede a parenthesis, and that create no new string. Their result thus does not depend on
/// the collation under which a view was defined.
const WITHOUT_COLLATION: &str = "SUM COUNT MIN MAX AVG SELECT FROM WHERE AND OR NOT ON JOIN IN HAVING BY";

/// The same read without views, and its tables with their conditions. `None` if it has no view, or one that cannot be expanded.
pub(super) async fn expand_views(
    link: &mut Link,
    read: &Statement,
) -> Result<Option<(Statement, RowsRead)>, End> {
    let settings = link.settings().await?;
    let mut read = read.clone();
    for _ in 0..MAX_VIEW_DEPTH {
        let Some(text) = expand_once(link, &settings, &read).await? else { break };

        // A COM_STMT_EXECUTE has no text, so only the `Statement` gets the new one.
        let command = match read.command.is_query() {
            true => read.command.with_text(read.sql.text(), &text),
            false => read.command.clone(),
        };
        read = Statement::derived(command, link.read_sql(text.into()));

        // `None` means that the read may still use a view or a stored function, so try the next level.
        let Some(rows) = RowsRead::of(link, &settings, &read).await? else { continue };

        // A view reads the base table even if the session has a temporary table of the same name. The expanded read would read
        // the temporary one, so it is given up then. SHOW CREATE TABLE tells whether a name means a temporary table. The
        // expansion is also given up if there is no known table to ask about. That is always correct, since the read then waits
        // for the decision.
        let tables = rows.rows.restricted().filter_map(Restricted::table);
        let shows = Vec::from_iter(tables.map(|table| show_create(&table.schema, &table.name)));
        let is_shadowed = shows.is_empty() || link.server.query(&shows).await?.iter().any(is_temporary);
        return Ok((!is_shadowed).then_some((read, rows)));
    }
    Ok(None)
}

/// The read's text with one level of views replaced. `None` if it has no view, or one that cannot be expanded.
async fn expand_once(link: &mut Link, settings: &Settings, read: &Statement) -> Result<Option<Vec<u8>>, End> {
    let sql = link.sql_under(&read.sql, settings);
    let (Some(conditions), Ok(outline)) = (sql.plan.conditions(), sql.plan.outline()) else {
        return Ok(None);
    };
    let mut edits = Vec::new();

    // Each `place` names a table or view. A view is not `is_expandable` if its query could mean something else there, as under a
    // WITH clause.
    for place in conditions.uses() {
        let mut path = place.path();
        let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
        match link.frontend.planner(settings, Scope::Global).entry(&name).await {
            Ok(entry) if !entry.is_view() => continue,
            Ok(_) if place.is_expandable() => {}
            Ok(_) | Err(_) => return Ok(None),
        }
        let Some(query) = query_of_view(link, settings, &name).await? else { return Ok(None) };
        edits.extend(place.replace(&query));
    }

    // The edits refer to the template. `source_of` finds their places in the client's text.
    Ok((!edits.is_empty()).then(|| edited(sql.text(), outline, |bytes| sql.source_of(bytes), edits)))
}

/// A view's query, if this session gets the same result from it as a derived table as from the view.
async fn query_of_view(
    link: &mut Link,
    settings: &Settings,
    view: &TableName,
) -> Result<Option<String>, End> {
    let Some(schema) = view.schema.as_deref().or(settings.schema.as_deref()) else { return Ok(None) };
    let results = link.server.query(&[show_create(schema, &view.name), COLLATION.to_owned()]).await?;
    let [shown, collation] = &results[..] else { return Ok(None) };

    // Cut the query out of `CREATE … VIEW name AS query`. That fails on purpose for a view with a list of column names, which
    // would follow the name. A text with a backslash is left out, because the escapes in a string depend on `sql_mode`. So is one
    // that is not ASCII, which the session's character sets could change on its way from the server and back.
    let definition = shown.text(1).filter(|text| text.is_ascii() && !text.contains('\\')).unwrap_or_default();
    let query = definition.split_once(" VIEW ").and_then(|(_, rest)| {
        let rest = rest.strip_prefix(&format!("{}.", identifier(schema))).unwrap_or(rest);
        rest.strip_prefix(&format!("{} AS ", identifier(&view.name)))
    });
    let Some(query) = query else { return Ok(None) };

    // The fourth column of SHOW CREATE VIEW is the collation under which the view was defined. If the session has another, the
    // query must have no string literal, and no function that may make a string.
    let has_same_collation = shown.text(3).is_some() && shown.text(3) == collation.text(0);
    let sql = link.read_sql(query.as_bytes().to_vec().into());
    let means_the_same =
        works_as_derived_table(&sql.plan) && (has_same_collation || !may_make_string(&sql.plan, query));
    Ok(means_the_same.then(|| query.to_owned()))
}

fn works_as_derived_table(query: &Plan) -> bool {
    query.outline().is_ok_and(|outline| !outline.cursor().has(VIEW_WORDS))
}

/// Whether a query with this `text` may have a string literal, or a function that makes a string.
fn may_make_string(query: &Plan, text: &str) -> bool {
    let Ok(outline) = query.outline() else { return true };
    let tokens = outline.cursor();
    text.contains('\'') || tokens.indexes().any(|at| tokens.is_call(at) && !tokens.is(at, WITHOUT_COLLATION))
}
