//! Refuses a write that has evidently lost its xid, and makes its transaction unable to commit.
//!
//! An SQL commenter is a library that copies a request's trace headers into a comment on each statement. The xid travels in
//! `tracestate`. A write whose trace names a committed transaction is normally *background work*, such as a job that has outlived
//! its request, and runs as a local write. The xid gets lost in two ways:
//!
//! * The commenter copies `traceparent`, but not `tracestate`. If a gateway has started that trace, the trace id names the
//!   transaction.
//! * The application prepares a statement once, with the comment of its first request. Once that request has committed, later
//!   executions would run as background work. The evidence is that the connection's latest text has another xid, which is active.
//!
//! A *gateway* is the proxy's HTTP listener, which runs each request in a global transaction. Its trace id holds only a prefix of
//! the xid, so the coordinator must look the transaction up.

use crate::{Binding, ClientError, ErrorKind};
use atone_protocol::{TxStatus, Xid, XidPrefix, activity::TraceParent};
use atone_proxy_coordinator_client::CallError;

/// The transaction for which a gateway has started the trace with this `traceparent`, if one has.
pub fn gateway_trace(traceparent: &[u8]) -> Option<XidPrefix> {
    XidPrefix::of_trace(TraceParent::parse(std::str::from_utf8(traceparent).ok()?)?.trace)
}

/// Checks a write without an xid whose trace a gateway has started for the transaction with this prefix.
pub async fn check_untagged_write(binding: &mut Binding, prefix: XidPrefix) -> Result<(), ClientError> {
    // A write may outlive its request. The session remembers the last transaction that it found to be over, and does not ask
    // again.
    if binding.tag_history.finished_trace == Some(prefix) {
        return Ok(());
    }
    let Some(xid) = binding.resource().coordinator.find_active(prefix).await.map_err(unchecked)? else {
        binding.tag_history.finished_trace = Some(prefix);
        return Ok(());
    };

    // This makes the refusal count as a failed write of that transaction.
    binding.write_log.lost_its_tag(xid);
    Err(ClientError::misuse(format!(
        "the write has the traceparent of global transaction {prefix}, but not its xid, so a rollback would not undo it. Make the \
         SQL commenter copy tracestate too, or start a new trace for work that must stay outside the transaction"
    )))
}

/// Checks a write whose trace has the xid of a transaction that has `committed`. It is refused if the connection's latest
/// statement text had another xid, and that transaction is active.
pub(crate) async fn check_late_write(binding: &mut Binding, committed: Xid) -> Result<(), ClientError> {
    let Some(latest) = binding.tag_history.later_than(committed) else {
        return Ok(());
    };
    let status = binding.resource().coordinator.status(latest).await.map_err(unchecked)?;
    if !matches!(status, Some((TxStatus::Active, _))) {
        binding.tag_history.latest = None;
        return Ok(());
    }
    binding.write_log.lost_its_tag(latest);
    Err(ClientError::misuse(format!(
        "the prepared statement still has the comment of global transaction {}, which has committed, but this connection now works \
         for {}. Prepare the statement again for each request, or use a client package",
        committed.prefix(),
        latest.prefix()
    )))
}

/// The error for a write whose check could not be answered by the coordinator.
fn unchecked(error: CallError) -> ClientError {
    let message = format!("cannot check whether the write belongs to a global transaction: {error}");
    ClientError::new(ErrorKind::Unavailable, message)
}
