//! Enlists the tables that a statement of a global transaction names or may reach, before it locks their rows.
//!
//! Only local writes to *enlisted* tables are checked for global locks. So a table must be enlisted, on all proxies, before a
//! global transaction takes a lock in it.

use crate::{
    catalog::{backend_of, entry_of},
    statement::Statement,
    transaction::Targets,
};
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::Follow;
use atone_sql::postgres::{Class, Verb};

/// Enlists the statement's own tables, and those that its functions, triggers or cascading deletes can write.
///
/// The branch's registration enlists any table that is missed here, such as one that an UPDATE cascades to. But it must then wait
/// for the unchecked local writes that are running, and those may be waiting for this statement's row locks.
pub(crate) async fn enlist_targets(resource: &Resource, targets: &Targets, statement: &Statement) {
    // These names are as the client wrote them. An enlisted name has no quotes, and `enlist` drops the schema and the case.
    for name in statement.tables() {
        if name.contains('"') {
            resource.enlist(&name.replace('"', "")).await;
        } else {
            resource.enlist(name).await;
        }
    }
    let backend = backend_of(resource);

    // The search for further tables starts from all words of a statement that calls functions, or from a table with triggers or
    // cascading deletes.
    let names = match statement.class() {
        _ if statement.calls() => statement.plan.words().to_owned(),
        Class::Write(write) => {
            // `targets` has the session's resolved names. Its guess is the table that the name probably means.
            let oid = targets.guess(&statement.tables()[0]).oid();
            // If the catalog fails, the branch's registration enlists the remaining tables.
            let entry = entry_of(resource, oid).await.ok().flatten();
            let Some(entry) = entry else { return };
            let may_cascade = write.verb == Verb::Delete && !entry.cascades.is_empty();
            if !entry.as_postgres().has_triggers && !may_cascade {
                return;
            }
            entry.name.clone()
        }
        _ => return,
    };

    // `reach` finds the tables that those names may write. `None` stands for an unknown search path, so every schema counts. The
    // future runs only if these names have not been followed lately.
    let reach = backend.reach(&names, None, Follow::Writes);
    Box::pin(resource.enlistment.enlist_reach(&resource.coordinator, resource.backend.name(), &names, reach))
        .await;
}
