//! Enlists the tables that a statement of a global transaction names or may reach, before it locks their rows. Local writes to
//! enlisted tables are checked for global locks.

use crate::postgres::{
    catalog::{backend_of, entry_of},
    statement::Statement,
    transaction::Targets,
};
use crate::{backend::Follow, resource::Resource};
use atone_undo_log::{
    postgres::{Class, Verb, stream},
    token::Kind,
};
use std::collections::BTreeSet;

/// The most words of a statement that are followed to tables.
const MAX_WORDS: usize = 256;

pub async fn enlist_targets(resource: &Resource, targets: &Targets, statement: &Statement) {
    for name in statement.tables() {
        resource.enlist(&name.replace('"', "")).await;
    }
    let (text, backend) = (statement.text.as_bytes(), backend_of(resource));
    let names = match statement.class() {
        _ if statement.calls() => {
            let tokens = stream(text, statement.standard_strings())
                .map_while(Result::ok)
                .filter(|token| matches!(token.kind, Kind::Word | Kind::Quoted));
            Vec::from_iter(
                tokens.take(MAX_WORDS).map(|token| &statement.text[token.span()]).collect::<BTreeSet<_>>(),
            )
            .join(" ")
        }
        Class::Write(write) => {
            let oid = targets.guess(&statement.text[write.table.clone()]).flatten();
            let entry = entry_of(resource, oid).await.ok().flatten();
            let Some(entry) = entry.filter(|entry| {
                entry.postgres.fires || write.verb == Verb::Delete && !entry.cascades.is_empty()
            }) else {
                return;
            };
            entry.name.clone()
        }
        _ => return,
    };
    let reach = backend.reach(&names, None, Follow::Writes);
    Box::pin(resource.enlistment.enlist_reach(&resource.coordinator, resource.backend.name(), &names, reach))
        .await;
}
