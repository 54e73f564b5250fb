//! Takes from the session what the undo needs to evaluate the tables' own expressions as the writes did.
//!
//! An index, a generated column or a CHECK may depend on settings such as the time zone. Those settings are the branch's
//! *environment*, which its undo record stores.

use super::queries::query_one;
use super::queries::{check_readable, query_all};
use crate::statement::Param;
use crate::{link::Link, transaction::Branch};
use atone_proxy_branch::Change;
use atone_proxy_branch::CommitError;
use atone_proxy_database::COPIED_SETTINGS;
use atone_proxy_database::{ImageQuery, Postgres};
use atone_proxy_io::wire::postgres::text_at;

/// Stores the session's `TimeZone`, `DateStyle` and `IntervalStyle` in the branch, if a written table has expressions that may
/// depend on them. Fails if one of them has changed since a write, because the undo can run under only one value.
pub(crate) async fn read_environment(link: &mut Link, branch: &mut Branch) -> Result<(), CommitError> {
    let Some(entry) = branch.session_dependent_table() else { return Ok(()) };

    // The server reports a changed setting only at the next ReadyForQuery, so the proxy's copy may be stale. Query the values.
    let list = COPIED_SETTINGS.map(|name| format!("pg_catalog.current_setting('{name}')")).join(", ");
    let row = Box::pin(query_one(link, &format!("SELECT {list}"), &[], &branch.tables))
        .await?
        .pop()
        .unwrap_or_default();
    let mut settings = std::collections::BTreeMap::new();
    for (at, name) in COPIED_SETTINGS.into_iter().enumerate() {
        let value = text_at(&row, at).ok_or(CommitError::Malformed("the session lacks a setting"))?;
        if link.settings.has_written_under_other(name, value) {
            let why = format!(
                "it has expressions that may depend on {name}, and the session has changed that after a write. \
                 Set it before the first write of the local transaction"
            );
            return Err(CommitError::Unrestorable(entry.name.clone(), why));
        }
        settings.insert(name.to_owned(), value.to_owned());
    }
    branch.environment.settings = settings;
    Ok(())
}

/// Fails if an index would hold another value for a restored row than the writer's session computes for it. The row would then be
/// missing from that session's queries.
///
/// The service account evaluates the index expressions on the before images as the undo would, and gets a hash of the results.
/// The client's session then runs the same queries, and must get the same hashes.
pub(crate) async fn compare_index_values(
    link: &mut Link,
    backend: &Postgres,
    branch: &Branch,
) -> Result<(), CommitError> {
    for (at, entry) in branch.tables.iter().enumerate().filter(|(_, entry)| entry.depends_on_session()) {
        let own = branch.changes.iter().filter(|change| change.table() == at);
        let images = Vec::from_iter(own.filter_map(Change::before_image).map(|image| &image.row));

        // Each of these is a query, together with the result that the service account has got for it.
        let of_undo = backend
            .index_value_queries(entry, &images, &branch.environment)
            .await
            .map_err(CommitError::Backend)?;
        if of_undo.is_empty() {
            continue;
        }
        if link.settings.get("client_encoding") != Some("UTF8") {
            // The images are in UTF-8. Without tables, `check_readable` is called only for its side effect: it sets
            // `client_encoding` to UTF-8 until the transaction ends.
            check_readable(link, &[]).await?;
        }

        // Run the same queries in the client's session, and compare the hashes.
        let with_params = |query: &ImageQuery| {
            let params = query
                .params
                .iter()
                .map(|(kind, value)| Param::binary(*kind, value.as_deref().map(<[u8]>::to_vec)));
            (query.sql.clone(), params.collect())
        };
        let results =
            query_all(link, &Vec::from_iter(of_undo.iter().map(with_params)), std::slice::from_ref(entry))
                .await?;
        let of_writer = results.iter().map(|rows| text_at(rows.first()?, 0));
        if !of_writer.eq(of_undo.iter().map(|query| Some(query.result.as_str()))) {
            let why = "a function in one of its indexes gives another value in this session than it would in the undo. Give the \
                       function the settings that it reads, with ALTER FUNCTION … SET";
            return Err(CommitError::Unrestorable(entry.name.clone(), why.to_owned()));
        }
    }
    Ok(())
}
