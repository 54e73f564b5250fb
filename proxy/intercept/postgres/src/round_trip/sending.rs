//! Sends the queued messages to the server, and reads their replies. It also fails or rolls back the local transaction, after the
//! messages that were queued before.
//!
//! The *queue* is `link.pipeline`, which has the client's messages and the proxy's own. Atone's errors abort the server's
//! transaction too, so that client and server agree on its state.
//!
//! After an error, `link.skips()` is true: the client has that error, and its messages are skipped until its Sync. To *poison*
//! the pipeline is to queue a message that makes the server's transaction fail.

use crate::{
    link::{End, Held, Link, ReplyAction, Stop},
    results::{Outcome, record_results},
    transaction::Transaction,
};

/// Runs the queue and records the results, such as the rows that a write has returned.
pub(crate) async fn send(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    if link.pipeline.is_empty() { Ok(()) } else { exchange(link, txn).await.map(drop) }
}

/// Like [`send`], but returns the `Outcome`: the held reply of a checked read, or the globally locked rows that a locking read
/// has met.
pub(crate) async fn exchange(link: &mut Link, txn: &mut Transaction) -> Result<Outcome, End> {
    let ran = txn.run_pipeline(link).await?;
    record_results(link, txn, ran).await
}

/// Like [`send`], but does nothing if the queue executes no statement. A Parse, Bind or Describe may stay queued, and wait behind
/// one of the proxy's queries.
pub(crate) async fn send_statements(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    if link.pipeline.only_prepares() { Ok(()) } else { send(link, txn).await }
}

/// Runs the queue, together with the client's Sync if that comes next and commits nothing. That saves a round trip.
pub(crate) async fn send_last(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    if !link.may_sync_early() {
        return send(link, txn).await;
    }
    link.pipeline.sync();
    let ran = txn.run_pipeline(link).await?;
    link.batch.sync_answered(ran.ready);
    record_results(link, txn, ran).await.map(drop)
}

/// Runs the queue, and then one of the proxy's prepared queries. `action` says what to do with its reply, and must be one that
/// keeps the rows in `Held::query_results`. That is empty if anything fails.
pub(crate) async fn query_after_queue(
    link: &mut Link,
    txn: &mut Transaction,
    sql: &'static str,
    action: ReplyAction,
) -> Result<Held, End> {
    send(link, txn).await?;
    if link.skips() {
        return Ok(Held::default());
    }
    link.queue_prepared(sql, Vec::new(), action);
    Ok(exchange(link, txn).await?.held)
}

/// Sends the client the error with which a stage of its statement has stopped, and makes the local transaction fail as a server
/// error would. An error of an earlier message takes precedence.
pub(crate) async fn report(link: &mut Link, txn: &mut Transaction, stop: Stop) -> Result<(), End> {
    // With `Skipped`, the client has an error already. In `response`, `Ok` is the server's ErrorResponse, and `Err` the proxy's
    // error. `error_response` also counts the running write as failed, so it is called only once the client is sure to get this
    // error.
    let response = match stop {
        Stop::Skipped => return Ok(()),
        Stop::End(end) => return Err(end),
        Stop::Server(response) => Ok(response),
        Stop::Refused(failure) => {
            let xid = txn.binding.xid().map(tracing::field::display);
            tracing::debug!(xid, resource = %link.resource.backend.name(), %failure, "refused");
            Err(failure)
        }
    };
    send(link, txn).await?;
    if link.skips() {
        return Ok(());
    }
    let response = response.unwrap_or_else(|failure| link.error_response(&failure).into());

    // The offset `usize::MAX` appends the error, and removes nothing from the reply so far.
    txn.fail_at(link, usize::MAX, &response).await
}

/// Rolls the local transaction back. An implicit one must be made to fail, since a Sync would commit it.
pub(crate) async fn abandon(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    send(link, txn).await?;
    txn.discard(link);
    link.block.abandoned();
    link.batch.implicit_ended();
    link.portals.transaction_ended();
    link.pipeline.poison();
    Ok(link.roll_back_failed().await?)
}
