//! DDL that truncates, drops or alters tables first waits in the lock queue for those that it names (`crate::isolation::ddl_queue`).
//! New global transactions queue behind it, so that it cannot starve.
//!
//! Cascades and routines may affect other tables, so all are checked again at commit. The transaction holds their table locks then.

use crate::postgres::{
    catalog::{backend_of, is_additive},
    link::{Link, Stop},
    reserve::{await_keys, resolve_name, timeouts},
    round_trip::Place,
    statement::{starts_with, takes_tables},
    transaction::Transaction,
};
use crate::{
    backend::Reach,
    isolation::{
        ddl_queue::{Mentioned, OPTIONAL_WAIT, QueuedDdl, keys_to_await},
        fence::Fence,
    },
    txn::{ClientError, tag},
    wire::postgres::{Message, subject},
};
use atone_protocol::{CallError, EXISTENCE, Refusal, Xid};
use atone_undo_log::postgres::{Ddl, quote, split};
use std::time::Instant;

/// In a global transaction, waits for queued DDL on the tables of a Query, Parse or Bind. A read in a block waits too, because its
/// table lock would hold the DDL up.
pub async fn await_ddl(link: &mut Link, txn: &mut Transaction, message: &Message) -> Result<(), Stop> {
    link.resource.ddl.refresh();
    let (tag, body) = (message.tag, message.body());
    if link.resource.ddl.closed.is_empty()
        || !matches!(tag, b'Q' | b'P' | b'B')
        || !link.can_run()
        || !(link.block.is_explicit() || link.statements.may_write(tag, body))
    {
        return Ok(());
    }
    // A Parse takes the table's lock, but does not join.
    let tagged = || Some(tag::read(&link.settings.carried_by(subject(tag, body)), &[]).ok()??.xid);
    let Some(xid) = txn.binding.joined().or_else(tagged) else { return Ok(()) };
    let tables = link.resource.ddl.mentioned_in(link.statements.text_of(tag, body));
    Box::pin(await_tables(link, txn, xid, tables)).await
}

async fn await_tables(
    link: &mut Link,
    txn: &mut Transaction,
    xid: Xid,
    mentioned: Vec<Mentioned>,
) -> Result<(), Stop> {
    let (mut tables, place) = (Vec::new(), Place::before_message(link));
    for one in mentioned {
        let is_meant = one.is_qualified
            || match resolve_name(link, txn, place, &quote(one.parts().1)).await? {
                Some(oid) => backend_of(&link.resource)
                    .locked_as(&[oid])
                    .await
                    .unwrap_or_default()
                    .contains(&one.table),
                None => false,
            };
        if is_meant {
            tables.push(one);
        }
    }
    let keys = keys_to_await(tables, xid, txn.binding.activity(), &mut txn.reservations);
    await_keys(link, txn, Some(xid), keys.clone(), (Instant::now(), |timeout| timeout), place).await?;
    txn.reservations.enter_tables(xid, keys);
    link.resource.ddl.refresh();
    Ok(())
}

/// Waits for the turn of the DDL in a Query or Bind, and raises its fence.
///
/// Additive DDL in a longer transaction waits briefly too. Its table lock lasts until the commit, so a later statement
/// could not wait for an undo.
pub async fn queue_ddl(
    link: &mut Link,
    txn: &mut Transaction,
    standing: &mut Vec<(Reach, Fence)>,
    text: &[u8],
) -> Result<(), Stop> {
    let (resource, Ok(text)) = (link.resource.clone(), std::str::from_utf8(text)) else { return Ok(()) };
    let parts = split(text.as_bytes(), link.settings.standard_strings()).unwrap_or_default();
    let (mut names, mut is_optional) = (Vec::new(), true);
    for part in parts.iter().map(|part| &text[part.clone()]).filter(|part| takes_tables(part)) {
        names.extend(Ddl::read(part).into_iter().flat_map(|ddl| ddl.relations));
        is_optional = is_optional && is_additive(&resource, part).await;
    }
    let is_alone = parts.len() == 1 && !link.block.is_explicit();
    if names.is_empty()
        || is_optional && is_alone
        || !resource.coordinator.connected()
        || resource.backend.is_read_only()
    {
        return Ok(());
    }
    let (mut oids, place) = (Vec::new(), Place::before_message(link));
    for name in names {
        oids.extend(resolve_name(link, txn, place, name).await?);
    }
    let wait = timeouts(link, txn, place).await.map(|(lock, statement)| lock.min(statement))?;
    // After a failure here or below, the check at commit decides.
    let (mut tables, children) = backend_of(&resource).with_children(&oids).await.unwrap_or_default();
    tables.retain(|table| {
        !standing
            .iter()
            .any(|(reach, _)| matches!(reach, Reach::Tables(fenced) if fenced.written.contains(table)))
    });
    if tables.is_empty() || link.skips() {
        return Ok(());
    }
    let (reach, session) = (Reach::only(tables), &link.server.cancellable);
    let queued = QueuedDdl::new(resource.fence_site(reach.clone(), link.server.id), &children);
    let wait = if is_optional { wait.min(OPTIONAL_WAIT) } else { wait };
    match queued.fence(wait, session.interrupt(), session.cancelled()).await {
        Ok(Some(fence)) => standing.push((reach, fence)),
        Ok(None) => return Err(ClientError::cancelled().into()),
        // An index or a trigger does not concern the rows that reference its table.
        Err(CallError::Refused(Refusal::Conflict { key, .. }))
            if key.index.starts_with(EXISTENCE) && starts_with(text.as_bytes(), "CREATE") => {}
        Err(error) if is_alone => return Err(ClientError::ddl(&error).into()),
        Err(error) => tracing::debug!(%error, "DDL runs while rows have global locks"),
    }
    Ok(())
}
