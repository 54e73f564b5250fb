//! Finds the tables of the DDL in a Query or Bind, and in the routines that it calls, and takes its turn on them.
//!
//! The text cannot show all tables, so those that the transaction has locked are checked again at its commit.

use super::turns::{Kind, Turns, Wanted};
use crate::postgres::{
    catalog::{backend_of, is_additive},
    link::{Link, Stop},
    reserve::{resolve_name, timeouts},
    round_trip::Place,
    statement::{may_define, starts_with},
    transaction::Transaction,
};
use crate::{resource::Resource, txn::ClientError, wire::text::mentions};
use atone_protocol::{CallError, EXISTENCE, Refusal};
use atone_undo_log::postgres::{Ddl, NestedDdl, split};

/// What the statements of one text do to tables.
#[derive(Default)]
struct Found {
    /// As written.
    relations: Vec<String>,
    is_additive: bool,
    /// They may lock neighbours of their tables.
    reaches_further: bool,
    /// They may lock any table.
    is_computed: bool,
    statements: usize,
}

impl Found {
    async fn within(resource: &Resource, text: &str, standard_strings: bool) -> Self {
        let mut found = Self { is_additive: true, ..Self::default() };
        let parts = split(text.as_bytes(), standard_strings).unwrap_or_default();
        found.statements = parts.len();
        let side_effects = backend_of(resource).side_effects();
        for part in parts.into_iter().map(|part| &text[part]) {
            if let Some(ddl) = Ddl::read(part).filter(|_| !mentions(part.as_bytes(), b"CONCURRENTLY")) {
                found.relations.extend(ddl.relations.into_iter().map(str::to_owned));
                found.reaches_further |= ddl.reaches_further;
                found.is_additive = found.is_additive && is_additive(resource, part).await;
            } else if starts_with(part.as_bytes(), "DO") {
                NestedDdl::of(part).iter().for_each(|nested| found.add(nested));
            } else if !may_define(part.as_bytes()) {
                let called = side_effects.nested_ddl(part.as_bytes()).into_iter();
                called
                    .filter(|(oid, _)| resource.ddl.routine_queues(*oid))
                    .for_each(|(_, nested)| found.add(nested));
            }
        }
        found
    }

    fn add(&mut self, nested: &NestedDdl) {
        self.relations.extend(nested.relations.iter().cloned());
        (self.is_additive, self.reaches_further) = (false, true);
        self.is_computed |= nested.reaches_further;
    }
}

/// A quick test for [`queue_ddl`], with false positives.
pub fn may_have_ddl(resource: &Resource, text: &[u8]) -> bool {
    may_define(text)
        || starts_with(text, "DO")
        || mentions(text, b"TRUNCATE")
        || text.contains(&b';') && [&b"ALTER"[..], b"CREATE", b"DROP"].iter().any(|word| mentions(text, word))
        || !backend_of(resource).side_effects().nested_ddl(text).is_empty()
}

/// Waits for the turn of the DDL in a text.
pub async fn queue_ddl(
    link: &mut Link,
    txn: &mut Transaction,
    turns: &mut Turns,
    text: &[u8],
) -> Result<(), Stop> {
    let (resource, Ok(text)) = (link.resource.clone(), std::str::from_utf8(text)) else { return Ok(()) };
    if !resource.coordinator.connected() || resource.backend.is_read_only() {
        return Ok(());
    }
    let found = Found::within(&resource, text, link.settings.standard_strings()).await;
    let (mut oids, place) = (Vec::new(), Place::before_message(link));
    for name in &found.relations {
        oids.extend(resolve_name(link, txn, place, name).await?);
    }
    if oids.is_empty() && !found.is_computed {
        return Ok(());
    }
    let wait = timeouts(link, txn, place).await.map(|(lock, statement)| lock.min(statement))?;
    // After a failure here or below, the check at commit decides.
    let family = backend_of(&resource).family_of(&oids).await.unwrap_or_default();
    let is_alone = found.statements == 1 && !link.block.is_explicit();
    let wanted = Wanted {
        family,
        kind: if found.is_additive { Kind::Additive } else { Kind::LocksTables },
        is_alone,
        reaches_further: found.reaches_further,
        is_computed: found.is_computed,
    };
    if link.skips() {
        return Ok(());
    }
    match turns.take(link, wanted, wait).await {
        Ok(true) => {}
        Ok(false) => return Err(ClientError::cancelled().into()),
        // An index or a trigger does not concern the rows that reference its table.
        Err(CallError::Refused(Refusal::Conflict { key, .. }))
            if key.index().starts_with(EXISTENCE) && starts_with(text.as_bytes(), "CREATE") => {}
        // The DDL of a routine may not run at all.
        Err(error) if is_alone && Ddl::read(text).is_some() => return Err(ClientError::ddl(&error).into()),
        Err(error) => tracing::debug!(%error, "DDL runs while rows have global locks"),
    }
    Ok(())
}
