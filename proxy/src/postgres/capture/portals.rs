//! Portals of writes and locking reads. The client's portal is bound but never executed; the proxy runs its
//! own, with extra columns. A write runs completely at its first Execute, and its rows are handed out as
//! requested. A read locks only the rows that it returns.

use super::planning::WithheldBind;
use super::write::{Invocation, Running, plan_write};
use crate::{
    postgres::{Connection, End, Transaction, prepared::Prepared, reply_action::ReplyAction},
    wire::postgres::{
        Bind, build,
        message::{HEADER, command_tag},
    },
};
use atone_undo_log::postgres::Class;
use std::{collections::VecDeque, sync::Arc};

/// Executes a portal with capture, or continues it.
pub async fn run_portal(
    conn: &mut Connection,
    txn: &mut Transaction,
    portal: &[u8],
    prepared: &Arc<Prepared>,
    bind: &Bind,
    (most, done): (i32, bool),
    withheld: Option<WithheldBind>,
) -> Result<(), End> {
    if conn.state.skipping {
        return Ok(());
    }
    let most = usize::try_from(most).unwrap_or(0);
    if done {
        if more_of_read(conn, txn, portal, most).await? {
            return Ok(());
        }
        return go_on(conn, txn, portal, most).await;
    }
    if let Some(portal) = conn.statements.portal(portal) {
        portal.done = Some(VecDeque::new());
    }
    plan_write(conn, txn, prepared, bind, Invocation::Execute { most, withheld }).await
}

/// Sends more buffered rows of a completed write.
async fn go_on(conn: &mut Connection, txn: &mut Transaction, portal: &[u8], most: usize) -> Result<(), End> {
    txn.send(conn).await?;
    let Some(rest) = conn.statements.portal(portal).and_then(|p| p.done.as_mut()) else { return Ok(()) };
    // The last message is the CommandComplete.
    let rows = rest.len().saturating_sub(1);
    let now = if most == 0 || rows < most { rest.len() } else { most };
    for (given, frame) in rest.drain(..now).enumerate() {
        if frame.first() == Some(&b'C') {
            // The tag counts only the rows of this Execute.
            let tag = command_tag(frame.get(HEADER..).unwrap_or_default());
            let verb = tag.rsplit_once(' ').map_or(tag, |(verb, _)| verb);
            build::complete(&mut conn.reply.bytes, &format!("{verb} {given}"));
            return Ok(());
        }
        conn.reply.bytes.extend(frame);
    }
    build::suspended(&mut conn.reply.bytes);
    Ok(())
}

/// Fetches more rows of a locking read. Returns false if the portal is not one, or is exhausted.
async fn more_of_read(
    conn: &mut Connection,
    txn: &mut Transaction,
    name: &[u8],
    most: usize,
) -> Result<bool, End> {
    // The previous Execute may have exhausted it.
    txn.send(conn).await?;
    let Some(portal) = conn.statements.portal(name) else { return Ok(false) };
    let (Some(own), Class::Locking(Some(locking))) = (&portal.own, portal.prepared.class()) else {
        return Ok(conn.state.skipping);
    };
    if conn.state.skipping {
        return Ok(true);
    }
    let capture = ReplyAction::Capture { write: txn.writes.running.len(), most, reads: locking.tables.len() };
    conn.pipeline.execute_some(&own.name, most, capture);
    let (statement, entries) = (portal.prepared.clone(), own.entries.clone());
    txn.writes.running.push(Running {
        statement,
        portal: name.to_vec(),
        entries,
        bind: None,
        uncounted: false,
    });
    Ok(true)
}
