//! Makes a global transaction wait before it starts to use a table that DDL has closed (`crate::isolation::closure`).

use crate::postgres::{
    catalog::backend_of,
    link::{Link, Stop},
    reserve::{await_keys, resolve_name},
    round_trip::Place,
    transaction::Transaction,
};
use crate::{
    isolation::ddl_queue::{Mentioned, keys_to_await},
    txn::tag,
    wire::postgres::{Message, subject},
};
use atone_protocol::Xid;
use atone_undo_log::postgres::quote;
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
