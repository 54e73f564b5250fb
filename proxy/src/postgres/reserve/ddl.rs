//! The queries with which DDL finds its tables, and with which other statements find out whether to wait for it.

use super::{
    fail, keys,
    side_query::{Place, Stop},
    timeouts, wait,
};
use crate::{
    isolation::ddl_queue::{Mentioned, keys_to_await},
    postgres::{Connection, End, Transaction, connection::Admission, joining::carried_by_message},
    txn::tag,
    wire::{postgres::message::Message, text::fields},
};
use atone_protocol::Xid;
use atone_undo_log::postgres::quote;
use std::time::{Duration, Instant};

/// In a global transaction, waits for queued DDL on the tables of a Query, Parse or Bind. A read in a block waits too,
/// because its table lock would hold the DDL up.
pub async fn await_ddl(
    conn: &mut Connection,
    txn: &mut Transaction,
    message: &Message,
) -> Result<Admission, End> {
    conn.resource.ddl.refresh();
    let (tag, body, state) = (message.tag, message.body(), &conn.state);
    if conn.resource.ddl.closed.is_empty()
        || !matches!(tag, b'Q' | b'P' | b'B')
        || state.failed()
        || state.ended.is_some()
        || !(state.block || conn.statements.may_write(tag, body))
    {
        return Ok(Admission::Run);
    }
    let subject = fields(body).nth(usize::from(tag != b'Q')).unwrap_or_default();
    let text = if tag == b'B' { conn.statements.text(subject).unwrap_or_default() } else { subject };
    // A Parse takes the table's lock, but does not join.
    let tagged = || Some(tag::read(&carried_by_message(conn, tag, body), &[]).ok()??.xid);
    let Some(xid) = txn.binding.joined().or_else(tagged) else { return Ok(Admission::Run) };
    let tables = conn.resource.ddl.mentioned_in(text);
    match Box::pin(await_tables(conn, txn, xid, tables)).await {
        Ok(()) => {}
        Err(Stop::End(end)) => return Err(end),
        Err(Stop::Error(response)) => fail(conn, txn, response).await?,
    }
    Ok(if conn.state.skipping { Admission::Skip } else { Admission::Run })
}

async fn await_tables(
    conn: &mut Connection,
    txn: &mut Transaction,
    xid: Xid,
    mentioned: Vec<Mentioned>,
) -> Result<(), Stop> {
    let (mut tables, place) = (Vec::new(), Place::before_message(conn));
    for one in mentioned {
        let oid = if one.is_qualified {
            None
        } else {
            keys::resolve(conn, txn, place, &quote(one.parts().1)).await?
        };
        let backend = conn.resource.backend.postgres().zip(oid);
        let names = match backend {
            Some((backend, oid)) => backend.locked_as(&[oid]).await.unwrap_or_default(),
            None => Default::default(),
        };
        if one.is_qualified || names.contains(&one.table) {
            tables.push(one);
        }
    }
    let keys = keys_to_await(tables, xid, txn.binding.activity(), &mut txn.reservations);
    wait(conn, txn, Some(xid), keys.clone(), (Instant::now(), |timeout| timeout), place).await?;
    txn.reservations.enter_tables(xid, keys);
    conn.resource.ddl.refresh();
    Ok(())
}

/// The OIDs of the relations with these names, and how long the session's DDL may wait for them in the lock queue.
pub async fn resolve_ddl(
    conn: &mut Connection,
    txn: &mut Transaction,
    names: &[&str],
) -> Result<(Vec<u32>, Duration), End> {
    let resolved = async {
        let (mut oids, place) = (Vec::new(), Place::before_message(conn));
        for name in names {
            oids.extend(keys::resolve(conn, txn, place, name).await?);
        }
        let (lock, statement) = timeouts(conn, txn, place).await?;
        Ok((oids, lock.min(statement)))
    };
    match resolved.await {
        Ok(resolved) => Ok(resolved),
        Err(Stop::Error(response)) => fail(conn, txn, response).await.map(|()| (Vec::new(), Duration::ZERO)),
        Err(Stop::End(end)) => Err(end),
    }
}
