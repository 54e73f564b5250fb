//! Takes from the session what the undo needs to evaluate the tables' own expressions as the writes did.

use super::queries::query_one;
use crate::{link::Link, transaction::Branch};
use atone_proxy_backend::COPIED_SETTINGS;
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_txn::CommitError;

/// Gives the branch its environment, if a table needs one. Fails if its writes had different ones.
pub(crate) async fn read_environment(link: &mut Link, branch: &mut Branch) -> Result<(), CommitError> {
    let Some(entry) = branch.session_dependent_table() else { return Ok(()) };
    // The server reports a change only at the end of a batch, so it is asked.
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
