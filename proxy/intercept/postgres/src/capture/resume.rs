//! Further Executes of a *captured* portal, whose statement was rewritten to return its rows' images. A client sends them if its
//! first Execute had a row limit.
//!
//! A write has run completely at its first Execute, and its rows are handed out as requested. A locking read goes on in the
//! portal that the proxy has bound for the rewritten statement, so that it locks only the rows that it returns.

use crate::{
    link::{Link, OwnPortal, ReplyAction, Stop},
    round_trip::send,
    statement::Execution,
    transaction::{AFTER_ERROR, Running, Transaction},
};
use atone_proxy_io::wire::postgres::{HEADER, build, command_tag};
use std::collections::VecDeque;

/// Gives the client the next rows.
pub(crate) async fn resume(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<(), Stop> {
    // Run the queue first. It may still have the previous Execute, whose reply shows whether the portal has rows left.
    send(link, txn).await?;
    link.proceed()?;
    let name = &execution.bind.portal;
    let limit = execution.limit;

    // A locking read fetches more rows from the proxy's portal, and they are captured like its first ones. A write's rows are
    // buffered. In `Capture`, `write` is the index that this fetch gets in `running` below, and `reads` is the number of tables
    // that it locks.
    if let Some(OwnPortal { name, entries }) = link.portals.own(name) {
        let capture = ReplyAction::Capture {
            write: txn.writes.running.len(),
            limit,
            reads: execution.statement.tables().len(),
        };
        link.pipeline.execute(&name, limit, capture);

        // `running` has the queued statements whose rows are still to be captured. An `Err` in `rerun` says that this fetch
        // cannot run again if it meets a global lock.
        txn.writes.running.push(Running {
            execution: execution.clone(),
            entries,
            confirmation: None,
            is_reused: false,
            rerun: Err(AFTER_ERROR),
        });
    } else if let Some(unfetched) = link.portals.unfetched(name) {
        hand_out(unfetched, limit, &mut link.reply.bytes);
    }
    Ok(())
}

/// Moves up to `limit` buffered rows to the reply, or all for 0. The last buffered message is the CommandComplete. If that is not
/// reached, the reply ends with PortalSuspended.
fn hand_out(unfetched: &mut VecDeque<Vec<u8>>, limit: usize, reply: &mut Vec<u8>) {
    let now = if limit == 0 { unfetched.len() } else { limit.min(unfetched.len()) };
    for (given, frame) in unfetched.drain(..now).enumerate() {
        if frame.first() == Some(&b'C') {
            // The tag counts only the rows of this Execute.
            let tag = command_tag(frame.get(HEADER..).unwrap_or_default());
            let verb = tag.rsplit_once(' ').map_or(tag, |(verb, _)| verb);
            return build::complete(reply, &format!("{verb} {given}"));
        }
        reply.extend(frame);
    }
    build::suspended(reply);
}
